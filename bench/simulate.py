"""How well `heturun simulate` predicts: real runs of emulated devices beside what was said of them before.

    python bench/simulate.py                      all settings, one after the other
    python bench/simulate.py --only 4x4 --steps 20
    python bench/simulate.py --real --rounds 3    trainings that compute, by what heturun profile measures before them
    python bench/simulate.py --output table.md

Workers are processes on this machine, or threads of one where there are more than 8, with the real coordinator,
transport and averages; only their arithmetic is waiting (--emulate). A forward takes 200 ms and a backward 400, so that
it changes little that they share a few cores. Speeds are those from the first forward to the last average of a run.
Settings with --bandwidth run as processes of two hosts (network namespaces, each with its own sshd; root and Linux)
whose cables carry so much; where there can be none, they are left out.

With --real a ResNet-18 and a BERT of four layers compute, with two workers on two cores. In every round heturun profile
measures each model and micro-batch anew; prediction and run both go by that file, so that they cut alike. The speed of
a run follows from the median time between two updates, so that a moment in which the machine has other work counts
little. Where the speed of its cores moves for longer than that, take several --rounds.

    error     of the predicted samples per second, of those measured; medians of the rounds, with their ranges
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.trace_accuracy import step_s  # noqa: E402
from heturun.agent.main import die_with_parent  # noqa: E402
from pipeline.analysis.simulate import predict, settings_of  # noqa: E402
from pipeline.placement import Placement, load_placement  # noqa: E402
from pipeline.timelines.report import read_run  # noqa: E402
from pipeline.timelines.wait_analysis import recorded_spans  # noqa: E402
from pipeline.train.plan import microbatch_size  # noqa: E402
from tests.helpers.netns import NAMES, two_hosts, why_not  # noqa: E402

HETURUN = [sys.executable, "-m", "heturun"]
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
BATCH = 8
EMULATE = "200,400"
LIMIT_S = 200  # for one run
STEADY = 400  # updates of a prediction that stands beside single ones: the filling of the pipe is no part of those
TRACE = "trace"  # a folder of the run's
MOST_PROCESSES = 8  # each of which loads torch
CABLE = "100Mbit"
CLUSTER = "nodes: [{host: w0, workers: 2, chief: true}, {host: w1, workers: 2}]"
SETTINGS: tuple[str, ...] = (  # layout, schedule, synchroniser and machines
    "--placement 4x2 --pipeline 1f1b",
    "--placement 4x2 --pipeline gpipe --preduce",
    "--placement 4x2 --pipeline pipedream --preduce --hetero slow:pipeline=1,factor=2",
    "--placement 4x2 --pipeline pipedream --adpsgd --hetero random:probability=0.1,seconds=0.5",
    "--placement 4x2 --pipeline pipedream --hetero slow:stage=2,factor=1.5",
    "--placement 4x2 --pipeline interleaved --local-sgd",
    "--placement 4x4 --pipeline pipedream",
    "--placement 4x4 --pipeline 1f1b --hetero slow:pipeline=3,factor=2",
    "--placement 4x4 --pipeline pipedream --preduce --hetero slow:pipeline=3,factor=3",
    "--placement 4x4 --pipeline pipedream --local-sgd --hetero random:probability=0.1,seconds=0.5",
    "--placement 4x4 --pipeline hetpipe --hetero slow:pipeline=0,factor=1.5",
    "--placement 1x8 --pipeline dp",
    "--placement 1x8 --pipeline dp --preduce --overlap-sync --hetero slow:pipeline=7,factor=5",
    # at factor 2 all would ask for the last batches at one moment, and who comes first decides on 8 % of the time
    "--placement 1x8 --pipeline dp --adpsgd --hetero slow:pipeline=7,factor=2.5",
    "--placement 1x8 --pipeline dp --preduce --hetero random:probability=0.1,seconds=0.5",
    "--placement 1x8 --pipeline dp --sync d_psgd",
    f"--placement host_each_2x2 --pipeline 1f1b --emulate {EMULATE},10 --bandwidth {CABLE}",
    f"--placement host_each_2x2 --pipeline pipedream --preduce --emulate {EMULATE},10 --bandwidth {CABLE}",
)
BERT_OF_4 = '{"num_hidden_layers": 4, "hidden_size": 256, "num_attention_heads": 4, "intermediate_size": 1024}'
RESNET = "train_resnet.py --model resnet18 --dataset digits --batch-size 32 --validate-every 0"
BERT = f"train_bert.py --bert-config '{BERT_OF_4}' --dataset synthetic --batch-size 16 --validate-every 0"
REAL: tuple[str, ...] = tuple(
    f"{training} {way}"
    for training in (RESNET, BERT)
    for way in (
        "--placement 2x1 --pipeline 1f1b",
        "--placement 2x1 --pipeline gpipe",
        "--placement 2x1 --pipeline gpipe --recompute",
        "--placement 2x1 --pipeline pipedream",
        "--placement 1x2 --pipeline dp",
    )
)


class Pair(NamedTuple):
    """Samples per second of one setting, as predicted and as measured."""

    setting: str
    predicted: float
    measured: float

    @property
    def error(self) -> float:
        return self.predicted / self.measured - 1


def words_of(setting: str, steps: int) -> list[str]:
    """The training script and its options."""
    length = ["--max-steps", str(steps), "--trace-steps", "1"]
    if setting in REAL:
        return [*shlex.split(setting), *length, "--trace", TRACE]
    common = f"--emulate {EMULATE} --epochs 1 --batch-size {BATCH} --momentum 0 --weight-decay 0 --lr-schedule constant"
    return ["train_resnet.py", *common.split(), *length, *setting.split()]


def placement_of(words: Sequence[str]) -> Placement:
    return load_placement(words[words.index("--placement") + 1], directory=ROOT)


def profile_to(path: Path, words: Sequence[str]) -> None:
    """Writes what heturun profile measures now."""
    command = [*HETURUN, "profile", "-w", str(len(placement_of(words).workers())), "--out", str(path), "--"]
    carry_out([*command, *training(words)], path.parent)


def predicted(words: Sequence[str], profile: Path | None = None) -> float:
    """Samples per second, as simulate says."""
    return predict(settings_of(ROOT / words[0], words[1:]), placement_of(words), profile=profile).samples_per_s


def training(words: Sequence[str]) -> list[str]:
    return [sys.executable, str(ROOT / words[0]), *words[1:]]


@contextmanager
def command_of(words: Sequence[str], folder: Path) -> Iterator[list[str]]:
    """What runs the training script with these options: here, or on two hosts made for it."""
    if "--bandwidth" not in words:
        workers = len(placement_of(words).workers())
        launcher = "threads" if workers > MOST_PROCESSES else "local"
        yield [*HETURUN, "-w", str(workers), "--launcher", launcher, *training(words)]
        return
    cluster = folder / "cluster.yml"
    cluster.write_text(CLUSTER)
    with two_hosts() as net:
        for host in NAMES:
            net.limit(host, CABLE.lower())
        yield net.command(NAMES[0], [*HETURUN, "-c", str(cluster), "-i", str(net.key), *training(words)])


def carry_out(command: Sequence[str], folder: Path, *, limit_s: float = LIMIT_S) -> None:
    """Runs a job to its end, in a folder that gets its output, too.

    Raises:
        SystemExit: it failed, or took longer.
    """
    log = folder / "log"
    with log.open("w") as output:
        process = subprocess.Popen(
            command, cwd=folder, env=ENVIRONMENT, stdout=output, stderr=output, preexec_fn=die_with_parent
        )
        try:
            status = process.wait(timeout=limit_s)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGINT)  # so that it cleans up
            status = process.wait(timeout=limit_s) or 1
    if status:
        raise SystemExit(f"{shlex.join(command)} ended with status {status}:\n{log.read_text()[-4000:]}")


def measured(words: Sequence[str]) -> float:
    """Samples per second of a real run.

    Raises:
        SystemExit: it failed.
    """
    with tempfile.TemporaryDirectory() as name, command_of(words, folder := Path(name)) as command:
        carry_out(command, folder)
        ranks = json.loads((folder / "out" / "summary.json").read_text(encoding="utf-8"))["ranks"]
    stretches = [stretch for rank in ranks for stretch in rank["stretches"]]
    seconds = max(end for _, end in stretches) - min(begin for begin, _ in stretches)
    return sum(rank["samples"] for rank in ranks if rank["stage"] == 0) / seconds


def steady(words: Sequence[str]) -> float:
    """Samples per second of a real run by its median update."""
    with tempfile.TemporaryDirectory() as name, command_of(words, folder := Path(name)) as command:
        carry_out(command, folder)
        spans = recorded_spans(read_run(folder / TRACE).history)
    return int(words[words.index("--batch-size") + 1]) * placement_of(words).num_pipelines / step_s(spans)


def markdown(pairs: Sequence[Pair]) -> str:
    """The table of the documentation, a row for all rounds of a setting, and what the errors come to."""
    rounds = defaultdict(list)
    for setting, *both in pairs:
        rounds[setting].append(both)
    rows, usual = ["| setting | predicted | measured | error |", "|---|---:|---:|---:|"], []
    for setting, each in rounds.items():
        speeds = list(zip(*each, strict=True))
        usual.append(Pair(setting, *map(statistics.median, speeds)))
        rows.append(f"| `{setting}` | {' | '.join(map(with_range, speeds))} | {usual[-1].error:+.1%} |")
    single = [f"single runs: {summed_up(pairs)}"] if len(pairs) > len(usual) else []
    return "\n".join([*rows, "", summed_up(usual), *single])


def with_range(speeds: Sequence[float]) -> str:
    return f"{statistics.median(speeds):.1f}" + (f" ({min(speeds):.1f} to {max(speeds):.1f})" if speeds[1:] else "")


def summed_up(pairs: Sequence[Pair]) -> str:
    errors = sorted(abs(pair.error) for pair in pairs)
    ninth = errors[max(0, -(-9 * len(errors) // 10) - 1)]
    return f"mean error {statistics.mean(errors):.1%}, nine of ten below {ninth:.1%}, worst {errors[-1]:.1%}"


def emulated(turns: Sequence[str], steps: int) -> str:
    """The table of these settings, each of which may have several turns."""
    pairs = []
    for setting in turns:
        if "--bandwidth" in setting and (reason := why_not()):
            print(f"left out: {setting}: {reason}", file=sys.stderr)
            continue
        words = words_of(setting, steps)
        pairs.append(told(Pair(setting, predicted(words), measured(words))))
    return markdown(pairs)


def computing(turns: Sequence[str], steps: int) -> str:
    """The same of models that compute; settings that follow each other share a profile where one suits them."""
    pairs, served, profiled = [], set[str](), None
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder, "profile.json")
        for setting in turns:
            words = words_of(setting, steps)
            wanted = words[0], microbatch_size(settings_of(ROOT / words[0], words[1:]))
            if wanted != profiled or setting in served:
                profile_to(profile, words)
                profiled, served = wanted, set()
            served.add(setting)
            speeds = predicted(words_of(setting, STEADY), profile), steady([*words, "--profile", str(profile)])
            pairs.append(told(Pair(setting, *speeds)))
    return markdown(pairs)


def told(pair: Pair) -> Pair:
    print(f"{pair.error:+.1%} {pair.setting}: {pair.predicted:.2f} predicted, {pair.measured:.2f}", file=sys.stderr)
    return pair


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=12, help="updates of each pipeline, on average")
    parser.add_argument("--rounds", type=int, default=1, help="of each setting, whose medians count")
    parser.add_argument("--real", action="store_true", help="models that compute")
    parser.add_argument("--only", default="", help="settings that contain this text")
    parser.add_argument("--first", type=int, default=0, help="begin with this one, from 0")
    parser.add_argument("--count", type=int, default=len(SETTINGS), help="so many of them")
    parser.add_argument("--output", type=Path, help="also write the table to this file")
    options = parser.parse_args()
    offered = [each for each in (REAL if options.real else SETTINGS) if options.only in each]
    turns = offered[options.first :][: options.count] * options.rounds  # a busy minute does not fall on one alone
    table = (computing if options.real else emulated)(turns, options.steps)
    print(table)
    if options.output:
        options.output.write_text(table + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
