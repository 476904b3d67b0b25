"""The bubble of the flushed schedules on emulated devices, beside that of the schedule itself.

    python bench/bubble.py                                   4 workers, 8 micro-batches
    python bench/bubble.py --schedules zb-h1 --workers 8 --microbatches 16 --rounds 3

Jobs run under heturun with --emulate. A forward, the input gradients and the weight gradients take --forward-ms each
per worker and micro-batch, which a worker with two stages divides between them.

    step        median milliseconds from one update to the next, on the slowest worker; the median over the rounds
    bubble      the share of a step beyond the emulated work, so messages and all other overheads count as bubble
    ideal       the bubble if only the emulated work took time
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from pipeline.core.trace import kind  # noqa: E402
from pipeline.report.recording import read_recordings  # noqa: E402
from pipeline.schedules.config import ScheduleConfig  # noqa: E402
from pipeline.schedules.launch_order import NOMINAL_COST  # noqa: E402
from pipeline.schedules.orders import SCHEDULES  # noqa: E402
from pipeline.schedules.pipeline_spec import PipelineSpec  # noqa: E402
from pipeline.schedules.program import program  # noqa: E402
from pipeline.schedules.validator import simulate  # noqa: E402

FLUSHED = [name for name, schedule in SCHEDULES.items() if schedule.flushes]
LIMIT_S = 300
WARMUP = 2  # updates that do not count


def spec_of(schedule: str, options: argparse.Namespace) -> PipelineSpec:
    return replace(
        ScheduleConfig(pipeline=schedule).stage_placement(options.workers), microbatches=options.microbatches
    )


def ideal_bubble(schedule: str, spec: PipelineSpec) -> float:
    """Return the bubble of a step on a virtual clock, in the steady state, since consecutive batches may overlap."""
    feed = range((WARMUP + 2) * spec.microbatches)
    programs = {(0, worker): program(SCHEDULES[schedule], spec, worker, feed) for worker in range(spec.workers)}
    spans = simulate(programs, cost=lambda pipeline, worker, action: NOMINAL_COST.get(action.op, 0))
    *_, before, last = (span.end for span in spans if span.stage == 0 and kind(span.action) == "U")
    return 1 - 3 * spec.stages_per_worker * spec.microbatches / (last - before)


def step_ms(schedule: str, options: argparse.Namespace) -> float:
    """Run one job, and return the median milliseconds between two updates of its slowest worker."""
    forward_ms = options.forward_ms / spec_of(schedule, options).stages_per_worker
    with tempfile.TemporaryDirectory() as folder:
        command = [
            sys.executable, "-m", "heturun", "-w", str(options.workers), "--launcher", options.launcher,
            sys.executable, str(ROOT / "train_resnet.py"), "--emulate", f"{forward_ms},{2 * forward_ms},0.1",
            "--placement", f"{options.workers}x1", "--pipeline", schedule, "--epochs", "1",
            "--microbatches", str(options.microbatches), "--batch-size", str(options.microbatches),
            "--max-steps", str(WARMUP + options.steps + 1), "--trace", "trace",
        ]  # fmt: skip
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, cwd=folder)
        if done.returncode:
            sys.exit(done.stdout[-2000:] + done.stderr[-2000:])
        reports = [recording.report for recording in read_recordings(Path(folder) / "trace")]
    updates = [[span.end for span in report.spans if kind(span.action) == "U"] for report in reports]
    return 1e3 * max(statistics.median(b - a for a, b in pairwise(ends[WARMUP:])) for ends in updates)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--schedules", nargs="+", choices=FLUSHED, default=FLUSHED)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--microbatches", type=int, default=8)
    parser.add_argument("--forward-ms", type=float, default=20.0)
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--launcher", default="auto", help="heturun's; auto takes MPI if there is one")
    options = parser.parse_args()
    rounds = [{name: step_ms(name, options) for name in options.schedules} for _ in range(options.rounds)]
    work_ms = 3 * options.forward_ms * options.microbatches
    print(f"{options.workers} workers, {options.microbatches} micro-batches, {work_ms:g} ms of work per step")
    print(f"{'schedule':16} {'step, ms':>9} {'bubble':>7} {'ideal':>7}")
    for name in options.schedules:
        step = statistics.median(each[name] for each in rounds)
        print(f"{name:16} {step:9.1f} {1 - work_ms / step:7.1%} {ideal_bubble(name, spec_of(name, options)):7.1%}")


if __name__ == "__main__":
    main()
