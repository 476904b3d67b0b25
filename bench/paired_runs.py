"""The accuracy of synchronisers on Fashion-MNIST, each paired by `heturun compare` with all-reduce on the same seed.

    apt-get install dataset-fashion-mnist
    python bench/paired_runs.py servers gossip      repeating the command resumes it

All studies take several hours on one core.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from torch import nn

from pipeline.datasets.base import Options, Splits
from pipeline.datasets.vision import fashion_mnist

ROOT = Path(__file__).resolve().parent.parent


class Study(NamedTuple):
    """The options of `heturun compare`, those of all runs, and those of each run by label, the baseline first."""

    compare: str
    common: str
    runs: Mapping[str, str]


def net(num_classes: int) -> list[Callable[[], nn.Module]]:
    """Two convolutions and two linear layers: 106,000 weights."""
    return [
        partial(nn.Conv2d, 3, 16, 5, stride=2, padding=2), nn.ReLU,
        partial(nn.Conv2d, 16, 32, 3, stride=2, padding=1), nn.ReLU,
        nn.Flatten, partial(nn.Linear, 32 * 7 * 7, 64), nn.ReLU, partial(nn.Linear, 64, num_classes),
    ]  # fmt: skip


def subset(options: Options) -> Splits:
    """Load the images of 120 updates of 8 x 16, so that a short run is one epoch."""
    splits = fashion_mnist.load(options)
    return Splits(replace(splits.train, size=15_360), splits.val)


EIGHT_REPLICAS = "-w 8 --launcher threads --target acc=70%"
RESNET = (
    "--model resnet20 --image-size 14 --placement 1x8 --pipeline dp --channels-last --lr-schedule cosine "
    "--warmup-steps 10 --heartbeat-timeout 900 --timeout 1200"
)
SHORT = f"{RESNET} --dataset bench/paired_runs.py:subset --batch-size 16 --epochs 1"
CHOCO = "--sync parallel_choco --compressor"
LOW_MOMENTUM = "--momentum 0.5 --learning-rate 0.05"  # same lr / (1 - momentum); delayed updates act as momentum too
STUDIES = {
    # Batches of 128, as in the CHOCO-SGD paper.
    "choco": Study(
        EIGHT_REPLICAS,
        f"{RESNET} --dataset fashion-mnist --batch-size 128 --epochs 2 --nesterov --learning-rate 0.1",
        {"all-reduce": "--sync allreduce", "CHOCO, sign": f"{CHOCO} sign --consensus-stepsize 0.8"},
    ),
    # Momentum would drive the replicas apart faster than lossy gossip mixes them.
    "gossip": Study(
        EIGHT_REPLICAS,
        f"{SHORT} --learning-rate 0.1 --momentum 0",
        {
            "all-reduce": "--sync allreduce",
            "CHOCO, sign": f"{CHOCO} sign",
            "ECD, sign": "--sync ecd_psgd --compressor sign",
            "DeepSqueeze, sign": "--sync deep_squeeze --compressor sign",
            "CHOCO, 3 bits": f"{CHOCO} qsgd-biased:3",
            "DCD, 3 bits": "--sync dcd_psgd --compressor qsgd:3",
            "CHOCO, 5 bits": f"{CHOCO} qsgd-biased:5",
            "ECD, 5 bits": "--sync ecd_psgd --compressor qsgd:5",
            "CHOCO, random 10 %": f"{CHOCO} random-k:0.1",
            "DCD, random 10 %": "--sync dcd_psgd --compressor random-k:0.1",
        },
    ),
    # Without the optimiser's momentum of 0.9, ten times the rate gives MoTEF steps of the same length.
    "non-iid": Study(
        EIGHT_REPLICAS,
        f"{SHORT} --partition-data dirichlet:0.1 --norm group",
        {
            "all-reduce": "--sync allreduce --learning-rate 0.05",
            "CHOCO, sign": f"{CHOCO} sign --learning-rate 0.05",
            "MoTEF, sign": "--sync motef --momentum 0 --compressor sign --consensus-stepsize 0.46 --learning-rate 0.5",
        },
    ),
    "servers": Study(
        "-w 4 --launcher local --target acc=85%",
        "--model bench/paired_runs.py:net --dataset fashion-mnist --placement 2x2 --partition 4,4 --batch-size 64 "
        "--heartbeat-timeout 60 --lr-schedule cosine --warmup-epochs 0.2 --epochs 3",
        {
            "all-reduce": "--learning-rate 0.01",
            "HetPipe, D = 1": "--pipeline hetpipe --staleness 1 --learning-rate 0.01",
            "dist_async": "--kvstore dist_async --momentum 0.5 --learning-rate 0.025",  # twice as many updates
            "dist_sync, 2bit, T = 0.5": f"--kvstore dist_sync --gc-type 2bit {LOW_MOMENTUM}",
            "dist_sync, 2bit, T = 4": f"--kvstore dist_sync --gc-type 2bit --gc-threshold 4 {LOW_MOMENTUM}",
        },
    ),
}


def compare_arguments(study: Study, out: Path, seeds: int) -> list[str]:
    """Return the arguments of `heturun compare`, to be run in the checkout."""
    arguments = [*study.compare.split(), "--rounds", str(seeds), "--out", str(out)]
    for label, options in study.runs.items():
        arguments += ["--run", f"{label}: {options}"]
    return [*arguments, "--", sys.executable, "train_resnet.py", *study.common.split()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="+", choices=STUDIES)
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "paired", help="gets a report for each study")
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    statuses = []
    for name in options.studies:
        arguments = compare_arguments(STUDIES[name], options.out.resolve() / name, options.seeds)
        statuses.append(subprocess.call([sys.executable, "-m", "heturun", "compare", *arguments], cwd=ROOT))
    return max(statuses, key=abs)


if __name__ == "__main__":
    sys.exit(main())
