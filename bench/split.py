"""Run one unchanged training loop in one process, and on two stages under `heturun --split`.

    python bench/split.py [--rounds 3] [--host]

The loop is `split_script.py`. Every process has one thread. The speeds leave out the first updates. Memory is the
worst process's peak of resident memory, start-up included, above that after the script's imports. Linux only.

--split compares its stages with the program's model before calls 2, 4, 8, ..., 256, and then before every 256th. One
comparison costs what an update with it takes longer than an update without. That is scaled to a run of 1,000 calls.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pipeline.split.comparison import is_due

SCRIPT = str(Path(__file__).resolve().with_name("split_script.py"))
TIMEOUT_S = 600
HOST_SCRIPT = str(Path(__file__).resolve().with_name("split_host_script.py"))
ACCUMULATION = 8  # of the first updates of SCRIPT
RUN_CALLS = 1000


def measure(script: str, *, is_split: bool) -> dict[str, Any]:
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
    figures: dict[str, Any] = json.loads(result[1])
    return figures


def comparisons_share(updates_s: Sequence[float]) -> float:
    """Return the time that the repeated comparisons add to a run of `RUN_CALLS` calls, over its time without them.

    `updates_s` are the seconds of a run's first updates. The very first is left out, since it includes the start-up.
    """
    compared_s = []
    plain_s = []
    for update, seconds in enumerate(updates_s[1:], start=1):
        calls = range(update * ACCUMULATION + 1, (update + 1) * ACCUMULATION + 1)
        if any(map(is_due, calls)):  # at most one is, after the first update
            compared_s.append(seconds)
        else:
            plain_s.append(seconds)
    update_s = statistics.mean(plain_s)
    comparison_s = statistics.mean(compared_s) - update_s
    comparisons = sum(map(is_due, range(2, RUN_CALLS + 1)))
    return comparisons * comparison_s / (update_s * RUN_CALLS / ACCUMULATION)


def summary(ratios: list[float]) -> str:
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="pairs of runs; the median is reported")
    parser.add_argument("--host", action="store_true", help="measure the script's host time with 500 small tensors")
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
    percentages = [100 * comparisons_share(staged["all_of_eight_s"]) for _, staged in rounds]
    print(f"| time that the repeated comparisons add to {RUN_CALLS:,} calls, in % | {summary(percentages)} |")


if __name__ == "__main__":
    main()
