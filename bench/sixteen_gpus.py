"""The main job on 16 emulated GPUs of two hosts: its share of the limit, and the error of `heturun simulate`.

    python bench/sixteen_gpus.py                          about ten minutes; needs root and Linux
    python bench/sixteen_gpus.py --only readme --gbit 10
    python bench/sixteen_gpus.py --simulate-only          seconds, anywhere

The 16 workers are processes in two network namespaces, whose link `tc` limits. They run config/w0_w1.yml's layout with
the real schedule, transports, coordinator, averaging and encryption. Only the computation is a sleep
(`--emulate FILE`), with the times of bench/gpu_profiles.py, or for ResNet-50 those of bench/resnet50.json.

So that two cores are not the bottleneck, --stretch slows the blocks, all links and the path through the host down by
one factor. --shrink divides the weights, the activations and those speeds by another; `--shrink 1 --stretch 100` sends
every byte. Results are scaled back. The simulation is of the job at its real size and speed.

    samples/s     while the pipelines are full, without the first third of that time
    limit         the speed of 16 GPUs that never communicate
    round         updates from one average to the next, on the stage with the rarest ones
    error         simulated / measured samples per second - 1; the status is 1 if one exceeds 10 %
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.forked_jobs import Cluster, open_cluster  # noqa: E402
from bench.gpu_profiles import BATCH, GOODPUT, MODELS, limit_of, measured_resnet50, on_two_hosts, read_timings  # noqa: E402
from pipeline.analysis.simulate import on_pipelines, predict, settings_of  # noqa: E402
from pipeline.core.trace import kind  # noqa: E402
from pipeline.models.profile_file import Profile, save_profile  # noqa: E402
from pipeline.placement import load_placement  # noqa: E402
from pipeline.report.summary import RankReport  # noqa: E402
from tests.helpers.netns import why_not  # noqa: E402

MAX_ERROR = 0.1
SIMULATED_BATCHES = 400  # so that filling and draining the pipelines is negligible
WARM_UP = 1 / 3  # of the updates; partial reduce takes about ten to learn how long to wait
WORKER = ROOT / "bench" / "sixteen_gpus_worker.py"
PIPEDREAM = "--pipeline pipedream --preduce"
PLAIN = f"{PIPEDREAM} --no-predict-weights"
RING = "--pipeline dp --global-batch 2048 --no-shared-memory"  # as NCCL; CPU workers would first sum within each host
README = f"{PIPEDREAM} --global-batch 2048 --overlap-sync --extra-in-flight 2 --predict-weights"  # as the presets
STALLS = f"{PIPEDREAM} --accumulate 12 --overlap-sync --in-flight 13 --predict-weights"


class Case(NamedTuple):
    """A job; `steps` are the updates per pipeline of its measured run, and `stall_s` is for --hetero."""

    name: str
    model: str
    layout: str
    flags: str
    steps: int
    stall_s: float = 0.0

    @property
    def accumulate(self) -> int:
        settings = settings_of(ROOT / "train_resnet.py", f"--batch-size {BATCH} {self.flags}".split())
        return on_pipelines(settings, load_placement(self.layout, directory=ROOT).num_pipelines).accumulate


CASES = (
    Case("readme", "resnet50", "pipe_4_4", README, 5),
    Case("readme, slow GPU", "resnet50", "pipe_4_4", f"{README} --hetero slow:pipeline=3,stage=1,factor=3", 8),
    Case("stalls", "resnet50", "pipe_4_4", STALLS, 6, stall_s=0.1),
    Case("plain", "resnet50", "pipe_4_4", PLAIN, 42),
    Case("all-reduce", "resnet50", "pipe_16_1", RING, 3),
    Case("all-reduce, slow GPU", "resnet50", "pipe_16_1", f"{RING} --hetero slow:pipeline=3,factor=3", 3),
    Case("bert", "bert-base", "pipe_4_4", README, 4),
)


class Speed(NamedTuple):
    """A job's throughput, and the most updates that a worker makes per average; 0 if it averages no weights."""

    samples_per_s: float
    updates_per_round: float


def arguments(case: Case, profile: Path, steps: int, stretch: float = 1.0) -> list[str]:
    common = f"--batch-size {BATCH} --epochs 1 --max-steps {steps} {case.flags}"
    if case.stall_s:
        common += f" --hetero {stretch * case.stall_s:g}"
    return ["--emulate", str(profile), "--placement", f"{ROOT / 'device_list.py'}:{case.layout}", *common.split()]


def simulated(case: Case, profile: Profile, directory: Path) -> Speed:
    path = directory / "full.json"
    save_profile(path, profile)
    settings = settings_of(ROOT / "train_resnet.py", arguments(case, path, SIMULATED_BATCHES // case.accumulate))
    prediction = predict(settings, load_placement(case.layout, directory=ROOT), profile=None)
    return Speed(prediction.samples_per_s, max(worker.updates_per_round or 0.0 for worker in prediction.workers))


def measured(
    cluster: Cluster, case: Case, profile: Profile, directory: Path, *, gbit: float, stretch: float, shrink: float
) -> Speed:
    """Run a case, and return its speed as it would be without `stretch`."""
    path = directory / "stretched.json"
    save_profile(path, on_two_hosts(profile, gbit=GOODPUT * gbit, stretch=stretch, shrink=shrink))
    cluster.limit(f"{round(gbit * 1e6 / stretch / shrink)}kbit")
    scale = ["--env", f"BENCH_STRETCH={stretch}", "--env", f"BENCH_SHRINK={shrink}"]
    command = [*scale, sys.executable, str(WORKER), *arguments(case, path, case.steps, stretch)]
    reports = cluster.train(command, directory, timeout_s=2 * stretch * case.steps * case.accumulate)
    batches_per_s = sum(steady_batches_per_s(report, case.accumulate) for report in reports if report.stage == 0)
    return Speed(stretch * batches_per_s * BATCH, max(map(batches_per_round, reports)) / case.accumulate)


def steady_batches_per_s(report: RankReport, accumulate: int) -> float:
    """Return a first stage's rate over the length of whole updates, between the warm-up and the drain."""
    last_forward = max(span.start for span in report.spans if kind(span.action) == "F")
    ends = [span.end for span in report.spans if kind(span.action) == "B"]
    full = ends[: 1 + sum(end <= last_forward for end in ends)]
    batches = len(full) - 1 - int(WARM_UP * len(full))
    if batches > accumulate:
        batches -= batches % accumulate
    return batches / (full[-1] - full[-1 - batches])


def batches_per_round(report: RankReport) -> float:
    groups = {name: count for name, count in (report.mixing or {}).items() if name.startswith("groups_of_")}
    rounds = sum(groups.values()) - groups.get("groups_of_1", 0)
    return report.samples / BATCH / rounds if rounds else 0.0


def cells(speed: Speed, profile: Profile) -> str:
    limit = limit_of(profile)
    round_text = f"{speed.updates_per_round:.1f}" if speed.updates_per_round else ""
    return f"{speed.samples_per_s:.0f} | {speed.samples_per_s / limit:.1%} | {round_text}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=[case.name for case in CASES], help="job to run; repeatable")
    parser.add_argument("--gbit", type=float, action="append", help="inter-host Gbit/s; repeatable (default: 10, 100)")
    parser.add_argument("--timings", type=Path, help="alternative ResNet-50 profile")
    parser.add_argument("--stretch", type=float, default=8.0)
    parser.add_argument("--shrink", type=float, default=128.0)
    parser.add_argument("--steps", type=int, help="updates per pipeline of every measured run (default: 3 to 42)")
    parser.add_argument("--simulate-only", action="store_true")
    parser.add_argument("--out", type=Path, help="directory for each run's trace and log (default: temporary)")
    options = parser.parse_args()
    if not options.simulate_only and (reason := why_not()):
        sys.exit(f"{reason}; use --simulate-only to run without emulated hosts")
    profiles = {name: make() for name, make in MODELS.items()}
    profiles["resnet50"] = read_timings(options.timings) if options.timings else measured_resnet50()
    cases = [case for case in CASES if not options.only or case.name in options.only]
    cases = [case._replace(steps=options.steps or case.steps) for case in cases]

    errors = []
    with ExitStack() as stack:
        out = options.out or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = None
        if not options.simulate_only:
            cluster = stack.enter_context(open_cluster())
        print("| job | Gbit/s | simulated samples/s | of the limit | round | measured | of the limit | round | error |")
        print("|---" + "|---:" * 8 + "|")
        for case in cases:
            profile = profiles[case.model]
            for gbit in options.gbit or (10, 100):
                directory = out.resolve() / f"{case.name.replace(', ', '-').replace(' ', '-')}-{gbit:g}"
                directory.mkdir(parents=True, exist_ok=True)
                prediction = simulated(case, on_two_hosts(profile, gbit=GOODPUT * gbit), directory)
                row = f"| {case.name} | {gbit:g} | {cells(prediction, profile)} |"
                if cluster is not None:
                    scale = {"stretch": options.stretch, "shrink": options.shrink}
                    speed = measured(cluster, case, profile, directory, gbit=gbit, **scale)
                    errors.append(prediction.samples_per_s / speed.samples_per_s - 1)
                    row += f" {cells(speed, profile)} | {errors[-1]:+.1%} |"
                print(row, flush=True)
    if any(abs(error) > MAX_ERROR for error in errors):
        sys.exit(f"heturun simulate is off by more than {MAX_ERROR:.0%}")


if __name__ == "__main__":
    main()
