"""Throughput of a two-stage pipeline against one process, two independent ones and torch.distributed.pipelining.

    python bench/pipeline_throughput.py                    all models, a table each
    python bench/pipeline_throughput.py --models mlp empty --rounds 9
    python bench/pipeline_throughput.py --memory           peak memory of each variant, in fresh processes

All variants run the same model on the same micro-batches with one thread per rank. They are interleaved round by round,
so that other load affects them equally. A speed-up is the median over the rounds of the ratio to the single process in
the same round. Flushing schedules update once per batch of 8 micro-batches; pipedream and its ceiling update after
every micro-batch. Interleaved schedules and ZB-V cut the model into four stages, two per process. "torch's best" is
its variant with the lowest median time.
"""

import argparse
import json
import math
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from pipeline.models.layered import LayeredModel, build_blocks
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import max_in_flight, program
from pipeline.stage.build import bounds, make_stage
from pipeline.stage.executor import Executor
from pipeline.stage.protocols import StageFeed
from pipeline.transport import WorkerId
from pipeline.zoo import make_model

MICROBATCHES = 8
STAGES = 2
TINY_BERT = json.dumps(
    {"vocab_size": 256, "hidden_size": 256, "num_hidden_layers": 4, "num_attention_heads": 4,
     "intermediate_size": 1024, "max_position_embeddings": 128, "hidden_dropout_prob": 0.0,
     "attention_probs_dropout_prob": 0.0}
)  # fmt: skip
sgd = partial(torch.optim.SGD, lr=1e-4, momentum=0.9, fused=True)


@dataclass(frozen=True)
class Case:
    """A workload: the model, its two and four stages, one micro-batch of inputs, and the batches per measurement."""

    model: Callable[[], LayeredModel]
    counts: tuple[int, int]
    quarters: tuple[int, int, int, int]
    inputs: Callable[[int], tuple[Tensor, ...]]
    batches: int


def _normal(*shape: int) -> Callable[[int], tuple[Tensor, ...]]:
    return lambda n: (torch.randn(*shape, generator=torch.Generator().manual_seed(n)),)


def _tokens(n: int) -> tuple[Tensor, ...]:
    generator = torch.Generator().manual_seed(n)
    ids = torch.randint(256, (4, 64), generator=generator)
    return ids, torch.zeros_like(ids), torch.ones_like(ids)


def _perceptron(width: int) -> Callable[[], LayeredModel]:
    return partial(make_model, "mlp", inputs=width, width=width, depth=8, num_classes=width)


_resnet18 = partial(make_model, "resnet18", num_classes=10, stem="cifar")
_bert4 = partial(make_model, "bert-base", config=TINY_BERT, seq_length=64, tied=False)
CASES: dict[str, Case] = {
    "mlp": Case(_perceptron(512), (4, 4), (2, 2, 2, 2), _normal(64, 512), 12),
    "resnet18": Case(_resnet18, (6, 4), (3, 3, 2, 2), _normal(4, 3, 32, 32), 2),
    "bert4": Case(_bert4, (3, 3), (2, 1, 1, 2), _tokens, 3),
    "empty": Case(_perceptron(64), (4, 4), (2, 2, 2, 2), _normal(8, 64), 150),
}
TORCH_SCHEDULES = {  # name -> the class in torch.distributed.pipelining, and the stages of each process
    "1F1B": ("Schedule1F1B", ((0,), (1,))),
    "GPipe": ("ScheduleGPipe", ((0,), (1,))),
    "interleaved 1F1B": ("ScheduleInterleaved1F1B", ((0, 2), (1, 3))),
    "ZB-H1": ("ScheduleInterleavedZeroBubble", ((0,), (1,))),
    "interleaved zero-bubble": ("ScheduleInterleavedZeroBubble", ((0, 2), (1, 3))),
    "ZB-V": ("ScheduleZBVZeroBubble", ((0, 3), (1, 2))),
}


class MeanSquare:
    """The loss of all variants: the mean square of the first output over the batch, which needs no targets."""

    def count(self, targets: Any) -> tuple[Tensor, ...]:
        return ()

    def __call__(self, outputs: tuple[Tensor, ...], targets: Any, counts: Any) -> tuple[Tensor, dict[str, Tensor]]:
        return outputs[0].square().mean() / MICROBATCHES, {}

    def means(self, sums: Any) -> dict[str, float]:
        return {}


class Part(nn.Module):
    """A range of a model's blocks as one plain module, for the baselines."""

    def __init__(self, model: LayeredModel, start: int, stop: int) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(build_blocks(model, start, stop, 0))

    def forward(self, *tensors: Tensor) -> Any:
        result: Any = tensors
        for block in self.blocks:
            result = block(*(result if isinstance(result, tuple) else (result,)))
        return result


Run = Callable[[int], None]  # batches -> trains on that many


def single(case: Case, *, per_microbatch: bool) -> Run:
    """The whole model in this process, gradients accumulated over a batch; or an update at every micro-batch."""
    model = case.model()
    part = Part(model, 0, len(model.blocks))
    optimizer = sgd(part.parameters())
    data = [case.inputs(n) for n in range(MICROBATCHES)]

    def update() -> None:
        optimizer.step()
        optimizer.zero_grad()

    def run(batches: int) -> None:
        for _ in range(batches):
            for inputs in data:
                output = part(*inputs)
                output = output[0] if isinstance(output, tuple) else output
                (output.square().mean() / MICROBATCHES).backward()
                if per_microbatch:
                    update()
            if not per_microbatch:
                update()

    return run


def torch_pipeline(case: Case, name: str, rank: int) -> Run:
    """torch.distributed.pipelining on Gloo, its transport for CPUs."""
    from torch.distributed import pipelining

    model = case.model()
    (class_name, layout) = TORCH_SCHEDULES[name]
    held = layout[rank]
    counts = case.counts if len(held) == 1 else case.quarters
    parts = nn.ModuleList(Part(model, *bounds(counts, stage)) for stage in held)
    stages = [
        pipelining.PipelineStage(part, stage, len(counts), torch.device("cpu"))
        for part, stage in zip(parts, held, strict=True)
    ]

    def loss(output: Any, target: Tensor) -> Tensor:
        output = output[0] if isinstance(output, tuple) else output
        return output.square().mean() / MICROBATCHES  # type: ignore[no-any-return]

    kind = getattr(pipelining, class_name)
    is_single = issubclass(kind, pipelining.schedules.PipelineScheduleSingle)
    schedule = kind(stages[0] if is_single else stages, n_microbatches=MICROBATCHES, loss_fn=loss, scale_grads=False)
    optimizer = sgd(parts.parameters())
    data = [case.inputs(n) for n in range(MICROBATCHES)]
    whole = tuple(torch.cat(columns) for columns in zip(*data, strict=True))
    target = torch.zeros(len(whole[0]))

    def run(batches: int) -> None:
        for _ in range(batches):
            schedule.step(*(whole if 0 in held else ()), target=target if len(counts) - 1 in held else None)
            optimizer.step()
            optimizer.zero_grad()

    return run


def heturun_pipeline(case: Case, name: str, rank: int, transport: Any) -> tuple[Run, Executor]:
    """This project's executor over one of its transports."""
    schedule = SCHEDULES[name]
    microbatches = MICROBATCHES if schedule.splits_batches else 1
    counts = case.quarters if schedule.interleaves else case.counts
    shape = PipelineSpec(stages=len(counts), stages_per_worker=len(counts) // STAGES, microbatches=microbatches)
    stage = make_stage(
        case.model(), counts, rank, sgd, stages_per_worker=shape.stages_per_worker,
        seed=0, criterion=MeanSquare(), in_flight=max_in_flight(schedule, shape, rank),
    )  # fmt: skip
    data = [case.inputs(n) for n in range(MICROBATCHES)]

    class Feed(StageFeed):
        def inputs(self, microbatch: int) -> Any:
            return data[microbatch % MICROBATCHES]

        def learning_rate(self, microbatch: int) -> float:
            return 1e-4

    executor = Executor(stage, transport, position=rank, spec=shape)
    position = 0

    def run(batches: int) -> None:
        nonlocal position
        feed = range(position, position + batches * MICROBATCHES)
        executor.run(program(schedule, shape, rank, feed), Feed())
        transport.flush()
        position += batches * MICROBATCHES

    return run, executor


# --- the two worker processes


class Barrier:
    """A barrier that sleeps while waiting, so that it does not slow the other process down."""

    def __init__(self) -> None:
        from mpi4py import MPI

        self._comm = MPI.COMM_WORLD.Dup()

    def __call__(self) -> None:
        request = self._comm.Ibarrier()
        while not request.Test():
            time.sleep(0.0005)


def prepare(case: Case, variants: Sequence[str], rank: int) -> dict[str, Run]:
    """Return a function per variant; single-process variants do nothing on the second process."""
    idle: Run = lambda batches: None  # noqa: E731
    makers: dict[str, Callable[[], Run]] = {
        "single": lambda: single(case, per_microbatch=False) if rank == 0 else idle,
        "single, update per microbatch": lambda: single(case, per_microbatch=True) if rank == 0 else idle,
        "two independent": lambda: single(case, per_microbatch=False),
        "two independent, update per microbatch": lambda: single(case, per_microbatch=True),
    }
    makers |= {f"torch {name}": partial(torch_pipeline, case, name, rank) for name in TORCH_SCHEDULES}
    for name in ("gpipe", "1f1b", "interleaved", "zb-h1", "zb-h2", "zb-interleaved", "pipedream"):
        for backend in ("mpi", "gloo"):
            makers[f"ours {name} ({backend})"] = partial(_ours, case, name, rank, backend)
    return {variant: makers[variant]() for variant in (variants or makers)}


_TRANSPORTS: dict[str, Any] = {}


def _ours(case: Case, name: str, rank: int, backend: str) -> Run:
    if backend not in _TRANSPORTS:
        _TRANSPORTS[backend] = _transport(backend, rank)
    return heturun_pipeline(case, name, rank, _TRANSPORTS[backend])[0]


def _transport(backend: str, rank: int) -> Any:
    if backend == "gloo":
        from pipeline.cluster.gloo_threads import non_preempting_threads
        from pipeline.transport.torch_dist import TorchTransport

        with non_preempting_threads():  # as in a job
            group = dist.new_group()
        return TorchTransport(group, who=WorkerId(rank, stages_per_worker=2))
    from mpi4py import MPI

    from pipeline.transport.mpi import MpiTransport

    return MpiTransport(MPI.COMM_WORLD, who=WorkerId(rank, stages_per_worker=2))


def measure(case: Case, variants: Sequence[str], rounds: int, rank: int) -> dict[str, list[float]]:
    """Return seconds per micro-batch for each variant and round, measured between barriers."""
    barrier = Barrier()
    runs = prepare(case, variants, rank)
    for run in runs.values():
        barrier()
        run(2)
        barrier()
    times: dict[str, list[float]] = {variant: [] for variant in runs}
    for _ in range(rounds):
        for variant, run in runs.items():
            barrier()
            start = time.perf_counter()
            run(case.batches)
            barrier()
            times[variant].append((time.perf_counter() - start) / (case.batches * MICROBATCHES))
    return times


def worker(arguments: argparse.Namespace) -> None:
    """One of the two processes, started by mpirun."""
    from mpi4py import MPI

    torch.set_num_threads(1)
    rank = MPI.COMM_WORLD.rank
    store = dist.FileStore(arguments.store, STAGES)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=STAGES)
    results: dict[str, Any] = {}
    for name in arguments.models:
        results[name] = measure(CASES[name], arguments.variants, arguments.rounds, rank)
    results["peak"] = MPI.COMM_WORLD.allgather(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024)
    if rank == 0:
        Path(arguments.output).write_text(json.dumps(results))
    dist.destroy_process_group()


def launch(models: Sequence[str], variants: Sequence[str], rounds: int) -> dict[str, Any]:
    """Starts the two processes under mpirun and returns what they measured."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TORCH_CPP_LOG_LEVEL": "ERROR"}
    mpirun = Path(sys.executable).parent / "mpirun"
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder) / "result.json"
        command = [
            str(mpirun) if mpirun.exists() else "mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none",
            "-np", str(STAGES), sys.executable, "-m", "mpi4py", __file__, "--worker",
            "--store", str(Path(folder) / "store"), "--output", str(output),
            "--rounds", str(rounds), "--models", *models,
        ]  # fmt: skip
        if variants:
            command += ["--variants", *variants]
        subprocess.run(command, env=environment, check=True)
        return json.loads(output.read_text())  # type: ignore[no-any-return]


def show(name: str, times: dict[str, list[float]]) -> None:
    """A table: milliseconds per micro-batch, speed-up over the single process, share of the ceiling, ratio to torch."""

    def ratios(base: str, variant: str) -> list[float]:
        if base not in times:  # left out by --variants
            return [math.nan]
        return [a / b for a, b in zip(times[base], times[variant], strict=True)]

    def ratio(base: str, variant: str) -> float:
        return statistics.median(ratios(base, variant))

    peers = (variant for variant in times if variant.startswith("torch"))
    best = min(peers, key=lambda variant: statistics.median(times[variant]), default="")
    print(f"\n{name}: median of {max(map(len, times.values()))} rounds, {MICROBATCHES} micro-batches per batch")
    print(f"{'variant':40} {'ms/mb':>8} {'speed-up':>9} {'of ceiling':>11} {'x torch 1F1B':>13} {'x its best':>11}")
    for variant, seconds in times.items():
        each = "update per" in variant or "pipedream" in variant
        base = "single, update per microbatch" if each else "single"
        ceiling = "two independent, update per microbatch" if each else "two independent"
        pairs = 2 if variant.startswith("two") else 1
        over_best = [pairs * value for value in ratios(best, variant)]
        print(
            f"{variant:40} {statistics.median(seconds) * 1e3:8.3f} {pairs * ratio(base, variant):9.2f} "
            f"{pairs * ratio(ceiling, variant) / 2:11.2f} {pairs * ratio('torch 1F1B', variant):13.2f} "
            f"{statistics.median(over_best):11.2f} ({min(over_best):.2f} to {max(over_best):.2f})"
        )


def show_memory(models: Sequence[str]) -> None:
    """Print the peak resident memory per process, running each variant in a fresh pair of processes."""
    for name in models:
        print(f"\n{name}: peak memory of the two processes, MB")
        for variant in ("torch 1F1B", "torch GPipe", "ours 1f1b (mpi)", "ours gpipe (mpi)", "ours 1f1b (gloo)",
                    "ours gpipe (gloo)", "ours pipedream (mpi)", "torch ZB-H1", "ours zb-h1 (mpi)"):  # fmt: skip
            peak = launch([name], [variant], 1)["peak"]
            print(f"{variant:40} {peak[0] / 1e6:8.1f} {peak[1] / 1e6:8.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--variants", "--ways", nargs="+", default=[], help="names of table rows (default: all)")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--memory", action="store_true", help="measure peak memory instead of speed")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--store", help=argparse.SUPPRESS)
    parser.add_argument("--output", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        worker(arguments)
    elif arguments.memory:
        show_memory(arguments.models)
    else:
        for name in arguments.models:
            show(name, launch([name], arguments.variants, arguments.rounds)[name])


if __name__ == "__main__":
    main()
