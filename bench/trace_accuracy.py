"""Overhead of --trace, and accuracy of the what-if predictions of `heturun trace`.

    python bench/trace_accuracy.py                           all cases
    python bench/trace_accuracy.py --rounds 5 --factors 2

Jobs run under heturun with emulated devices (--emulate) and --trace. One part is slowed down by a factor (--hetero).
The trace predicts the step time without that slowdown, and a second job measures it:

    a pipeline    pipeline 1 of two under all-reduce is slow; fixed: as fast as the other
    a stage       stage 1 of a single pipeline is slow; fixed: both stages take the mean of their times
    one of four   pipeline 1 of four under blocking --preduce is slow; fixed: as fast as the others

    step          milliseconds per update of the slow job, predicted for the fixed one, and measured there; medians
                  over the updates, so that brief load matters little. With --preduce, whose replicas are not in
                  lockstep, the mean over all replicas
    error         of the prediction; the median and 90th percentile over all runs are printed last. The method's
                  paper reports 1.3 % and 5.5 % on real clusters (Lin et al., OSDI 2025)
    recording     microseconds per action, and their total as a fraction of an update
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from time import perf_counter

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from pipeline.analysis.trace_replay import resimulator  # noqa: E402
from pipeline.analysis.trace_report import RecordedRun, read_run  # noqa: E402
from pipeline.analysis.wait_analysis import recorded_spans  # noqa: E402
from pipeline.analysis.what_if import Scenario, balanced_factors, factors_to_match_peers, gains, replay, speed  # noqa: E402
from pipeline.core.actions import Action, Op  # noqa: E402
from pipeline.core.trace import Recorder, Span, kind  # noqa: E402

FORWARD_MS = 20.0
BACKWARD_MS = 40.0
PLACES = ("a pipeline", "a stage", "one of four")
BLOCKING = ("--preduce", "--no-overlap-sync")
LIMIT_S = 120
WARMUP = 5  # updates that do not count


def run(folder: Path, layout: str, *more: str, slow: str = "0", scale: float = 1.0, steps: int) -> RecordedRun:
    """Run one job and return its trace."""
    stages, pipelines = map(int, layout.split("x"))
    schedule = ("1f1b", "--microbatches", "4") if stages > 1 else ("dp",)
    command = [
        sys.executable, "-m", "heturun", "-w", str(stages * pipelines), "--launcher", "local",
        sys.executable, str(ROOT / "train_resnet.py"), "--emulate", f"{FORWARD_MS * scale},{BACKWARD_MS * scale},0.1",
        "--placement", layout, "--pipeline", *schedule, "--batch-size", "8", "--epochs", "1", "--max-steps", str(steps),
        "--hetero", slow, "--trace", str(folder / "trace"), "--runs", str(folder / "runs"),
        "--out", str(folder / "out"), *more,
    ]  # fmt: skip
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, cwd=folder)
    if done.returncode:
        sys.exit(done.stdout[-2000:] + done.stderr[-2000:])
    return read_run(folder / "trace")


def step_s(spans: Sequence[Span]) -> float:
    """Return the median seconds between updates of the slowest worker."""
    ends: dict[tuple[int, int], list[float]] = {}
    for span in spans:
        if kind(span.action) == "U":
            ends.setdefault(span[:2], []).append(span.end)
    return max(statistics.median(b - a for a, b in pairwise(each[WARMUP:])) for each in ends.values())


def compare_step_times(where: str, factor: float, steps: int) -> tuple[float, float, float]:
    """Return milliseconds per update: with the slowdown, predicted without it, and measured without it."""
    with tempfile.TemporaryDirectory() as one, tempfile.TemporaryDirectory() as other:
        if where == "one of four":
            recorded = run(Path(one), "1x4", *BLOCKING, slow=f"slow:pipeline=1,factor={factor}", steps=steps)
            gain = gains(recorded.history, recorded.hosts, resimulator(recorded))["pipeline 1 as fast as the others"]
            mixed = run(Path(other), "1x4", *BLOCKING, steps=steps).history
            slow_ms, fixed_ms = (4e3 / speed(recorded_spans(history)) for history in (recorded.history, mixed))
            return slow_ms, slow_ms / (1 + gain), fixed_ms
        if where == "a pipeline":
            slow = run(Path(one), "1x2", slow=f"slow:pipeline=1,factor={factor}", steps=steps).history
            scenario = Scenario(
                factors=factors_to_match_peers(slow, [worker_id for worker_id in slow if worker_id[0] == 1])
            )
            fixed = run(Path(other), "1x2", steps=steps).history
        else:
            slow = run(Path(one), "2x1", slow=f"slow:stage=1,factor={factor}", steps=steps).history
            scenario = Scenario(factors=balanced_factors(slow))
            fixed = run(Path(other), "2x1", scale=(1 + factor) / 2, steps=steps).history
        return (
            1e3 * step_s(recorded_spans(slow)),
            1e3 * step_s(replay(slow, scenario)),
            1e3 * step_s(recorded_spans(fixed)),
        )


def recording_us(actions: int = 50, steps: int = 4000) -> float:
    """Return the microseconds needed to record one action with a full ring buffer."""
    recorder = Recorder(pipeline=0, stage=0, steps=4, actions=100_000)
    action = Action(Op.FORWARD, 0)
    times = []
    for _ in range(steps):
        start = perf_counter()
        for _ in range(actions):
            recorder.record(action, start, start)
        recorder.end_step()
        times.append(perf_counter() - start)
    return 1e6 * statistics.fmean(times) / actions


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="runs per case (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=30, help="updates per job (default: %(default)s)")
    parser.add_argument("--factors", type=float, nargs="+", default=[1.2, 1.5, 2.0], help="default: 1.2 1.5 2")
    parser.add_argument("--places", choices=PLACES, nargs="+", default=PLACES, help="default: all")
    options = parser.parse_args()
    cost_us, actions = recording_us(), 4 * 6 + 3  # of an update with 4 micro-batches
    share = cost_us * actions / (4e3 * (FORWARD_MS + BACKWARD_MS))
    print(f"recording: {cost_us:.2f} us per action, {share:.4%} of an update with {actions} actions\n")
    print("| slow part | factor | step, slow | predicted | fixed | error |\n|---|---|---|---|---|---|", flush=True)
    errors = []
    for _ in range(options.rounds):
        for where in options.places:
            for factor in options.factors:
                slow, predicted, measured = compare_step_times(where, factor, options.steps)
                errors.append(abs(predicted / measured - 1))
                print(
                    f"| {where} | {factor:g} | {slow:.1f} | {predicted:.1f} | {measured:.1f} | {errors[-1]:.1%} |",
                    flush=True,
                )
    worst = sorted(errors)[min(len(errors) - 1, int(0.9 * len(errors)))]
    print(f"\nerror: median {statistics.median(errors):.1%}, 90th percentile {worst:.1%}, of {len(errors)}")


if __name__ == "__main__":
    main()
