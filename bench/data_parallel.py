"""Throughput of two replicas on one host, beside torch's DistributedDataParallel (DDP).

    python bench/data_parallel.py                                     all variants, three rounds
    python bench/data_parallel.py --variants ddp preduce --rounds 1
    python bench/data_parallel.py --flags=--no-shared-memory          heturun's variants over sockets

Every variant trains a perceptron of 67 MB on batches of 64 per replica, with fused SGD with momentum and one thread per
process. heturun's variants are real jobs; `none` never averages, which is the limit for all others. `ddp` has torch's
defaults. `ddp-tuned` has gradient_as_bucket_view=True and heturun's malloc settings.

The variants run in turn, and a ratio is the median over the rounds of the ratio within a round. Samples are counted
while both replicas train, after a warm-up. `group` is the mean size of the groups that averaged.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

REPLICAS = 2
BATCH = 64
DEPTH = 4
WARM_UP = 4
SGD = {"learning_rate": 1e-3, "momentum": 0.9}
TIMEOUT_S = 300
PEERS = ("ddp", "ddp-tuned")
OURS = {
    "allreduce": "--microbatches 1",
    "preduce": "--microbatches 1 --preduce",
    "hetpipe": "--pipeline hetpipe",
    "none": "--microbatches 1 --local-sgd --local-steps 1000000",
}


# --- the replicas


def model_and_data(options: argparse.Namespace) -> tuple[Any, Any]:
    """Return the perceptron as blocks, and one epoch of random samples."""
    import torch

    from pipeline.zoo import make_model

    width = options.width
    size = REPLICAS * BATCH * (WARM_UP + options.steps)
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(size, width, generator=generator)
    labels = torch.randint(width, (size,), generator=generator)
    model = make_model("mlp", inputs=width, width=width, depth=DEPTH, num_classes=width)
    return model, torch.utils.data.TensorDataset(x, labels)


def train_ours(options: argparse.Namespace, flags: Sequence[str]) -> list[float]:
    """Train as a rank of a heturun job; return the time of each step's loss."""
    import heturun
    from pipeline.models.criterion import Classification

    times: list[float] = []

    class Timed(Classification):
        def __call__(self, *arguments: Any) -> Any:
            times.append(time.monotonic())
            return super().__call__(*arguments)

    model, data = model_and_data(options)
    settings = {"optimizer": "sgd", "batch_size": BATCH, "device": "cpu", "disp_batches": 10**6, "trace_steps": 1}
    heturun.fit(model, data, loss=Timed(ignore_index=None), argv=flags, **settings, **SGD)
    return times


def train_ddp(options: argparse.Namespace) -> list[float]:
    """Train as a rank of DistributedDataParallel over Gloo; return the time of each step's loss."""
    import torch
    import torch.distributed as dist

    from pipeline.cluster.malloc_tuning import keep_freed_memory
    from pipeline.models.layered import build_blocks

    tuned = options.worker == "ddp-tuned"
    rank = options.rank
    if tuned:
        keep_freed_memory()
    store = dist.FileStore("store", REPLICAS)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=REPLICAS, timeout=timedelta(seconds=TIMEOUT_S))
    blocks, data = model_and_data(options)
    module = torch.nn.Sequential(*build_blocks(blocks, 0, DEPTH, 0))
    model = torch.nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=tuned)
    optimizer = torch.optim.SGD(model.parameters(), lr=SGD["learning_rate"], momentum=SGD["momentum"], fused=True)
    times = []
    for x, labels in torch.utils.data.DataLoader(data, BATCH, sampler=range(rank, len(data), REPLICAS)):
        scores = model(x)
        times.append(time.monotonic())
        torch.nn.functional.cross_entropy(scores, labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()
    return times


# --- the runs


class Outcome(NamedTuple):
    samples_per_s: float
    group: float | None


def throughput(times: Sequence[Sequence[float]]) -> float:
    """Return the samples/s of all replicas, from the steps that each made while all were warm and still training."""
    begin = max(own[WARM_UP] for own in times)
    end = min(own[-1] for own in times)
    inside = [[moment for moment in own if begin <= moment <= end] for own in times]
    return sum(BATCH * (len(own) - 1) / (own[-1] - own[0]) for own in inside if len(own) > 1)


def mean_group(summary: Path) -> float | None:
    """Return the mean size of the groups in a job's summary, if it formed any."""
    ranks = json.loads(summary.read_text(encoding="utf-8"))["ranks"] if summary.exists() else []
    counters = [each for rank in ranks for each in (rank.get("mixing") or {}).items()]
    groups = [(int(name.removeprefix("groups_of_")), n) for name, n in counters if name.startswith("groups_of_")]
    return sum(size * n for size, n in groups) / sum(n for _, n in groups) if groups else None


def commands_of(variant: str, options: argparse.Namespace) -> list[list[str]]:
    script = [sys.executable, str(Path(__file__).resolve()), "--worker", variant]
    script += ["--steps", str(options.steps), "--width", str(options.width)]
    if variant in PEERS:
        return [[*script, "--rank", str(rank)] for rank in range(REPLICAS)]
    launcher = [sys.executable, "-m", "heturun", "-w", str(REPLICAS), "--launcher", options.launcher]
    launcher += ["-s", str(options.servers)] if variant == "hetpipe" else []
    return [[*launcher, *script, *shlex.split(f"--placement 1x{REPLICAS} {OURS[variant]} {options.flags}")]]


def run(variant: str, options: argparse.Namespace) -> Outcome:
    """Run one variant in fresh processes."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo"}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with (folder / "log").open("w") as log:
            processes = [
                subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
                for command in commands_of(variant, options)
            ]
        try:
            failed = any(process.wait(TIMEOUT_S) for process in processes)
        finally:
            for process in processes:
                process.send_signal(signal.SIGTERM)
                process.wait(TIMEOUT_S)
        if failed:
            raise SystemExit(f"{variant} failed:\n{(folder / 'log').read_text()[-4000:]}")
        if options.verbose:
            print((folder / "log").read_text())
        times = [json.loads(file.read_text()) for file in folder.glob("times-*.json")]
        return Outcome(throughput(times), mean_group(folder / "out" / "summary.json"))


def table(outcomes: Mapping[str, Sequence[Outcome]]) -> str:
    """Format the medians over the rounds as a Markdown table."""
    bases = [name for name in (*PEERS, "none") if name in outcomes]
    lines = [["variant", "samples/s", *(f"x {name}" for name in bases), "group"], ["---", *["---:"] * (len(bases) + 2)]]
    for variant, own in outcomes.items():
        ratios = [
            statistics.median(a.samples_per_s / b.samples_per_s for a, b in zip(own, outcomes[name], strict=True))
            for name in bases
        ]
        groups = [each.group for each in own if each.group is not None]
        rate = statistics.median(each.samples_per_s for each in own)
        group = ""
        if groups:
            group = f"{statistics.mean(groups):.2f}"
        lines.append([variant, f"{rate:.0f}", *(f"{ratio:.2f}" for ratio in ratios), group])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter, allow_abbrev=False)
    parser.add_argument("--variants", nargs="+", choices=[*PEERS, *OURS], default=[*PEERS, *OURS])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=20, help="steps per replica after the warm-up (default: 20)")
    parser.add_argument("--width", type=int, default=2048, help="of the four layers (default: 2048, which is 67 MB)")
    parser.add_argument("--servers", type=int, default=1, help="parameter servers of hetpipe (default: 1)")
    parser.add_argument("--flags", default="", help="more flags for heturun's variants")
    parser.add_argument("--launcher", default="local", help="heturun's --launcher (default: local)")
    parser.add_argument("--verbose", action="store_true", help="print the output of every job")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    options, flags = parser.parse_known_args()
    if options.worker:
        times = train_ddp(options) if options.worker in PEERS else train_ours(options, flags)
        Path(f"times-{os.getpid()}.json").write_text(json.dumps(times))
        return
    if flags:
        parser.error(f"unrecognised arguments: {' '.join(flags)}")
    outcomes: dict[str, list[Outcome]] = {variant: [] for variant in options.variants}
    for number in range(1, options.rounds + 1):
        for variant, own in outcomes.items():
            own.append(run(variant, options))
            print(f"round {number}, {variant}: {own[-1].samples_per_s:.0f} samples/s", flush=True)
    print(f"\n{table(outcomes)}")


if __name__ == "__main__":
    main()
