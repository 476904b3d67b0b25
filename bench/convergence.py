"""The rounds in which gossip algorithms solve the two problems of `bench/consensus.py`.

    python bench/convergence.py consensus regression

It prints a table for each, and draws the curves in docs/images/.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.consensus import agree, regress
from pipeline.cli import parse_resnet
from pipeline.report.plots import draw_convergence
from pipeline.settings import Settings

IMAGES = Path(__file__).resolve().parent.parent / "docs" / "images"
THRESHOLDS = (1e-2, 1e-4, 1e-6, 1e-8, 1e-10)


class Study(NamedTuple):
    """One problem.

    Attributes:
        solve: returns the error after each round; `measured` names that error.
        runs: the options of each algorithm, by label.
    """

    title: str
    measured: str
    solve: Callable[[Settings], list[float]]
    runs: Mapping[str, str]


CHOCO = "--sync parallel_choco --compressor"
CHOCO_SIGN = f"{CHOCO} sign --consensus-stepsize 0.7"  # sign compression loses less in 20 dimensions than in 2,000
PLAIN_SGD = "--epochs 1 --warmup-steps 0 --momentum 0"
STOCHASTIC = f"{PLAIN_SGD} --batch-size 1 --lr-schedule poly --learning-rate 0.2 --max-steps 2400"
FULL_BATCH = f"{PLAIN_SGD} --lr-schedule constant --learning-rate 0.2 --max-steps 800"
LOW_RATE = f"{PLAIN_SGD} --lr-schedule constant --learning-rate 0.05 --max-steps 2400"  # at 0.2, BEER diverges
STUDIES = {
    "consensus": Study(
        "Average consensus: 25 replicas on a ring, 2,000 dimensions",
        "relative squared distance to the mean",
        agree,
        {
            "exact": "--sync d_psgd --max-steps 600",
            "CHOCO, qsgd:8": f"{CHOCO} qsgd:8 --consensus-stepsize 1 --max-steps 600",
            "CHOCO, sign": f"{CHOCO} sign --consensus-stepsize 0.05 --max-steps 12000",
            "CHOCO, top 1 %": f"{CHOCO} top-k:0.01 --consensus-stepsize 0.046 --max-steps 12000",
            "DeepSqueeze, qsgd:8": "--sync deep_squeeze --compressor qsgd:8 --consensus-stepsize 1 --max-steps 600",
        },
    ),
    "regression": Study(
        "Logistic regression on non-IID data: 25 replicas on a ring",
        "f(mean of the replicas) - f*",
        regress,
        {
            "stochastic, decaying lr: exact gossip": f"--sync d_psgd {STOCHASTIC}",
            "stochastic, decaying lr: CHOCO, sign": f"{CHOCO_SIGN} {STOCHASTIC}",
            "full batch, constant lr: exact gossip": f"--sync d_psgd {FULL_BATCH}",
            "full batch, constant lr: CHOCO, sign": f"{CHOCO_SIGN} {FULL_BATCH}",
            "full batch, constant lr: D2": f"--sync d2 {FULL_BATCH}",
            "full batch, constant lr: BEER, qsgd:8": f"--sync beer --compressor qsgd-biased:8 {LOW_RATE}",
        },
    ),
}


def first_round_below(curve: Sequence[float], threshold: float) -> int | None:
    """Return the first round from which the error stays below `threshold`.

    >>> first_round_below([3, 1, 3, 1, 0], 2), first_round_below([1, 3], 2)
    (4, None)
    """
    last_above = max((number for number, error in enumerate(curve, 1) if not error < threshold), default=0)
    return last_above + 1 if last_above < len(curve) else None


def report(name: str, study: Study) -> None:
    print(f"\n{study.title}\n")
    print(f"| rounds until | {' | '.join(f'{threshold:.0e}' for threshold in THRESHOLDS)} | last |")
    print("|---" * (len(THRESHOLDS) + 2) + "|")
    curves = {}
    for label, options in study.runs.items():
        curve = study.solve(parse_resnet(options.split()))
        cells = [str(first_round_below(curve, threshold) or "") for threshold in THRESHOLDS]
        print(f"| {label} | {' | '.join(cells)} | {curve[-1]:.1e} |", flush=True)
        curves[label] = curve
    draw_convergence(IMAGES / f"{name}.png", curves, title=study.title, measured=study.measured, lowest=1e-12)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="+", choices=STUDIES)
    for name in parser.parse_args().studies:
        report(name, STUDIES[name])


if __name__ == "__main__":
    main()
