"""Run one unchanged training loop in one process, and on two stages under `heturun --split`.

    python bench/split.py [--rounds 3] [--host]

The loop is `split_script.py`. Every process has one thread. The first updates are not timed. Memory is the worst
process's peak of resident memory, start-up included, above that after the script's imports. Linux only.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
from pathlib import Path

SCRIPT = str(Path(__file__).resolve().with_name("split_script.py"))
TIMEOUT_S = 600
HOST_SCRIPT = str(Path(__file__).resolve().with_name("split_host_script.py"))


def measure(script: str, *, is_split: bool) -> dict[str, float]:
    launcher = [sys.executable, "-m", "heturun", "-w", "2", "--split"] if is_split else []
    command = [*launcher, sys.executable, script]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    if script == HOST_SCRIPT:
        environment["HETURUN_ARGS"] = "--partition 13,12"
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    result = re.search(r"RESULT (\{.*\})", done.stdout)
    if done.returncode or result is None:
        sys.exit(f"{' '.join(command)} failed:\n{(done.stdout + done.stderr)[-3000:]}")
    cut = re.search(r"--partition [\d,]+", done.stdout + done.stderr)
    print(f"{cut[0] if cut else 'one process'}: {result[1]}", flush=True)
    figures: dict[str, float] = json.loads(result[1])
    return figures


def summary(ratios: list[float]) -> str:
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="pairs of runs, of which the median counts")
    parser.add_argument("--host", action="store_true", help="measure the program's host time, on 500 small tensors")
    options = parser.parse_args()
    script = HOST_SCRIPT if options.host else SCRIPT
    rounds = [(measure(script, is_split=False), measure(script, is_split=True)) for _ in range(options.rounds)]
    print("\n| two stages over one process | median (range) |\n|---|---:|")
    if options.host:
        for key in ("update", "8-bit step"):
            print(f"| host time per {key} | {summary([staged[key] / alone[key] for alone, staged in rounds])} |")
        return
    for label, key in (("speed, accumulation 8", "eight_s"), ("speed, no accumulation", "one_s")):
        print(f"| {label} | {summary([alone[key] / staged[key] for alone, staged in rounds])} |")
    print(f"| memory | {summary([staged['memory_mib'] / alone['memory_mib'] for alone, staged in rounds])} |")


if __name__ == "__main__":
    main()
