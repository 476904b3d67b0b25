"""Run one unchanged TRL script in one process, under torchrun's DDP, and on two stages under `heturun --trainer`.

    python bench/sft.py [--rounds 3] [--methods lora full] [--ways single ddp 2x1] [-- FLAGS OF HETURUN]

The script is `sft_script.py`, with TRL's defaults. Every process has one thread, and all ways have the same global
batch, so their losses should agree. The first update is not timed. Memory is the worst rank's peak of resident memory,
mapped files included, above that after the imports. Linux only.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

SCRIPT = str(Path(__file__).resolve().with_name("sft_script.py"))
METHODS = ("lora", "full")
PROCESSES = {"single": 1, "ddp": 2, "2x1": 2}  # by way
TIMEOUT_S = 900


class Figures(NamedTuple):
    update_s: float
    memory_mib: float
    loss: float


def command_of(way: str, flags: Sequence[str]) -> list[str]:
    python = sys.executable
    if way == "single":
        return [python, SCRIPT]
    if way == "ddp":
        return [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", SCRIPT]
    return [python, "-m", "heturun", "-w", "2", "--trainer", python, SCRIPT, "--placement", "2x1", *flags]


def measure(method: str, way: str, options: argparse.Namespace) -> Figures:
    """Run the script once, print its figures, and return those of the worst rank."""
    replicas = 2 if way == "ddp" else 1
    script_options = {
        "lora": method == "lora",
        "rows": options.rows,
        "rows_per_device": options.rows // replicas,
        "length": options.length,
        "updates": options.updates,
    }
    environment = os.environ | {"SFT_OPTIONS": json.dumps(script_options), "OMP_NUM_THREADS": "1"}
    command = command_of(way, options.flags)
    with tempfile.TemporaryDirectory(prefix="heturun-sft-") as folder:
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    output = done.stdout + done.stderr
    ranks = [Figures(**json.loads(text)) for text in re.findall(r"RESULT (\{.*?\})", output)]
    if done.returncode or len(ranks) != PROCESSES[way]:
        sys.exit(f"{method}, {way} failed:\n{output[-3000:]}")

    worst = Figures(*map(max, zip(*ranks, strict=True)))
    peaks = ", ".join(f"{rank.memory_mib:.0f}" for rank in ranks)
    print(f"{method}, {way}: {worst.update_s:.2f} s per update, {peaks} MiB, loss {worst.loss:.4f}", flush=True)
    for choice in re.findall(r"schedule \S+; blocks per stage.*|\d+ micro-batch\w* per batch", output):
        print(f"    {choice}", flush=True)
    return worst


def print_medians(runs: Mapping[tuple[str, str], Sequence[Figures]]) -> None:
    medians = {key: Figures(*map(statistics.median, zip(*rounds, strict=True))) for key, rounds in runs.items()}
    print("\n| method | way | s per update | MiB | speed of 2x1 over this | memory of 2x1 over this |")
    print("|---|---|---:|---:|---:|---:|")
    for (method, way), figures in medians.items():
        staged = medians.get((method, "2x1"))
        ratios = " | "
        if staged is not None and way != "2x1":
            ratios = f"{figures.update_s / staged.update_s:.2f} | {staged.memory_mib / figures.memory_mib:.2f}"
        print(f"| {method} | {way} | {figures.update_s:.2f} | {figures.memory_mib:.0f} | {ratios} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="runs per variant; the median is reported")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--ways", nargs="+", choices=PROCESSES, default=list(PROCESSES))
    parser.add_argument("--rows", type=int, default=8, help="rows per global batch; must be even")
    parser.add_argument("--length", type=int, default=64, help="tokens per row")
    parser.add_argument("--updates", type=int, default=3, help="updates per run; at least 2")
    parser.add_argument("flags", nargs="*", help="extra flags for the 2x1 run")
    options = parser.parse_args()
    if options.rows % 2 or options.updates < 2:
        parser.error("--rows must be even, and --updates must be at least 2")
    runs = defaultdict(list)
    for _ in range(options.rounds):
        for method in options.methods:
            for way in options.ways:
                runs[method, way].append(measure(method, way, options))
    print_medians(runs)


if __name__ == "__main__":
    main()
