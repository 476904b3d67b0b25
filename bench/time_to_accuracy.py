"""Which synchroniser reaches a given quality first, with real arithmetic on 2 stages x 3 pipelines.

    apt-get install dataset-fashion-mnist
    python bench/time_to_accuracy.py --main-only

A perceptron trains to Fashion-MNIST's published 88.3 %, on paced devices with and without a straggler.

Run it in the checkout. It calls `heturun compare --target`, which writes its report to --out.
Repeating the command resumes it. Options after -- replace the model, data, layout and recipe:

    python bench/time_to_accuracy.py -c config/w0_w1.yml --target acc=75% -- \\
        --preset resnet50-imagenet --data DIR --batch-size 64
"""

import argparse
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from heturun.commands import run
from pipeline.core.shares import proportional_shares
from pipeline.errors import UserError

HETURUN = (sys.executable, "-m", "heturun")
SLOWDOWN = 5
STRAGGLERS = (f"slow:pipeline=0,factor={SLOWDOWN}", f"turns:factor={SLOWDOWN},lasts=10")

VARIANTS = {
    "all-reduce": "--sync allreduce",
    "partial reduce": "--sync preduce --overlap-sync",
    "AD-PSGD": "--sync adpsgd",
    "local SGD": "--sync local_sgd",
    "HetPipe": "--pipeline hetpipe",
    "int8 all-reduce": "--sync ef_sgd --compressor int8",
}
MAIN_VARIANTS = {label: VARIANTS[label] for label in ("all-reduce", "partial reduce")}
PLANNED_SHARES = "all-reduce, planned shares"

SCRIPT = "train_resnet.py"
TARGET = "acc=88.3%"
RECIPE = (
    "--placement 2x3 --heartbeat-timeout 120 "  # six workers share two cores, so that a heartbeat can be late
    "--dataset bench/fashion_models.py:images --model bench/fashion_models.py:paced_perceptron --partition 1,1 "
    "--batch-size 128 --epochs 6 --learning-rate 0.05 --nesterov --lr-schedule linear --warmup-epochs 0.5 "
    "--weight-decay 0 --eval-steps 0.05 --pipeline pipedream --no-predict-weights"
)


class Runs(NamedTuple):
    """One call of `heturun compare`: each variant's options by label, in each scenario, with this many seeds."""

    variants: Mapping[str, str]
    scenarios: Sequence[str] = ()
    seeds: int = 1


def timed_runs(batch_size: int, pipelines: int, seeds: int, *, main_only: bool) -> list[Runs]:
    """Return the runs to compare. The planned shares follow the pipelines' speeds at the start."""
    variants = {label: f"{flags} --batch-size {batch_size}" for label, flags in VARIANTS.items()}
    main_variants = {label: variants[label] for label in MAIN_VARIANTS}
    scenarios = ("0", *STRAGGLERS)
    if main_only:
        return [Runs(main_variants, scenarios, seeds)]
    speeds = [1] + [SLOWDOWN] * (pipelines - 1)
    shares = ",".join(map(str, proportional_shares(batch_size * pipelines, speeds)))
    return [
        Runs(main_variants, scenarios),
        Runs({PLANNED_SHARES: f"--sync allreduce --batch-size {shares}"}, STRAGGLERS),
        Runs(variants, scenarios),
        Runs(main_variants, scenarios, seeds),
    ]


def compare_calls(options: argparse.Namespace, own_recipe: Sequence[str]) -> list[list[str]]:
    """Return the arguments of each `heturun compare`. They all add to one report."""
    script = [sys.executable, SCRIPT]
    launcher = ["-w", str(options.workers)]
    if options.cluster:
        script = ["python3", SCRIPT]
        launcher = ["-c", str(options.cluster)]
    recipe = list(own_recipe) or shlex.split(RECIPE)
    target = options.target or TARGET

    _, plan = run.planned([*launcher, *script, *recipe])
    batch_parser = argparse.ArgumentParser(allow_abbrev=False)
    batch_parser.add_argument("--batch-size", type=int, default=128)
    batch, recipe = batch_parser.parse_known_args(recipe)  # each variant gives its own
    all_runs = timed_runs(batch.batch_size, plan.placement.num_pipelines, options.seeds, main_only=options.main_only)

    calls = []
    for runs in all_runs:
        arguments = [*launcher, "--target", target, "--rounds", str(runs.seeds), "--out", str(options.out)]
        for label, flags in runs.variants.items():
            arguments += ["--run", f"{label}: {flags}"]
        for scenario in runs.scenarios:
            arguments += ["--hetero", scenario]
        calls.append([*arguments, "--", *script, *recipe])
    return calls


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("-c", "--cluster", type=Path, help="a cluster file, in place of workers on this machine")
    parser.add_argument("-w", "--workers", type=int, default=6, help="number of workers on this machine (default: 6)")
    parser.add_argument("--target", metavar="METRIC=VALUE", help="target metric; required if options follow --")
    parser.add_argument("--seeds", type=int, default=3, help="seeds for all-reduce and partial reduce (default: 3)")
    parser.add_argument("--main-only", action="store_true", help="compare only all-reduce and partial reduce")
    parser.add_argument("--out", type=Path, default=Path("out/time-to-accuracy"), help="directory for the report")
    parser.add_argument("--dry-run", action="store_true", help="print the training commands instead of running them")
    end = argv.index("--") if "--" in argv else len(argv)
    options = parser.parse_args(argv[:end])
    own_recipe = argv[end + 1 :]
    if own_recipe and not options.target:
        parser.error("options after -- need a --target, such as acc=75%")
    try:
        calls = compare_calls(options, own_recipe)
    except UserError as error:
        parser.exit(2, f"{error}\n")

    compare = [*HETURUN, "compare"]
    if options.dry_run:
        compare.append("--dry-run")
    worst_status = 0
    for arguments in calls:
        status = subprocess.call([*compare, *arguments])
        if status not in (0, 1):  # 1: a run failed, which does not concern the others
            return status
        worst_status = max(worst_status, status)
    return worst_status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
