"""What a way to keep replicas together costs in accuracy: the same samples, weights and order under each, in pairs.

    python bench/convergence.py                           all studies of the table below, some hours of one core
    python bench/convergence.py synchronisers gossip      some of them
    python bench/convergence.py --report                  only the tables, from what there is
    python bench/convergence.py servers --run 'sign: --sync ef_sgd --compressor sign'      against the first run there

Every run that is over leaves a file in --out, and is not made again: an interrupted call goes on where it was. A table
has the difference to another run of the same seed, its mean and a 95 % interval (Student's t). Most studies train on
Fashion-MNIST (apt-get install dataset-fashion-mnist); `consensus` and `regression` are of `bench/consensus.py`.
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
PICTURES, FEWER_PICTURES = 15_360, 6_826  # that ResNet-20 is trained on: 120 updates of 8 times 16, and 54
MARKS = (1e-2, 1e-4, 1e-6, 1e-8, 1e-10)
DIVERGED = "not finite"  # in the last words of a run whose loss or weights are not
Result = Mapping[str, Any]
Results = Mapping[str, Mapping[int, Result]]  # by the label of the run and the seed


class Run(NamedTuple):
    """A row of a table: options on top of those of its study.

    beside: the label of the run that it is compared with; "": the first. once: one seed says whether it trains.
    """

    label: str
    options: str = ""
    beside: str = ""
    once: bool = False


@dataclass(frozen=True)
class Study:
    """A table.

    options: of all its runs. measure: what a command comes to; says: the table, from the results of its runs by seed.
    """

    title: str
    options: str
    runs: tuple[Run, ...]
    measure: Callable[[str], Result]
    says: Callable[[Study, Results], str]


def net(num_classes: int) -> list[Callable[[], nn.Module]]:
    """Two convolutions and two linear layers: 106,000 weights."""
    return [
        partial(nn.Conv2d, 3, 16, 5, stride=2, padding=2), nn.ReLU,
        partial(nn.Conv2d, 16, 32, 3, stride=2, padding=1), nn.ReLU,
        nn.Flatten, partial(nn.Linear, 32 * 7 * 7, 64), nn.ReLU, partial(nn.Linear, 64, num_classes),
    ]  # fmt: skip


def clothes(options: Options) -> Splits:
    """Fashion-MNIST with fewer pictures to train on, so that a short run is an epoch."""
    return _some(options, PICTURES)


def half(options: Options) -> Splits:
    """Half as many, for those that send twice as much for an update."""
    return _some(options, PICTURES // 2)


def fewer(options: Options) -> Splits:
    """Not half as many, and a fifth of the others: to try rates with, and to see who trains at all."""
    return _some(options, FEWER_PICTURES, validated=2000)


def _some(options: Options, trained: int, *, validated: int = 10_000) -> Splits:
    splits = fashion_mnist.load(options)
    return Splits(replace(splits.train, size=trained), splits.val and replace(splits.val, size=validated))


def train(options: str) -> Result:
    """Accuracy in per cent and loss of the last validation; or how the run failed, where that is a result."""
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
            said = (done.stdout + done.stderr).splitlines()
            diverged = [line for line in said if DIVERGED in line]
            if diverged:
                return {"failed": diverged[-1]}
            raise UserError("\n".join([shlex.join(command), *said[-30:]]))
        events = list(map(json.loads, metrics.read_text().splitlines()))
    last = {event["event"]: event for event in events}
    sent = last["train"].get("mixed_bytes")  # an all-reduce between processes goes other ways
    found = {"updates": last["train"]["update"], "sent": sent}
    if "validation" in last:
        found |= {"accuracy": 100 * last["validation"]["acc"], "loss": last["validation"]["loss"]}
    return {**found, "seconds": round(time.monotonic() - began)}


def traffic(options: str) -> Result:
    """Bytes that the first pipeline sends to others for an update: what 16 more updates add."""
    short, long = (train(f"{options} --batch-size 1 --validate-every 0 --max-steps {count}") for count in (8, 24))
    return {"bytes": (long["sent"] - short["sent"]) / (long["updates"] - short["updates"])}


def curve(of: Callable[[Settings], list[float]], options: str) -> Result:
    """What was measured after every round."""
    return {"curve": of(parse_resnet(shlex.split(options)))}


def with_interval(differences: Sequence[float], digits: int) -> str:
    """The mean and its 95 % interval.

    >>> with_interval([1.0, 2.0, 3.0], 1)
    '+2.0 ± 2.5'
    """
    if len(differences) < 2:
        return f"{differences[0]:+.{digits}f}"
    half = T95[len(differences)] * stdev(differences) / math.sqrt(len(differences))
    return f"{mean(differences):+.{digits}f} ± {half:.{digits}f}"


def in_pairs(study: Study, results: Results) -> str:
    """Accuracy and loss of every run, and their differences to the run beside it, over the seeds that both have."""
    lines = ["| | accuracy, % | difference, points | loss | difference | seeds |", "|---|---:|---:|---:|---:|---:|"]
    for run in study.runs:
        found = results[run.label]
        trained = {seed: result for seed, result in found.items() if "accuracy" in result}
        if len(trained) < len(found) or not found:
            failed = f"{len(found) - len(trained)} of {len(found)} diverged" if found else "not run"
            lines.append(f"| {run.label} | {failed} | | | | {len(found)} |")
            continue
        other = results[run.beside or study.runs[0].label]
        pairs = [(trained[seed], other[seed]) for seed in trained if "accuracy" in other.get(seed, {})]
        cells = []
        for name, digits in (("accuracy", 2), ("loss", 4)):
            cells.append(f"{mean(result[name] for result in trained.values()):.{digits}f}")
            apart = [one[name] - two[name] for one, two in pairs if one is not two]
            cells.append(with_interval(apart, digits) if apart else "")
        lines.append(f"| {run.label} | {' | '.join(cells)} | {len(found)} |")
    return "\n".join(lines)


def in_bytes(study: Study, results: Results) -> str:
    """What every run sends, and what part that is of the first one's and of the second one's."""
    first, second = study.runs[:2]
    lines = [f"| | KB for an update | of {first.label} | of {second.label} |", "|---|---:|---:|---:|"]
    sent = {run.label: results[run.label][0]["bytes"] for run in study.runs if results[run.label]}
    for label, count in sent.items():
        parts = [f"1/{sent[other.label] / count:.1f}" if other.label in sent else "" for other in (first, second)]
        lines.append(f"| {label} | {count / 1000:.1f} | {' | '.join(parts)} |")
    return "\n".join(lines)


def in_rounds(study: Study, results: Results, *, picture: str, measured: str) -> str:
    """After how many rounds every run has come so far, and where it ends; and a picture in docs/images/."""
    curves = {run.label: results[run.label][0]["curve"] for run in study.runs if results[run.label]}
    if curves:
        draw_convergence(ROOT / "docs" / "images" / picture, curves, title=study.title, measured=measured, lowest=1e-12)
    lines = [
        f"| rounds until | {' | '.join(f'{mark:.0e}' for mark in MARKS)} | last |",
        "|---" * (len(MARKS) + 2) + "|",
    ]
    for label, curve in curves.items():
        # the first round from which it stays below
        below = [next((at for at in range(len(curve), 0, -1) if not curve[at - 1] < mark), 0) + 1 for mark in MARKS]
        cells = [str(at) if at <= len(curve) else "" for at in below]
        lines.append(f"| {label} | {' | '.join(cells)} | {curve[-1]:.1e} |")
    return "\n".join(lines)


ON_RING = "--sync parallel_choco --compressor"  # neighbours
NOISY = "--batch-size 1 --lr-schedule poly --learning-rate 0.2 --max-steps 2400"
EXACT = "--lr-schedule constant --learning-rate 0.2 --max-steps 800"
FAR = "--consensus-stepsize 0.7"  # of 20 numbers signs leave out less than of 2,000
BEERS = "--lr-schedule constant --learning-rate 0.05 --max-steps 2400"  # at 0.2 it goes astray after 300 rounds
SERVED = (
    "-w 4 --launcher local -- --model bench/convergence.py:net --dataset fashion-mnist --placement 2x2 --partition 4,4 "
    "--batch-size 64 --heartbeat-timeout 60 --learning-rate 0.01 --lr-schedule cosine --warmup-epochs 0.2 --epochs 3"
)
LATE = "--momentum 0.5 --learning-rate 0.05"  # the same rate / (1 - momentum): what comes late acts as momentum too
RESNET = (
    "-w 8 --launcher threads -- --model resnet20 --image-size 14 --placement 1x8 --pipeline dp --batch-size 16 "
    "--channels-last --lr-schedule cosine --warmup-steps 10 --epochs 1 --heartbeat-timeout 900 --timeout 1200"
)
CLOTHES, HALF, FEWER = (f"--dataset bench/convergence.py:{name}" for name in ("clothes", "half", "fewer"))
UNLIKE = "--partition-data dirichlet:0.1 --norm group"
WAYS = {  # name: options, and the rates that study `rates` tries; the other studies use the first
    "all-reduce": ("", (0.05, 0.2)),
    "partial reduce": ("--sync preduce", (0.05, 0.2)),
    "AD-PSGD": ("--sync adpsgd", (0.05, 0.2)),
    "local SGD, H = 4": ("--sync local_sgd", (0.05, 0.2)),
    "EF-SGD, sign, momentum before compression": ("--sync ef_sign_sgd --compressor sign", (0.05, 0.2)),
    "CHOCO, sign, ring": (f"{ON_RING} sign", (0.05, 0.2)),
    "CHOCO, sign, unlike data": (f"{ON_RING} sign {UNLIKE}", (0.05, 0.2)),
    # Without the optimiser's momentum of 0.9, ten times CHOCO's rates give steps of the same length.
    "MoTEF, sign, unlike data": (f"--sync motef --momentum 0 --compressor sign {UNLIKE}", (0.5, 2.0)),
}


def way(name: str, *, label: str = "", more: str = "", **row: Any) -> Run:
    """A way at the rate that suits it."""
    options, rates = WAYS[name]
    return Run(label or name, f"{options} --learning-rate {rates[0]:g} {more}", **row)


def plain(label: str, options: str = "") -> Run:
    """Without momentum, so that replicas do not come apart sooner than coarse messages can tell; whether it trains."""
    return Run(label, f"{options} --learning-rate 0.1 --momentum 0", once=True)


STUDIES: dict[str, Study] = {
    "consensus": Study(
        title="25 replicas on a ring, 2,000 numbers each: how they come to agree",
        options="",
        runs=(
            Run("exact", "--sync d_psgd --max-steps 600", once=True),
            Run("CHOCO, qsgd:8", f"{ON_RING} qsgd:8 --consensus-stepsize 1 --max-steps 600", once=True),
            Run("CHOCO, sign", f"{ON_RING} sign --consensus-stepsize 0.05 --max-steps 12000", once=True),
            Run("CHOCO, top 1 %", f"{ON_RING} top-k:0.01 --consensus-stepsize 0.046 --max-steps 12000", once=True),
            Run(
                "qsgd:8 alone",
                "--sync deep_squeeze --compressor qsgd:8 --consensus-stepsize 1 --max-steps 600",
                once=True,
            ),
        ),
        measure=partial(curve, agree),
        says=partial(in_rounds, picture="consensus.png", measured="squared distance to the mean, of that at first"),
    ),
    "regression": Study(
        title="25 replicas on a ring, logistic regressions of unlike data",
        options="--epochs 1 --warmup-steps 0 --momentum 0",
        runs=(
            Run("noisy, falling rate: exact gossip", f"--sync d_psgd {NOISY}", once=True),
            Run("noisy, falling rate: CHOCO, sign", f"{ON_RING} sign {FAR} {NOISY}", once=True),
            Run("all data, constant rate: exact gossip", f"--sync d_psgd {EXACT}", once=True),
            Run("all data, constant rate: CHOCO, sign", f"{ON_RING} sign {FAR} {EXACT}", once=True),
            Run("all data, constant rate: D2", f"--sync d2 {EXACT}", once=True),
            Run("all data, constant rate: BEER, qsgd:8", f"--sync beer --compressor qsgd-biased:8 {BEERS}", once=True),
        ),
        measure=partial(curve, regress),
        says=partial(in_rounds, picture="regression.png", measured="f(mean of the replicas) - f*"),
    ),
    "rates": Study(
        title="Which learning rate suits whom: ResNet-20, 8 replicas, 54 updates",
        options=f"{RESNET} {FEWER}",
        runs=tuple(
            Run(f"{name}, {rate:g}", f"{options} --learning-rate {rate:g}", once=True)
            for name, (options, rates) in WAYS.items()
            for rate in sorted(rates)
        ),
        measure=train,
        says=in_pairs,
    ),
    "synchronisers": Study(
        title="ResNet-20, 8 replicas, 120 updates: six synchronisers",
        options=f"{RESNET} {CLOTHES}",
        runs=tuple(way(name) for name in list(WAYS)[:6]),
        measure=train,
        says=in_pairs,
    ),
    "choco": Study(
        title="The same with the batches of CHOCO-SGD's paper, 128 a replica: two epochs of all pictures, 118 updates",
        options=f"{RESNET} --dataset fashion-mnist --batch-size 128 --epochs 2 --nesterov --learning-rate 0.1",
        runs=(Run("all-reduce"), Run("CHOCO, sign, ring", f"{ON_RING} sign --consensus-stepsize 0.8")),
        measure=train,
        says=in_pairs,
    ),
    "epoch": Study(
        title="Batches of 16 for all 60,000 pictures, 469 updates",
        options=f"{RESNET} --dataset fashion-mnist",
        runs=(way("all-reduce"), way("CHOCO, sign, ring")),
        measure=train,
        says=in_pairs,
    ),
    "gossip": Study(
        title="ResNet-20, 8 replicas on a ring, 54 updates: who trains with coarse messages",
        options=f"{RESNET} {FEWER}",
        runs=(
            plain("all-reduce"),
            plain("CHOCO, sign", f"{ON_RING} sign"),
            *(
                plain(f"{name}, {what}", f"--sync {sync} --compressor {compressor}")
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
        says=in_pairs,
    ),
    "unlike": Study(
        title="The same with group norm, where each replica has few classes (Dirichlet 0.1)",
        options=RESNET,
        runs=(
            way("CHOCO, sign, unlike data", label="CHOCO, sign", more=CLOTHES),
            way("MoTEF, sign, unlike data", label="MoTEF, sign, as many updates", more=CLOTHES),
            way("MoTEF, sign, unlike data", label="MoTEF, sign, as many bytes", more=HALF),
        ),
        measure=train,
        says=in_pairs,
    ),
    "bytes": Study(
        title="What the first of 8 replicas of a ResNet-20 sends",
        options=f"{RESNET} {CLOTHES}",
        runs=(
            Run("all-reduce", once=True),
            Run("gossip, fp32", "--sync d_psgd", once=True),
            Run("CHOCO, sign", f"{ON_RING} sign", once=True),
        ),
        measure=traffic,
        says=in_bytes,
    ),
    "servers": Study(
        title="Two pipelines of two stages, and servers",
        options=SERVED,
        runs=(
            Run("all-reduce"),
            Run("hetpipe, D = 1", "--pipeline hetpipe --staleness 1"),
            Run("dist_async", "--kvstore dist_async --momentum 0.5 --learning-rate 0.025"),  # twice as many updates
            Run("dist_sync, 2bit, T = 0.5", f"--kvstore dist_sync --gc-type 2bit {LATE}"),
            Run("dist_sync, 2bit, T = 4", f"--kvstore dist_sync --gc-type 2bit --gc-threshold 4 {LATE}"),
        ),
        measure=train,
        says=in_pairs,
    ),
}


def name_of(study: Study, run: Run, seed: int) -> str:
    """Of the file that a run leaves behind: another one if anything in its command is another."""
    return hashlib.sha256(command_of(study, run, seed).encode()).hexdigest()[:16] + ".json"


def command_of(study: Study, run: Run, seed: int) -> str:
    return " ".join(f"{study.options} {run.options} --seed {seed}".split())


def work(studies: Sequence[Study], out: Path, seeds: int) -> bool:
    """Makes the runs that are missing, one seed of all after the other; whether all ended as they should."""
    missing = [
        (study, run, seed)
        for seed in range(seeds)
        for study in studies
        for run in study.runs
        if not (run.once and seed) and not (out / name_of(study, run, seed)).exists()
    ]
    good = True
    for number, (study, run, seed) in enumerate(missing, 1):
        path, command = out / name_of(study, run, seed), command_of(study, run, seed)
        if path.exists():  # another study has the same one
            continue
        try:
            found = study.measure(command)
        except UserError as error:
            print(f"{number}/{len(missing)} {run.label}, seed {seed}: {error}", file=sys.stderr, flush=True)
            good = False
            continue
        half = path.with_suffix(".half")
        half.write_text(json.dumps({"command": command, **found}))
        half.rename(path)
        shown = {name: value for name, value in found.items() if name != "curve"}
        print(f"{number}/{len(missing)} {run.label}, seed {seed}: {shown}", file=sys.stderr, flush=True)
    return good


def report(study: Study, out: Path, seeds: int) -> str:
    """The study's table, from the files that are there."""
    results: dict[str, dict[int, Result]] = {run.label: {} for run in study.runs}
    for run in study.runs:
        for seed in range(seeds):
            path = out / name_of(study, run, seed)
            if path.exists():
                results[run.label][seed] = json.loads(path.read_text())
    return f"\n{study.title}\n\n{study.says(study, results)}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="*", metavar="STUDY", help=f"of {', '.join(STUDIES)} (default: all)")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "learning", help="folder of the finished runs")
    parser.add_argument("--seeds", type=int, default=3, choices=range(1, 9))
    parser.add_argument(
        "--run", action="append", default=[], metavar="'LABEL: OPTIONS'", help="instead of all but the first"
    )
    parser.add_argument("--report", action="store_true", help="run nothing")
    options = parser.parse_args()
    unknown = [name for name in options.studies if name not in STUDIES]
    if unknown:
        parser.error(f"{unknown[0]}: choose from {', '.join(STUDIES)}")
    studies = [STUDIES[name] for name in options.studies or STUDIES]
    if options.run:
        given = tuple(Run(label, words) for label, _, words in (run.partition(":") for run in options.run))
        studies = [replace(study, runs=(study.runs[0], *given)) for study in studies]
    options.out.mkdir(parents=True, exist_ok=True)
    good = options.report or work(studies, options.out, options.seeds)
    for study in studies:
        print(report(study, options.out, options.seeds))
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
