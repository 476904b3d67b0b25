"""GPU throughput of a plain PyTorch loop, of heturun with one stage, and of two stages that share the GPU.

    python bench/gpu.py                          ResNet-50 at 224 x 224 and BERT-base at 128 tokens, a table each
    python bench/gpu.py --models bert --rounds 9 --backend gloo
    python bench/gpu.py --device cpu --tiny      smoke test with small models

All variants train the same blocks under bf16 autocast (images channels-last) with the same fused optimiser, on
synthetic data resident on the GPU. They are interleaved round by round, so a ratio compares measurements close in time.
Two stages are two processes that communicate through pinned host memory. FLOPs count the matrix products and
convolutions of one forward and backward pass (torch.utils.flop_counter); the peak is the GPU's dense bf16 rate.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from pipeline.cluster.hardware.devices import configure_cuda
from pipeline.core.config.training import ComputeConfig
from pipeline.core.trace import Recorder
from pipeline.loading.loader import TargetSupply, next_microbatch
from pipeline.models import build_whole
from pipeline.models.criterion import BertPretraining, Classification, Criterion
from pipeline.models.layered import LayeredModel, build_blocks, tie
from pipeline.report.utilisation import peak_flops
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import max_in_flight, program
from pipeline.stage.build import make_stage, ties_of
from pipeline.stage.cuda_timer import make_cuda_timer
from pipeline.stage.executor import Executor
from pipeline.stage.host_timer import HostTimer
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.protocols import StageFeed
from pipeline.stage.stage import OptimizerFactory, Stage, StageOptions
from pipeline.transport import WorkerId
from pipeline.transport.host_staging import StagedTransport
from pipeline.transport.local import local_transports
from pipeline.zoo import make_model

Tensors = tuple[Tensor, ...]
Batch = tuple[Tensors, Tensors]  # inputs, targets
Run = Callable[[int], None]  # batches -> trains on that many
MICROBATCHES = 4  # per batch, with two stages
PLAIN = "plain PyTorch loop"
ONE = "ours, one stage"
TWO = {"ours, two stages, 1f1b": "1f1b", "ours, two stages, pipedream": "pipedream"}


# --- workloads


@dataclass(frozen=True)
class Case:
    """A workload: the model, its loss for heturun and for the plain loop, its batches and its two-stage partition."""

    model: Callable[[], LayeredModel]
    criterion: Criterion
    loss: Callable[[Tensors, Tensors], Tensor]
    batch: Callable[[int], Batch]  # size -> on the CPU
    size: int
    counts: tuple[int, int]
    optimizer: OptimizerFactory
    unit: str
    batches: int = 10  # per measurement


def image_loss(outputs: Tensors, targets: Tensors) -> Tensor:
    return F.cross_entropy(outputs[0].float(), targets[0])


def bert_loss(outputs: Tensors, targets: Tensors) -> Tensor:
    (scores, sentence) = outputs
    (labels, follows) = targets
    masked = F.cross_entropy(scores.float().flatten(0, 1), labels.flatten(), ignore_index=-1)
    return masked + F.cross_entropy(sentence.float(), follows)


def images(side: int, size: int) -> Batch:
    """(size, 3, side, side), channels last, and labels below 10."""
    pixels = torch.randn(size, 3, side, side).to(memory_format=torch.channels_last)
    return (pixels,), (torch.randint(10, (size,)),)


def tokens(vocab: int, length: int, size: int) -> Batch:
    """Return token ids, segment ids and mask of shape (size, length), with MLM (15 %) and next-sentence labels."""
    ids = torch.randint(1, vocab, (size, length))
    labels = torch.where(torch.rand(size, length) < 0.15, ids, -1)
    return (ids, torch.zeros_like(ids), torch.ones_like(ids)), (labels, torch.randint(2, (size,)))


TINY_BERT = json.dumps(
    {"vocab_size": 100, "hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2, "intermediate_size": 64,
     "max_position_embeddings": 16}
)  # fmt: skip
sgd = make_optimizer("sgd", learning_rate=1e-3, weight_decay=1e-4)
adamw = make_optimizer("adamw", learning_rate=1e-5, weight_decay=0.01)
resnet50 = partial(make_model, "resnet50")
tiny_resnet = partial(make_model, "resnet18", num_classes=10, stem="cifar", image_size=16)
bert_base = partial(make_model, "bert-base")
tiny_bert = partial(make_model, "bert-base", config=TINY_BERT, seq_length=16)
CASES = {
    "resnet50": Case(
        resnet50, Classification(), image_loss, partial(images, 224), 256, (8, 10), sgd, "images/s"
    ),
    "bert": Case(
        bert_base, BertPretraining(), bert_loss, partial(tokens, 30522, 128), 128, (8, 6), adamw, "sequences/s"
    ),
}  # fmt: skip
TINY = {
    "resnet50": Case(tiny_resnet, Classification(), image_loss, partial(images, 16), 8, (5, 5), sgd, "images/s", 1),
    "bert": Case(tiny_bert, BertPretraining(), bert_loss, partial(tokens, 100, 16), 8, (3, 2), adamw, "sequences/s", 1),
}


def resident(case: Case, device: torch.device) -> list[Batch]:
    """Return two batches on the device."""
    torch.manual_seed(0)
    pairs = [case.batch(case.size) for _ in range(2)]
    return [(tuple(t.to(device) for t in inputs), tuple(t.to(device) for t in targets)) for inputs, targets in pairs]


def training_flops(model: LayeredModel) -> int:
    """Count the FLOPs of one sample's forward and backward pass, on the meta device."""
    from torch.utils.flop_counter import FlopCounterMode

    network = build_whole(model, 0).to("meta")
    with FlopCounterMode(display=False) as counter:
        outputs = network(*(tensor.to("meta") for tensor in model.sample(1)))
        outputs = outputs if isinstance(outputs, tuple) else (outputs,)
        torch.stack([output.sum() for output in outputs]).sum().backward()
    return counter.get_total_flops()


# --- variants


def plain_loop(case: Case, device: torch.device, *, compiled: bool) -> Run:
    """Build an ordinary PyTorch training loop."""
    model = case.model()
    modules = build_blocks(model, 0, len(model.blocks), 0)
    tie(model, modules)
    modules = [module.to(device, memory_format=torch.channels_last) for module in modules]  # type: ignore[call-overload]
    parameters = dict.fromkeys(parameter for module in modules for parameter in module.parameters())
    optimizer = case.optimizer(list(parameters))
    blocks = [torch.compile(module, dynamic=False) if compiled else module for module in modules]
    data = resident(case, device)

    def forward(tensors: Any) -> Tensors:
        for block in blocks:
            tensors = block(*tensors)
            tensors = tensors if isinstance(tensors, tuple) else (tensors,)
        return tensors  # type: ignore[no-any-return]

    def run(batches: int) -> None:
        for number in range(batches):
            inputs, targets = data[number % len(data)]
            with torch.autocast(device.type, dtype=torch.bfloat16):
                loss = case.loss(forward(inputs), targets)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    return run


def heturun_loop(
    case: Case, device: torch.device, schedule: str, *, stage: int, stages: int, transport: Any, compiled: bool
) -> Run:
    """Build a loop from the trainer's stage, executor, data supplies and timer."""
    model = case.model()
    plan = SCHEDULES[schedule]
    counts = case.counts if stages > 1 else (len(model.blocks),)
    parts = MICROBATCHES if plan.splits_batches and stages > 1 else 1
    tied = ties_of(model, counts)
    shape = PipelineSpec(stages=stages, microbatches=parts, ties=tuple({(tie.owner, tie.borrower) for tie in tied}))
    here = make_stage(
        model, counts, stage, case.optimizer, seed=0, criterion=case.criterion, device=device,
        in_flight=max_in_flight(plan, shape, stage),
        options=StageOptions(amp=torch.bfloat16, channels_last=True, compile=compiled),
    )  # fmt: skip
    feed = ResidentFeed(case, resident(case, device), device, parts)
    executor = timed_executor(here, transport, device, position=stage, spec=shape, ties=tied)
    done = 0

    def run(batches: int) -> None:
        nonlocal done
        executor.run(program(plan, shape, stage, range(done, done + batches * parts)), feed)
        transport.flush()
        done += batches * parts

    return run


class ResidentFeed(StageFeed):
    """Feeds the resident batches endlessly, each as `parts` micro-batches."""

    def __init__(self, case: Case, data: Sequence[Batch], device: torch.device, parts: int) -> None:
        def column(index: int) -> Iterator[tuple[int, Tensors]]:
            chunks = [list(zip(*(tensor.chunk(parts) for tensor in pair[index]), strict=True)) for pair in data]
            for number in count():
                batch, part = divmod(number, parts)
                yield number, chunks[batch % len(chunks)][part]

        self._inputs = column(0)
        self._targets = TargetSupply(
            column(1), case.criterion, ends_update=lambda m: m % parts == parts - 1, device=device
        )

    def inputs(self, microbatch: int) -> Tensors:
        return next_microbatch(self._inputs, microbatch)

    def targets(self, microbatch: int) -> tuple[Tensors, Any]:
        return self._targets(microbatch)

    def learning_rate(self, microbatch: int) -> float:
        return 1e-5


def timed_executor(stage: Stage, transport: Any, device: torch.device, *, position: int, **options: Any) -> Executor:
    """An executor that measures itself and collects metrics as in training."""
    recorder = Recorder(pipeline=0, stage=position, steps=4)
    make_timer = partial(make_cuda_timer, device) if device.type == "cuda" else HostTimer
    timer = make_timer(record=recorder.record, end_step=recorder.end_step)

    def after_update(microbatch: int) -> None:
        stage.passes.take_sums()
        timer.end_step()

    return Executor(stage, transport, position=position, observers=[timer], after_update=after_update, **options)


def pair_transport(backend: str, rank: int, device: torch.device) -> StagedTransport:
    """Connect the two processes through pinned host memory."""
    if backend == "gloo":
        from pipeline.transport.torch_dist import TorchTransport

        return StagedTransport(TorchTransport(dist.group.WORLD, who=WorkerId(rank)), device)
    from mpi4py import MPI

    from pipeline.transport.mpi import MpiTransport

    return StagedTransport(MpiTransport(MPI.COMM_WORLD, who=WorkerId(rank)), device)


# --- the two processes


def prepare(case: Case, device: torch.device, rank: int, backend: str, *, compiled: bool) -> dict[str, Run]:
    """Return a function per variant; the second process only takes part in two-stage variants."""
    runs: dict[str, Run] = dict.fromkeys((PLAIN, ONE), lambda batches: None)
    if rank == 0:
        alone = local_transports(1)[0]
        runs[PLAIN] = plain_loop(case, device, compiled=compiled)
        runs[ONE] = heturun_loop(case, device, "1f1b", stage=0, stages=1, transport=alone, compiled=compiled)
    both = pair_transport(backend, rank, device)
    for variant, schedule in TWO.items():
        runs[variant] = heturun_loop(case, device, schedule, stage=rank, stages=2, transport=both, compiled=compiled)
    return runs


def measure(case: Case, runs: dict[str, Run], rounds: int, device: torch.device) -> dict[str, list[float]]:
    """Return seconds per batch for each variant and round, between barriers at which the GPU is idle."""

    def barrier_when_idle() -> None:
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        dist.barrier()

    times: dict[str, list[float]] = {variant: [] for variant in runs}
    for number in range(rounds + 1):  # the first round is a warm-up
        for variant, run in runs.items():
            barrier_when_idle()
            start = time.perf_counter()
            run(case.batches)
            barrier_when_idle()
            if number > 0:
                times[variant].append((time.perf_counter() - start) / case.batches)
    return times


def worker(arguments: argparse.Namespace) -> None:
    """One of the two processes, started by mpirun."""
    from mpi4py import MPI

    rank = MPI.COMM_WORLD.rank
    device = torch.device("cuda", 0) if arguments.device == "cuda" else torch.device("cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
        configure_cuda(ComputeConfig(tf32="on", cudnn_benchmark="on"))  # as in training
    dist.init_process_group("gloo", store=dist.FileStore(arguments.store, 2), rank=rank, world_size=2)
    (name,) = arguments.models
    case = (TINY if arguments.tiny else CASES)[name]
    runs = prepare(case, device, rank, arguments.backend, compiled=arguments.compile)
    times = measure(case, runs, arguments.rounds, device)
    if rank == 0:
        Path(arguments.output).write_text(json.dumps(times))
    dist.destroy_process_group()


def launch(name: str, arguments: argparse.Namespace) -> dict[str, list[float]]:
    """Starts the two processes under mpirun and returns what they measured."""
    environment = {"OMP_NUM_THREADS": "1", **os.environ, "GLOO_SOCKET_IFNAME": "lo", "TORCH_CPP_LOG_LEVEL": "ERROR"}
    mpirun = Path(sys.executable).parent / "mpirun"
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder) / "result.json"
        command = [
            str(mpirun) if mpirun.exists() else "mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none",
            "-np", "2", sys.executable, "-m", "mpi4py", __file__, "--worker", "--store", str(Path(folder) / "store"),
            "--output", str(output), "--models", name, "--rounds", str(arguments.rounds),
            "--device", arguments.device, "--backend", arguments.backend,
        ]  # fmt: skip
        command += [flag for flag in ("--tiny", "--compile") if getattr(arguments, flag[2:])]
        subprocess.run(command, env=environment, check=True)
        return json.loads(output.read_text())  # type: ignore[no-any-return]


def show(name: str, case: Case, times: dict[str, list[float]], peak: float | None) -> None:
    """A table: milliseconds per batch, throughput, TFLOP/s, share of the peak and of the plain loop's speed."""
    flops = training_flops(case.model()) * case.size
    print(
        f"\n{name}: batch {case.size}, {flops / 1e9 / case.size:.2f} GFLOP per sample, "
        f"medians of {len(times[PLAIN])} rounds"
    )
    print(f"{'variant':30} {'ms/batch':>9} {case.unit:>12} {'TFLOP/s':>8} {'of peak':>8} {'of plain':>9}")
    for variant, seconds in times.items():
        batch_s = statistics.median(seconds)
        share = f"{flops / batch_s / peak:8.1%}" if peak else f"{'?':>8}"
        print(
            f"{variant:30} {batch_s * 1e3:9.2f} {case.size / batch_s:12.1f} {flops / batch_s / 1e12:8.2f} {share} "
            f"{relative_speed(times, variant):9.3f}"
        )
    print(f"{ONE}: {relative_speed(times, ONE):.3f} of the {PLAIN}")


def relative_speed(times: dict[str, list[float]], variant: str) -> float:
    """Return the median speed of a variant relative to the plain loop in the same round."""
    return statistics.median(plain / ours for plain, ours in zip(times[PLAIN], times[variant], strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=7, help="default: 7")
    parser.add_argument(
        "--backend", choices=("mpi", "gloo"), default="mpi", help="stage-to-stage transport (default: mpi)"
    )
    parser.add_argument("--compile", action="store_true", help="torch.compile every block, in all variants")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--tiny", action="store_true", help="use small models, as a smoke test")
    for hidden in ("--store", "--output"):
        parser.add_argument(hidden, help=argparse.SUPPRESS)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.device == "cuda" and not torch.cuda.is_available():
        print("bench/gpu.py: no CUDA device here, so nothing was measured (for a smoke test, use --device cpu --tiny)")
        return
    if arguments.worker:
        worker(arguments)
        return
    device_name = torch.cuda.get_device_name() if arguments.device == "cuda" else "CPU"
    peak = peak_flops(device_name) if arguments.device == "cuda" else None
    print(
        f"{device_name}: {f'{peak / 1e12:.0f} TFLOP/s in bf16' if peak else 'peak unknown'}; torch {torch.__version__}"
    )
    for name in arguments.models:
        case = (TINY if arguments.tiny else CASES)[name]
        show(name, case, launch(name, arguments), peak)


if __name__ == "__main__":
    main()
