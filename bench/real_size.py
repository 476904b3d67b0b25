"""Compare the built-in ResNet-50 and BERT-base on two stages with DDP on torchvision's and transformers' models.

    python bench/real_size.py [--rounds 3] [--models resnet50 bert-base]

Both train on synthetic data in two processes of one thread each, and take turns. Every process computes on batches of
the same size: 8 images of 224 pixels, or 4 x 128 tokens. The stages run under PipeDream. The first steps are not timed.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

SCRIPT = Path(__file__).resolve()
CHECKOUT = SCRIPT.parents[1]
BATCH_SIZES = {"resnet50": 8, "bert-base": 4}
BUILT_IN = {
    "resnet50": (str(CHECKOUT / "train_resnet.py"), "--model", "resnet50", "--image-size", "224"),
    "bert-base": (str(CHECKOUT / "train_bert.py"),),
}
LENGTH = 128
MASKED_EVERY = 7  # tokens; about BERT's 15 %
PROCESSES = 2
DDP_STEPS = 7
PIPELINE_STEPS = 10
WARMUP_STEPS = 2
TIMEOUT_S = 900


def ddp_loss(name: str, model: Any) -> Any:
    """Return the loss of a random batch."""
    import torch

    rows = BATCH_SIZES[name]
    if name == "resnet50":
        logits = model(torch.randn(rows, 3, 224, 224))
        return torch.nn.functional.cross_entropy(logits, torch.randint(1000, (rows,)))
    ids = torch.randint(30000, (rows, LENGTH))
    labels = ids.masked_fill(torch.arange(LENGTH) % MASKED_EVERY > 0, -100)
    return model(input_ids=ids, labels=labels, next_sentence_label=torch.zeros(rows, dtype=torch.long)).loss


def train_with_ddp(name: str) -> None:
    """Train as one rank under torchrun, and print the job's speed as the built-in scripts do."""
    import torch
    import torchvision
    import transformers

    torch.distributed.init_process_group("gloo")
    optimizer: torch.optim.Optimizer
    if name == "resnet50":
        plain = torchvision.models.resnet50()
        optimizer = torch.optim.SGD(plain.parameters(), lr=0.01, momentum=0.9, fused=True)
    else:
        plain = transformers.AutoModelForPreTraining.from_config(transformers.BertConfig())
        optimizer = torch.optim.AdamW(plain.parameters(), lr=1e-5, fused=True)
    model = torch.nn.parallel.DistributedDataParallel(plain, gradient_as_bucket_view=True)

    step_ends = []
    for _ in range(DDP_STEPS):
        ddp_loss(name, model).backward()
        optimizer.step()
        optimizer.zero_grad()
        step_ends.append(time.perf_counter())
    samples = PROCESSES * BATCH_SIZES[name] * (DDP_STEPS - WARMUP_STEPS)
    seconds = step_ends[-1] - step_ends[WARMUP_STEPS - 1]
    print(f"Speed: {samples / seconds:.3f} samples per second", flush=True)


def logged_speeds(command: Sequence[str]) -> list[float]:
    """Run a job, and return the samples per second that it prints."""
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory(prefix="heturun-real-size-") as folder:
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    output = done.stdout + done.stderr
    speeds = [float(speed) for speed in re.findall(r"Speed: ([\d.]+) samples", output)]
    if done.returncode or not speeds:
        sys.exit(f"{' '.join(command)} failed:\n{output[-3000:]}")
    return speeds


def ddp_speed(name: str) -> float:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={PROCESSES}"]
    return statistics.median(logged_speeds([*torchrun, str(SCRIPT), "--ddp-worker", name]))


def pipeline_speed(name: str) -> float:
    launcher = [sys.executable, "-m", "heturun", "-w", str(PROCESSES), sys.executable]
    flags = (
        f"--placement 2x1 --pipeline pipedream --dataset synthetic --batch-size {BATCH_SIZES[name]} "
        f"--max-steps {PIPELINE_STEPS} --disp-batches 1 --validate-every 0"
    )
    speeds = logged_speeds([*launcher, *BUILT_IN[name], *flags.split()])
    return statistics.median(speeds[WARMUP_STEPS:-1])  # the last step only drains the pipeline


def median_and_range(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="pairs of runs, of which the median counts")
    parser.add_argument("--models", nargs="+", choices=BATCH_SIZES, default=list(BATCH_SIZES))
    parser.add_argument("--ddp-worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.ddp_worker:
        train_with_ddp(options.ddp_worker)
        return
    print("| model | samples per second under DDP | two stages over DDP |\n|---|---:|---:|", flush=True)
    for name in options.models:
        ddp_speeds = []
        ratios = []
        for _ in range(options.rounds):
            ddp_speeds.append(ddp_speed(name))
            ratios.append(pipeline_speed(name) / ddp_speeds[-1])
        print(f"| {name} | {median_and_range(ddp_speeds)} | {median_and_range(ratios)} |", flush=True)


if __name__ == "__main__":
    main()
