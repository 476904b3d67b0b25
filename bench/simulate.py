"""Accuracy of `heturun simulate`: predicted against measured throughput.

    python bench/simulate.py                      all settings, on emulated devices
    python bench/simulate.py --only 4x4 --steps 20
    python bench/simulate.py --real --rounds 3    real models, predicted from `heturun profile`
    python bench/simulate.py --unequal            pipelines of 1 and 3 stages, alone and together
    python bench/simulate.py --output table.md

Workers are local processes, or threads if there are more than 8, with the real coordinator, transport and averaging;
only computation is replaced by waiting (--emulate). A forward pass takes 200 ms and a backward pass 400 ms, so sharing
a few cores matters little. Throughput is measured from the first forward pass to the last average. Settings with
--bandwidth run on two emulated hosts with rate-limited links (network namespaces, each with its own sshd). They need
root on Linux and are skipped otherwise.

With --real, a ResNet-18 and a 4-layer BERT train with two workers on two cores. Each round profiles every model and
micro-batch size again; the prediction and the run use the same profile, and thus the same partition. Throughput comes
from the median time between updates, so brief load from other processes matters little. If the speed of the cores
drifts for longer, use several --rounds.

    error     predicted / measured samples per second - 1; medians over the rounds, with their ranges
"""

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
from pipeline.analysis.trace_report import read_run  # noqa: E402
from pipeline.analysis.wait_analysis import recorded_spans  # noqa: E402
from pipeline.placement import Placement, load_placement  # noqa: E402
from pipeline.train.plan import microbatch_size  # noqa: E402
from tests.helpers.netns import NAMES, two_hosts, why_not  # noqa: E402

HETURUN = [sys.executable, "-m", "heturun"]
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
BATCH = 8
EMULATE = "200,400"
LIMIT_S = 200  # for one run
STEADY = 400  # updates to simulate for a steady-state prediction, so that filling the pipeline is negligible
TRACE = "trace"  # subdirectory of the run
MAX_PROCESSES = 8  # each of which loads torch
BANDWIDTH = "100Mbit"
CLUSTER = "nodes: [{host: w0, workers: 2, chief: true}, {host: w1, workers: 2}]"
PIPEDREAM = "--pipeline pipedream --no-predict-weights"
SETTINGS: tuple[str, ...] = (  # layout, schedule, synchroniser and machines
    "--placement 4x2 --pipeline 1f1b",
    "--placement 4x2 --pipeline gpipe --preduce --no-overlap-sync",
    f"--placement 4x2 {PIPEDREAM} --preduce --no-overlap-sync --hetero slow:pipeline=1,factor=2",
    f"--placement 4x2 {PIPEDREAM} --adpsgd --hetero random:probability=0.1,seconds=0.5",
    f"--placement 4x2 {PIPEDREAM} --hetero slow:stage=2,factor=1.5",
    "--placement 4x2 --pipeline interleaved --local-sgd",
    f"--placement 4x4 {PIPEDREAM}",
    "--placement 4x4 --pipeline 1f1b --hetero slow:pipeline=3,factor=2",
    f"--placement 4x4 {PIPEDREAM} --preduce --hetero slow:pipeline=3,factor=3",
    f"--placement 4x4 {PIPEDREAM} --local-sgd --hetero random:probability=0.1,seconds=0.5",
    "--placement 4x4 --pipeline hetpipe --hetero slow:pipeline=0,factor=1.5",
    "--placement 1x8 --pipeline dp",
    "--placement 1x8 --pipeline dp --preduce --hetero slow:pipeline=7,factor=5",
    # at factor 2 all would request the last batches at once, and their order decides 8 % of the time
    "--placement 1x8 --pipeline dp --adpsgd --hetero slow:pipeline=7,factor=2.5",
    "--placement 1x8 --pipeline dp --preduce --no-overlap-sync --hetero random:probability=0.1,seconds=0.5",
    "--placement 1x8 --pipeline dp --sync d_psgd",
    f"--placement host_each_2x2 --pipeline 1f1b --emulate {EMULATE},10 --bandwidth {BANDWIDTH}",
    f"--placement host_each_2x2 {PIPEDREAM} --preduce --no-overlap-sync --emulate {EMULATE},10 --bandwidth {BANDWIDTH}",
)
BLOCKS = "--emulate 20,40,0.1 --emulate-blocks 6 --pipeline 1f1b"  # every micro-batch has 2 samples
ALONE = ("--placement 1x1 --batch-size 8 --microbatches 4", "--placement 3x1 --batch-size 20 --microbatches 10")
TOGETHER = (
    "--placement 1+3 --batch-size 14 --microbatches 4,10",
    "--placement 1+3 --batch-size 14 --microbatches 4,10 --local-sgd",
    "--placement 1+3 --batch-size 20 --microbatches 10 --preduce",
)
BERT_OF_4 = '{"num_hidden_layers": 4, "hidden_size": 256, "num_attention_heads": 4, "intermediate_size": 1024}'
RESNET = "train_resnet.py --model resnet18 --dataset digits --batch-size 32 --validate-every 0"
BERT = f"train_bert.py --bert-config '{BERT_OF_4}' --dataset synthetic --batch-size 16 --validate-every 0"
REAL: tuple[str, ...] = tuple(
    f"{script} {layout}"
    for script in (RESNET, BERT)
    for layout in (
        "--placement 2x1 --pipeline 1f1b",
        "--placement 2x1 --pipeline gpipe",
        "--placement 2x1 --pipeline gpipe --recompute",
        f"--placement 2x1 {PIPEDREAM}",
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


def argv_of(setting: str, steps: int) -> list[str]:
    """Return the training script and its options."""
    length = ["--max-steps", str(steps), "--trace-steps", "1"]
    if setting in REAL:
        return [*shlex.split(setting), *length, "--trace", TRACE]
    common = f"--emulate {EMULATE} --epochs 1 --batch-size {BATCH} --momentum 0 --weight-decay 0 --lr-schedule constant"
    return ["train_resnet.py", *common.split(), *length, *setting.split()]


def placement_of(argv: Sequence[str]) -> Placement:
    return load_placement(argv[argv.index("--placement") + 1], directory=ROOT)


def profile_to(path: Path, argv: Sequence[str]) -> None:
    """Run `heturun profile` and write its result to `path`."""
    command = [*HETURUN, "profile", "-w", str(len(placement_of(argv).workers())), "--out", str(path), "--"]
    run_job([*command, *training_command(argv)], path.parent)


def predicted(argv: Sequence[str], profile: Path | None = None) -> float:
    """Return the simulator's samples per second."""
    return predict(settings_of(ROOT / argv[0], argv[1:]), placement_of(argv), profile=profile).samples_per_s


def training_command(argv: Sequence[str]) -> list[str]:
    return [sys.executable, str(ROOT / argv[0]), *argv[1:]]


@contextmanager
def command_of(argv: Sequence[str], folder: Path) -> Iterator[list[str]]:
    """Yield the command that runs the training script, locally or on two emulated hosts."""
    if "--bandwidth" not in argv:
        workers = len(placement_of(argv).workers())
        launcher = "threads" if workers > MAX_PROCESSES else "local"
        yield [*HETURUN, "-w", str(workers), "--launcher", launcher, *training_command(argv)]
        return
    cluster = folder / "cluster.yml"
    cluster.write_text(CLUSTER)
    with two_hosts() as net:
        for host in NAMES:
            net.limit(host, BANDWIDTH.lower())
        yield net.command(NAMES[0], [*HETURUN, "-c", str(cluster), "-i", str(net.key), *training_command(argv)])


def run_job(command: Sequence[str], folder: Path, *, limit_s: float = LIMIT_S) -> None:
    """Run a job to completion in `folder`, with its output in `folder`/log.

    Raises:
        SystemExit: the job failed or timed out.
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


def measured(argv: Sequence[str]) -> float:
    """Samples per second of a real run.

    Raises:
        SystemExit: it failed.
    """
    with tempfile.TemporaryDirectory() as name, command_of(argv, folder := Path(name)) as command:
        run_job(command, folder)
        ranks = json.loads((folder / "out" / "summary.json").read_text(encoding="utf-8"))["ranks"]
    stretches = [stretch for rank in ranks for stretch in rank["stretches"]]
    seconds = max(end for _, end in stretches) - min(begin for begin, _ in stretches)
    return sum(rank["samples"] for rank in ranks if rank["stage"] == 0) / seconds


def steady_state_speed(argv: Sequence[str]) -> float:
    """Return the samples per second of a real run, from its median update time."""
    with tempfile.TemporaryDirectory() as name, command_of(argv, folder := Path(name)) as command:
        run_job(command, folder)
        spans = recorded_spans(read_run(folder / TRACE).history)
    return int(argv[argv.index("--batch-size") + 1]) * placement_of(argv).num_pipelines / step_s(spans)


def markdown(pairs: Sequence[Pair]) -> str:
    """Format a Markdown table with one row per setting, followed by error statistics."""
    rounds = defaultdict(list)
    for setting, *both in pairs:
        rounds[setting].append(both)
    rows = ["| setting | predicted | measured | error |", "|---|---:|---:|---:|"]
    medians = []
    for setting, each in rounds.items():
        speeds = list(zip(*each, strict=True))
        medians.append(Pair(setting, *map(statistics.median, speeds)))
        rows.append(f"| `{setting}` | {' | '.join(map(with_range, speeds))} | {medians[-1].error:+.1%} |")
    single = [f"single runs: {error_summary(pairs)}"] if len(pairs) > len(medians) else []
    return "\n".join([*rows, "", error_summary(medians), *single])


def with_range(speeds: Sequence[float]) -> str:
    return f"{statistics.median(speeds):.1f}" + (f" ({min(speeds):.1f} to {max(speeds):.1f})" if speeds[1:] else "")


def error_summary(pairs: Sequence[Pair]) -> str:
    errors = sorted(abs(pair.error) for pair in pairs)
    ninth = errors[max(0, -(-9 * len(errors) // 10) - 1)]
    return f"mean error {statistics.mean(errors):.1%}, nine of ten below {ninth:.1%}, worst {errors[-1]:.1%}"


def compare_emulated(turns: Sequence[str], steps: int) -> str:
    """Run these settings, which may repeat, on emulated devices and return the table."""
    pairs = []
    for setting in turns:
        if "--bandwidth" in setting and (reason := why_not()):
            print(f"skipped: {setting}: {reason}", file=sys.stderr)
            continue
        argv = argv_of(setting, steps)
        pairs.append(log_pair(Pair(setting, predicted(argv), measured(argv))))
    return markdown(pairs)


def compare_unequal(together: Sequence[str], steps: int) -> str:
    """Run two unequal pipelines alone and together; return the table, and what they keep of their summed speeds."""
    pairs = []
    for setting in (*ALONE, *together):
        argv = argv_of(f"{BLOCKS} {setting}", steps)
        pairs.append(log_pair(Pair(setting, predicted(argv), measured(argv))))
    summed = sum(pair.measured for pair in pairs[: len(ALONE)])
    shares = [f"{pair.measured / summed:.1%} of the pipelines alone: {pair.setting}" for pair in pairs[len(ALONE) :]]
    return "\n".join([markdown(pairs), *shares])


def compare_real(turns: Sequence[str], steps: int) -> str:
    """Like `compare_emulated`, with real models; consecutive settings share a profile where possible."""
    pairs = []
    served = set[str]()
    profiled = None
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder, "profile.json")
        for setting in turns:
            argv = argv_of(setting, steps)
            wanted = argv[0], microbatch_size(settings_of(ROOT / argv[0], argv[1:]))
            if wanted != profiled or setting in served:
                profile_to(profile, argv)
                profiled = wanted
                served = set()
            served.add(setting)
            speeds = (
                predicted(argv_of(setting, STEADY), profile),
                steady_state_speed([*argv, "--profile", str(profile)]),
            )
            pairs.append(log_pair(Pair(setting, *speeds)))
    return markdown(pairs)


def log_pair(pair: Pair) -> Pair:
    print(f"{pair.error:+.1%} {pair.setting}: {pair.predicted:.2f} predicted, {pair.measured:.2f}", file=sys.stderr)
    return pair


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=12, help="mean updates per pipeline")
    parser.add_argument("--rounds", type=int, default=1, help="runs per setting; medians are reported")
    parser.add_argument("--real", action="store_true", help="train real models instead of emulating devices")
    parser.add_argument("--unequal", action="store_true", help="compare a 1+3 layout with its pipelines alone")
    parser.add_argument("--only", default="", help="run only settings that contain this text")
    parser.add_argument("--first", type=int, default=0, help="index of the first setting to run")
    parser.add_argument("--count", type=int, default=len(SETTINGS), help="number of settings to run")
    parser.add_argument("--output", type=Path, help="also write the table to this file")
    options = parser.parse_args()
    settings, compare = (REAL, compare_real) if options.real else (SETTINGS, compare_emulated)
    settings, compare = (TOGETHER, compare_unequal) if options.unequal else (settings, compare)
    offered = [each for each in settings if options.only in each]
    turns = offered[options.first :][: options.count] * options.rounds  # interleaved, to spread other load
    table = compare(turns, options.steps)
    print(table)
    if options.output:
        options.output.write_text(table + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
