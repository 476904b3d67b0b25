"""Accuracy of the synchronisers, in paired runs with the same data, initial weights and sample order.

    python bench/convergence.py                           all studies; several hours on one core
    python bench/convergence.py synchronisers gossip      selected studies
    python bench/convergence.py --report                  only print the tables of finished runs
    python bench/convergence.py servers --run 'sign: --sync ef_sgd --compressor sign'      against the study's baseline

Each finished run is cached in --out, so an interrupted invocation resumes. Tables show the mean difference to a
baseline run with the same seed, and its 95 % confidence interval (Student's t). Most studies train on Fashion-MNIST
(apt-get install dataset-fashion-mnist); `consensus` and `regression` use `bench/consensus.py`.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import mean, stdev
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from torch import nn

from bench.consensus import agree, regress
from pipeline.cli import parse_resnet
from pipeline.datasets.base import Options, Splits
from pipeline.datasets.vision import fashion_mnist
from pipeline.errors import UserError
from pipeline.report.plots import draw_convergence
from pipeline.settings import Settings

ROOT = Path(__file__).resolve().parent.parent
T95 = {2: 12.71, 3: 4.303, 4: 3.182, 5: 2.776, 6: 2.571, 7: 2.447, 8: 2.365}  # two-sided, by the number of pairs
IMAGES, FEWER_IMAGES = 15_360, 6_826  # training images for 120 and 54 updates of 8 x 16
THRESHOLDS = (1e-2, 1e-4, 1e-6, 1e-8, 1e-10)
DIVERGED = "not finite"  # in the error message of a run with a non-finite loss or weights
Result = Mapping[str, Any]
Results = Mapping[str, Mapping[int, Result]]  # by the label of the run and the seed


class Run(NamedTuple):
    """One table row: options added to those of its study.

    Attributes:
        baseline: the label of its baseline; "" for the study's first run.
        once: run only the first seed.
    """

    label: str
    options: str = ""
    baseline: str = ""
    once: bool = False


@dataclass(frozen=True)
class Study:
    """One table.

    Attributes:
        options: shared by all runs.
        measure: runs a command and returns its result.
        format_table: formats the table from the results by run and seed.
    """

    title: str
    options: str
    runs: tuple[Run, ...]
    measure: Callable[[str], Result]
    format_table: Callable[[Study, Results], str]


def net(num_classes: int) -> list[Callable[[], nn.Module]]:
    """Two convolutions and two linear layers: 106,000 weights."""
    return [
        partial(nn.Conv2d, 3, 16, 5, stride=2, padding=2), nn.ReLU,
        partial(nn.Conv2d, 16, 32, 3, stride=2, padding=1), nn.ReLU,
        nn.Flatten, partial(nn.Linear, 32 * 7 * 7, 64), nn.ReLU, partial(nn.Linear, 64, num_classes),
    ]  # fmt: skip


def subset(options: Options) -> Splits:
    """Load a subset of Fashion-MNIST, so that a short run is one epoch."""
    return _load_subset(options, IMAGES)


def half_subset(options: Options) -> Splits:
    """Load half of `subset`, for synchronisers that send twice as much per update."""
    return _load_subset(options, IMAGES // 2)


def small_subset(options: Options) -> Splits:
    """Load a small subset with 2,000 validation images, for learning-rate sweeps and divergence checks."""
    return _load_subset(options, FEWER_IMAGES, validated=2000)


def _load_subset(options: Options, trained: int, *, validated: int = 10_000) -> Splits:
    splits = fashion_mnist.load(options)
    return Splits(replace(splits.train, size=trained), splits.val and replace(splits.val, size=validated))


def train(options: str) -> Result:
    """Run a job and return its last validation accuracy (%) and loss, or the error if it diverged."""
    with tempfile.TemporaryDirectory() as folder:
        metrics, began = Path(folder, "metrics.jsonl"), time.monotonic()
        launching, _, training = options.partition(" -- ")
        command = [
            sys.executable, "-m", "heturun", *shlex.split(launching), sys.executable, str(ROOT / "train_resnet.py"),
            *shlex.split(training), "--metrics", str(metrics), "--out", folder, "--runs", folder,
        ]  # fmt: skip
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, cwd=ROOT)
        if done.returncode:
            output = (done.stdout + done.stderr).splitlines()
            diverged = [line for line in output if DIVERGED in line]
            if diverged:
                return {"failed": diverged[-1]}
            raise UserError("\n".join([shlex.join(command), *output[-30:]]))
        events = list(map(json.loads, metrics.read_text().splitlines()))
    last = {event["event"]: event for event in events}
    sent = last["train"].get("mixed_bytes")  # not counted for an all-reduce between processes
    found = {"updates": last["train"]["update"], "sent": sent}
    if "validation" in last:
        found |= {"accuracy": 100 * last["validation"]["acc"], "loss": last["validation"]["loss"]}
    return {**found, "seconds": round(time.monotonic() - began)}


def traffic(options: str) -> Result:
    """Return the bytes that the first pipeline sends per update, from the difference between 8 and 24 updates."""
    short, long = (train(f"{options} --batch-size 1 --validate-every 0 --max-steps {count}") for count in (8, 24))
    return {"bytes": (long["sent"] - short["sent"]) / (long["updates"] - short["updates"])}


def curve(of: Callable[[Settings], list[float]], options: str) -> Result:
    """Return the metric after each round."""
    return {"curve": of(parse_resnet(shlex.split(options)))}


def with_interval(differences: Sequence[float], digits: int) -> str:
    """The mean and its 95 % interval.

    >>> with_interval([1.0, 2.0, 3.0], 1)
    '+2.0 ± 2.5'
    """
    if len(differences) < 2:
        return f"{differences[0]:+.{digits}f}"
    margin = T95[len(differences)] * stdev(differences) / math.sqrt(len(differences))
    return f"{mean(differences):+.{digits}f} ± {margin:.{digits}f}"


def in_pairs(study: Study, results: Results) -> str:
    """Tabulate each run's accuracy and loss, and their differences to its baseline over the shared seeds."""
    lines = ["| | accuracy, % | difference, points | loss | difference | seeds |", "|---|---:|---:|---:|---:|---:|"]
    for run in study.runs:
        found = results[run.label]
        trained = {seed: result for seed, result in found.items() if "accuracy" in result}
        if len(trained) < len(found) or not found:
            failed = f"{len(found) - len(trained)} of {len(found)} diverged" if found else "not run"
            lines.append(f"| {run.label} | {failed} | | | | {len(found)} |")
            continue
        other = results[run.baseline or study.runs[0].label]
        pairs = [(trained[seed], other[seed]) for seed in trained if "accuracy" in other.get(seed, {})]
        cells = []
        for name, digits in (("accuracy", 2), ("loss", 4)):
            cells.append(f"{mean(result[name] for result in trained.values()):.{digits}f}")
            differences = [one[name] - two[name] for one, two in pairs if one is not two]
            cells.append(with_interval(differences, digits) if differences else "")
        lines.append(f"| {run.label} | {' | '.join(cells)} | {len(found)} |")
    return "\n".join(lines)


def in_bytes(study: Study, results: Results) -> str:
    """Tabulate each run's traffic, also as a fraction of the first and of the second run's."""
    first, second = study.runs[:2]
    lines = [f"| | KB per update | of {first.label} | of {second.label} |", "|---|---:|---:|---:|"]
    sent = {run.label: results[run.label][0]["bytes"] for run in study.runs if results[run.label]}
    for label, count in sent.items():
        parts = [f"1/{sent[other.label] / count:.1f}" if other.label in sent else "" for other in (first, second)]
        lines.append(f"| {label} | {count / 1000:.1f} | {' | '.join(parts)} |")
    return "\n".join(lines)


def convergence_table(study: Study, results: Results, *, picture: str, measured: str) -> str:
    """Tabulate the rounds that each run needs to reach each threshold, and plot the curves in docs/images/."""
    curves = {run.label: results[run.label][0]["curve"] for run in study.runs if results[run.label]}
    if curves:
        draw_convergence(ROOT / "docs" / "images" / picture, curves, title=study.title, measured=measured, lowest=1e-12)
    lines = [
        f"| rounds until | {' | '.join(f'{threshold:.0e}' for threshold in THRESHOLDS)} | last |",
        "|---" * (len(THRESHOLDS) + 2) + "|",
    ]
    for label, curve in curves.items():
        # the first round from which it stays below
        below = [
            next((at for at in range(len(curve), 0, -1) if not curve[at - 1] < threshold), 0) + 1
            for threshold in THRESHOLDS
        ]
        cells = [str(at) if at <= len(curve) else "" for at in below]
        lines.append(f"| {label} | {' | '.join(cells)} | {curve[-1]:.1e} |")
    return "\n".join(lines)


ON_RING = "--sync parallel_choco --compressor"  # neighbours
STOCHASTIC = "--batch-size 1 --lr-schedule poly --learning-rate 0.2 --max-steps 2400"
FULL_BATCH = "--lr-schedule constant --learning-rate 0.2 --max-steps 800"
LARGE_STEPSIZE = "--consensus-stepsize 0.7"  # sign compression loses less in 20 dimensions than in 2,000
BEER_OPTIONS = "--lr-schedule constant --learning-rate 0.05 --max-steps 2400"  # at 0.2 it diverges after 300 rounds
SERVER_JOB = (
    "-w 4 --launcher local -- --model bench/convergence.py:net --dataset fashion-mnist --placement 2x2 --partition 4,4 "
    "--batch-size 64 --heartbeat-timeout 60 --learning-rate 0.01 --lr-schedule cosine --warmup-epochs 0.2 --epochs 3"
)
LOW_MOMENTUM = "--momentum 0.5 --learning-rate 0.05"  # same lr / (1 - momentum); delayed updates act as momentum too
RESNET = (
    "-w 8 --launcher threads -- --model resnet20 --image-size 14 --placement 1x8 --pipeline dp --batch-size 16 "
    "--channels-last --lr-schedule cosine --warmup-steps 10 --epochs 1 --heartbeat-timeout 900 --timeout 1200"
)
SUBSET, HALF_SUBSET, SMALL_SUBSET = (
    f"--dataset bench/convergence.py:{name}" for name in ("subset", "half_subset", "small_subset")
)
NON_IID = "--partition-data dirichlet:0.1 --norm group"
VARIANTS = {  # name: options, and the learning rates that study `rates` tries; others use the first
    "all-reduce": ("", (0.05, 0.2)),
    "partial reduce": ("--sync preduce", (0.05, 0.2)),
    "AD-PSGD": ("--sync adpsgd", (0.05, 0.2)),
    "local SGD, H = 4": ("--sync local_sgd", (0.05, 0.2)),
    "EF-SGD, sign, momentum before compression": ("--sync ef_sign_sgd --compressor sign", (0.05, 0.2)),
    "CHOCO, sign, ring": (f"{ON_RING} sign", (0.05, 0.2)),
    "CHOCO, sign, non-IID data": (f"{ON_RING} sign {NON_IID}", (0.05, 0.2)),
    # Without the optimiser's momentum of 0.9, ten times CHOCO's rates give steps of the same length.
    "MoTEF, sign, non-IID data": (
        f"--sync motef --momentum 0 --compressor sign --consensus-stepsize 0.46 {NON_IID}",
        (0.5, 2.0),
    ),
}


def tuned_run(name: str, *, label: str = "", more: str = "", **row: Any) -> Run:
    """Return the run of a variant at its tuned learning rate."""
    options, rates = VARIANTS[name]
    return Run(label or name, f"{options} --learning-rate {rates[0]:g} {more}", **row)


def run_without_momentum(label: str, options: str = "") -> Run:
    """Return a single-seed run without momentum, which would drive replicas apart faster than lossy gossip mixes."""
    return Run(label, f"{options} --learning-rate 0.1 --momentum 0", once=True)


STUDIES: dict[str, Study] = {
    "consensus": Study(
        title="Average consensus: 25 replicas on a ring, 2,000 dimensions",
        options="",
        runs=(
            Run("exact", "--sync d_psgd --max-steps 600", once=True),
            Run("CHOCO, qsgd:8", f"{ON_RING} qsgd:8 --consensus-stepsize 1 --max-steps 600", once=True),
            Run("CHOCO, sign", f"{ON_RING} sign --consensus-stepsize 0.05 --max-steps 12000", once=True),
            Run("CHOCO, top 1 %", f"{ON_RING} top-k:0.01 --consensus-stepsize 0.046 --max-steps 12000", once=True),
            Run(
                "DeepSqueeze, qsgd:8",
                "--sync deep_squeeze --compressor qsgd:8 --consensus-stepsize 1 --max-steps 600",
                once=True,
            ),
        ),
        measure=partial(curve, agree),
        format_table=partial(
            convergence_table, picture="consensus.png", measured="relative squared distance to the mean"
        ),
    ),
    "regression": Study(
        title="Logistic regression on non-IID data: 25 replicas on a ring",
        options="--epochs 1 --warmup-steps 0 --momentum 0",
        runs=(
            Run("stochastic, decaying lr: exact gossip", f"--sync d_psgd {STOCHASTIC}", once=True),
            Run("stochastic, decaying lr: CHOCO, sign", f"{ON_RING} sign {LARGE_STEPSIZE} {STOCHASTIC}", once=True),
            Run("full batch, constant lr: exact gossip", f"--sync d_psgd {FULL_BATCH}", once=True),
            Run("full batch, constant lr: CHOCO, sign", f"{ON_RING} sign {LARGE_STEPSIZE} {FULL_BATCH}", once=True),
            Run("full batch, constant lr: D2", f"--sync d2 {FULL_BATCH}", once=True),
            Run(
                "full batch, constant lr: BEER, qsgd:8",
                f"--sync beer --compressor qsgd-biased:8 {BEER_OPTIONS}",
                once=True,
            ),
        ),
        measure=partial(curve, regress),
        format_table=partial(convergence_table, picture="regression.png", measured="f(mean of the replicas) - f*"),
    ),
    "rates": Study(
        title="Learning-rate sweep: ResNet-20, 8 replicas, 54 updates",
        options=f"{RESNET} {SMALL_SUBSET}",
        runs=tuple(
            Run(f"{name}, {rate:g}", f"{options} --learning-rate {rate:g}", once=True)
            for name, (options, rates) in VARIANTS.items()
            for rate in sorted(rates)
        ),
        measure=train,
        format_table=in_pairs,
    ),
    "synchronisers": Study(
        title="ResNet-20, 8 replicas, 120 updates: six synchronisers",
        options=f"{RESNET} {SUBSET}",
        runs=tuple(tuned_run(name) for name in list(VARIANTS)[:6]),
        measure=train,
        format_table=in_pairs,
    ),
    "choco": Study(
        title="ResNet-20, 8 replicas, batches of 128 as in the CHOCO-SGD paper: two full epochs, 118 updates",
        options=f"{RESNET} --dataset fashion-mnist --batch-size 128 --epochs 2 --nesterov --learning-rate 0.1",
        runs=(Run("all-reduce"), Run("CHOCO, sign, ring", f"{ON_RING} sign --consensus-stepsize 0.8")),
        measure=train,
        format_table=in_pairs,
    ),
    "epoch": Study(
        title="Batches of 16 on all 60,000 images, 469 updates",
        options=f"{RESNET} --dataset fashion-mnist",
        runs=(tuned_run("all-reduce"), tuned_run("CHOCO, sign, ring")),
        measure=train,
        format_table=in_pairs,
    ),
    "gossip": Study(
        title="ResNet-20, 8 replicas on a ring, 54 updates: stability under strong compression",
        options=f"{RESNET} {SMALL_SUBSET}",
        runs=(
            run_without_momentum("all-reduce"),
            run_without_momentum("CHOCO, sign", f"{ON_RING} sign"),
            *(
                run_without_momentum(f"{name}, {what}", f"--sync {sync} --compressor {compressor}")
                for name, sync, compressor, what in (
                    ("DCD", "dcd_psgd", "qsgd:3", "`--quantize_level 2`"),
                    ("CHOCO", "parallel_choco", "qsgd-biased:3", "`--quantize_level 2`"),
                    ("DCD", "dcd_psgd", "random-k:0.1", "random 10 %"),
                    ("CHOCO", "parallel_choco", "random-k:0.1", "random 10 %"),
                    ("ECD", "ecd_psgd", "qsgd:5", "`--quantize_level 4`"),
                    ("CHOCO", "parallel_choco", "qsgd-biased:5", "`--quantize_level 4`"),
                    ("ECD", "ecd_psgd", "sign", "sign"),
                    ("DeepSqueeze", "deep_squeeze", "sign", "sign"),
                )
            ),
        ),
        measure=train,
        format_table=in_pairs,
    ),
    "unlike": Study(
        title="ResNet-20 with group norm, 8 replicas, non-IID data (Dirichlet 0.1)",
        options=RESNET,
        runs=(
            tuned_run("CHOCO, sign, non-IID data", label="CHOCO, sign", more=SUBSET),
            tuned_run("MoTEF, sign, non-IID data", label="MoTEF, sign, equal updates", more=SUBSET),
            tuned_run("MoTEF, sign, non-IID data", label="MoTEF, sign, equal bytes", more=HALF_SUBSET),
        ),
        measure=train,
        format_table=in_pairs,
    ),
    "bytes": Study(
        title="Traffic of the first of 8 ResNet-20 replicas",
        options=f"{RESNET} {SUBSET}",
        runs=(
            Run("all-reduce", once=True),
            Run("gossip, fp32", "--sync d_psgd", once=True),
            Run("CHOCO, sign", f"{ON_RING} sign", once=True),
        ),
        measure=traffic,
        format_table=in_bytes,
    ),
    "servers": Study(
        title="Two pipelines of two stages, with parameter servers",
        options=SERVER_JOB,
        runs=(
            Run("all-reduce"),
            Run("hetpipe, D = 1", "--pipeline hetpipe --staleness 1"),
            Run("dist_async", "--kvstore dist_async --momentum 0.5 --learning-rate 0.025"),  # twice as many updates
            Run("dist_sync, 2bit, T = 0.5", f"--kvstore dist_sync --gc-type 2bit {LOW_MOMENTUM}"),
            Run("dist_sync, 2bit, T = 4", f"--kvstore dist_sync --gc-type 2bit --gc-threshold 4 {LOW_MOMENTUM}"),
        ),
        measure=train,
        format_table=in_pairs,
    ),
}


def cache_name(study: Study, run: Run, seed: int) -> str:
    """Return the name of a run's cache file: a hash of its command."""
    return hashlib.sha256(command_of(study, run, seed).encode()).hexdigest()[:16] + ".json"


def command_of(study: Study, run: Run, seed: int) -> str:
    return " ".join(f"{study.options} {run.options} --seed {seed}".split())


def work(studies: Sequence[Study], out: Path, seeds: int) -> bool:
    """Execute the missing runs, seed by seed; return whether all succeeded."""
    missing = [
        (study, run, seed)
        for seed in range(seeds)
        for study in studies
        for run in study.runs
        if not (run.once and seed) and not (out / cache_name(study, run, seed)).exists()
    ]
    good = True
    for number, (study, run, seed) in enumerate(missing, 1):
        path, command = out / cache_name(study, run, seed), command_of(study, run, seed)
        if path.exists():  # another study has the same run
            continue
        try:
            found = study.measure(command)
        except UserError as error:
            print(f"{number}/{len(missing)} {run.label}, seed {seed}: {error}", file=sys.stderr, flush=True)
            good = False
            continue
        temporary = path.with_suffix(".half")
        temporary.write_text(json.dumps({"command": command, **found}))
        temporary.rename(path)
        shown = {name: value for name, value in found.items() if name != "curve"}
        print(f"{number}/{len(missing)} {run.label}, seed {seed}: {shown}", file=sys.stderr, flush=True)
    return good


def report(study: Study, out: Path, seeds: int) -> str:
    """Format the study's table from the cached results."""
    results: dict[str, dict[int, Result]] = {run.label: {} for run in study.runs}
    for run in study.runs:
        for seed in range(seeds):
            path = out / cache_name(study, run, seed)
            if path.exists():
                results[run.label][seed] = json.loads(path.read_text())
    return f"\n{study.title}\n\n{study.format_table(study, results)}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=f"any of {', '.join(STUDIES)} (default: all)")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "learning", help="cache of finished runs")
    parser.add_argument("--seeds", type=int, default=3, choices=range(1, 9))
    parser.add_argument(
        "--run", action="append", default=[], metavar="'LABEL: OPTIONS'", help="replace all runs but the baseline"
    )
    parser.add_argument("--report", action="store_true", help="only print the tables of cached runs")
    options = parser.parse_args()
    unknown = [name for name in options.studies if name not in STUDIES]
    if unknown:
        parser.error(f"{unknown[0]}: choose from {', '.join(STUDIES)}")
    studies = [STUDIES[name] for name in options.studies or STUDIES]
    if options.run:
        given = tuple(Run(label, flags) for label, _, flags in (run.partition(":") for run in options.run))
        studies = [replace(study, runs=(study.runs[0], *given)) for study in studies]
    options.out.mkdir(parents=True, exist_ok=True)
    good = options.report or work(studies, options.out, options.seeds)
    for study in studies:
        print(report(study, options.out, options.seeds))
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
