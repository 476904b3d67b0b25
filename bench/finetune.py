"""Compare `heturun.fit` with DDP and FSDP2 on a fine-tune of distilgpt2: speed, and the peak memory of the worst rank.

    python bench/finetune.py [--rounds 3] [--ways ddp fsdp 1x2 2x1] [-- FLAGS OF FIT]

Each way trains with fused AdamW on 16 x 64 tokens per update, in two processes of one thread each. The ways take turns,
and ratios are to the first. `fit` runs with its defaults, on the layouts 1x2 and 2x1 (stages x pipelines).
The CPU time of a rank includes its busy waiting; the peak is the resident memory, start-up included.
"""

import argparse
import json
import os
import re
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, NamedTuple

MODEL = "distilbert/distilgpt2"
STEPS = 5
BATCH = 16
LENGTH = 64
PROCESSES = 2
WAYS = ("ddp", "fsdp", "1x2", "2x1")
WAY_VARIABLE = "FINETUNE_WAY"  # set in the workers
TIMEOUT_S = 400


class Figures(NamedTuple):
    """The seconds and CPU seconds of an update, the seconds before the first, and the peak memory."""

    update_s: float
    cpu_s: float
    start_s: float
    peak_mib: float


def train_with_torch(way: str, model: Any, ids: Any, make_optimizer: Any) -> None:
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.nn.parallel import DistributedDataParallel

    dist.init_process_group("gloo")
    if way == "ddp":
        model = DistributedDataParallel(model, gradient_as_bucket_view=True)
    else:
        mesh = init_device_mesh("cpu", (PROCESSES,))
        for module in (*model.transformer.h, model):
            fully_shard(module, mesh=mesh)
    optimizer = make_optimizer()
    for batch in ids.split(BATCH):
        mine = batch.chunk(PROCESSES)[dist.get_rank()]
        model(input_ids=mine, labels=mine).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def worker(way: str) -> None:
    """Train as one rank, and print its `Figures`."""
    started = time.perf_counter()
    import torch
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(MODEL).train()
    ids = torch.randint(50000, (STEPS * BATCH, LENGTH), generator=torch.Generator().manual_seed(0))
    stamps: list[tuple[float, float]] = []

    def make_optimizer() -> torch.optim.Optimizer:
        optimizer = torch.optim.AdamW(model.parameters(), 5e-5, fused=True)
        optimizer.register_step_post_hook(lambda *_: stamps.append((time.perf_counter(), time.process_time())))
        return optimizer

    if way in ("ddp", "fsdp"):
        train_with_torch(way, model, ids, make_optimizer)
    else:
        import heturun

        heturun.fit(model, [{"input_ids": row, "labels": row} for row in ids], optimizer=make_optimizer())
    stamps = stamps[-STEPS:]
    update_s, cpu_s = (statistics.median(b - a for a, b in pairwise(clock)) for clock in zip(*stamps, strict=True))
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    figures = Figures(update_s, cpu_s, start_s=stamps[0][0] - started - update_s, peak_mib=peak_mib)
    print(f"RESULT {json.dumps(figures)}", flush=True)  # one write, since torchrun's ranks share an unbuffered pipe


def command_of(way: str, flags: Sequence[str]) -> list[str]:
    script = os.path.abspath(__file__)
    if way in ("ddp", "fsdp"):
        return [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={PROCESSES}", script]
    launcher = [sys.executable, "-m", "heturun", "-w", str(PROCESSES), "--env", f"{WAY_VARIABLE}={way}"]
    batch_size = BATCH // int(way.partition("x")[2])
    return [*launcher, sys.executable, script, "--placement", way, "--batch-size", str(batch_size), *flags]


def measure(way: str, flags: Sequence[str]) -> Figures:
    """Run one way, print its figures, and return those of the worst rank."""
    environment = os.environ | {WAY_VARIABLE: way, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command_of(way, flags), env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    output = done.stdout + done.stderr
    ranks = [Figures(*json.loads(row)) for row in re.findall(r"RESULT (\[.*?\])", output)]
    if len(ranks) != PROCESSES:
        sys.exit(f"{way} failed:\n{output[-3000:]}")
    worst = Figures(*map(max, zip(*ranks, strict=True)))
    cpu, peaks = (", ".join(f"{each:.{digits}f}" for each in values) for values, digits in (
        ([rank.cpu_s for rank in ranks], 2), ([rank.peak_mib for rank in ranks], 0)
    ))  # fmt: skip
    print(f"{way}: {worst.update_s:.2f} s per update (CPU {cpu}), start-up {worst.start_s:.0f} s, peaks {peaks} MiB")
    for plan in re.findall(r"schedule \S+; blocks per stage.*", output)[:1]:
        print(f"     {plan}", flush=True)
    return worst


def median_and_range(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def print_ratios(ways: Sequence[str], rounds: Sequence[Sequence[Figures]]) -> None:
    """Print each way's speed and peak over those of the first way in the same round."""
    print(f"\n| | s per update | peak MiB | speed over {ways[0]} | peak over {ways[0]} |\n|---|---:|---:|---:|---:|")
    for index, way in enumerate(ways):
        update_s = statistics.median(runs[index].update_s for runs in rounds)
        peak_mib = statistics.median(runs[index].peak_mib for runs in rounds)
        speed = median_and_range([runs[0].update_s / runs[index].update_s for runs in rounds])
        peak = median_and_range([runs[index].peak_mib / runs[0].peak_mib for runs in rounds])
        print(f"| {way} | {update_s:.2f} | {peak_mib:.0f} | {speed} | {peak} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="runs per variant; the median is reported")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    parser.add_argument("flags", nargs="*", help="extra flags for heturun.fit")
    options = parser.parse_args()
    rounds = [[measure(way, options.flags) for way in options.ways] for _ in range(options.rounds)]
    print_ratios(options.ways, rounds)


if __name__ == "__main__":
    worker(os.environ[WAY_VARIABLE]) if WAY_VARIABLE in os.environ else main()
