"""The comparison of `make compare` as `heturun simulate` predicts it, for two hosts with 8 GPUs each.

    python bench/simulated_comparison.py --gbit 10

The cells are shares of the speed of 16 GPUs that never communicate. ResNet-50's times are those of gpu_profiles.py.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.gpu_profiles import on_two_hosts, resnet50  # noqa: E402
from bench.sixteen_gpus import Case, limit_of, simulated  # noqa: E402

STEPS = 100
SCENARIOS = {
    "equal GPUs": "",
    "one GPU 3 times slower": "--hetero slow:pipeline=3,stage=0,factor=3",
    "`--hetero 0.1`": "--hetero 0.1",
}
VARIANTS = {
    "data parallelism, all-reduce": ("pipe_16_1", "--pipeline dp"),
    "data parallelism, partial reduce": ("pipe_16_1", "--pipeline dp --preduce --overlap-sync"),
    "pipelines, all-reduce": ("pipe_4_4", "--extra-in-flight 2"),
    "pipelines, HetPipe": ("pipe_4_4", "--pipeline hetpipe"),
    "pipelines, AD-PSGD": ("pipe_4_4", "--adpsgd --extra-in-flight 2"),
    "pipelines, partial reduce": ("pipe_4_4", "--preduce --overlap-sync --extra-in-flight 2"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gbit", type=float, default=100, help="the hosts' link")
    profile = on_two_hosts(resnet50(), gbit=parser.parse_args().gbit)
    print(f"| | {' | '.join(SCENARIOS)} |\n|---|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as directory:
        for name, (layout, flags) in VARIANTS.items():
            cells = []
            for hetero in SCENARIOS.values():
                case = Case(name, "resnet50", layout, f"{flags} {hetero}", STEPS)
                speed = simulated(case, profile, Path(directory), steps=STEPS)
                cells.append(f"{100 * speed.samples_per_s / limit_of(profile):.0f} %")
            print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
