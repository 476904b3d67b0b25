"""Race real jobs with stock PyTorch on samples that take time to decode: do they keep a fast device busy?

    python bench/feeding.py
    python bench/feeding.py fit trainer-8 --without-rivals

The passes sleep for 5 ms per sample, and reading a sample sleeps for 15 ms. That is ResNet-50 on a V100 and one core's
JPEG decoding, both 4 times slower, so that two cores keep up. Each replica has batches of 32 and four loader processes,
which can feed it a third faster than it trains. The job is bench/feeding_script.py.

    busy    the share of the time in which the devices compute: in the last updates, or in a whole evaluation
    ratio   heturun's speed over the rival's
    reads   how often a sample was decoded, start-up and prefetching included; in brackets, by training processes

The loader processes limit an evaluation, whose passes are shorter, to 44 %.
"""

import argparse
import json
import math
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import mean
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from bench.forked_jobs import fork_server, forking_environment, wait_for_server  # noqa: E402

SCRIPT = ROOT / "bench" / "feeding_script.py"
SAMPLE_S = 0.005
FORWARD_SHARE = 1 / 3
READ_S = 0.015
BATCH = 32
WORKERS = 4
WARM_UP_BATCHES = 3 * WORKERS  # these use up what the loader processes have read during the start
TIMED_BATCHES = 24
FEWEST_TIMED_UPDATES = 2
TIMEOUT_S = 600
NAMES = {"ddp": "DDP", "stock": "Trainer", "pipeline": "Pipeline"}


class Row(NamedTuple):
    """A race of heturun's `tool` with its `rival`.

    Attributes:
        data: map-style `pairs` or `dicts`, a `decoding-stream`, or a `raw-stream` that `collate` decodes.
    """

    description: str
    tool: str
    rival: str
    data: str
    replicas: int = 4
    stages: int = 1
    accumulate: int = 1
    evaluates: bool = False


ROWS = {
    "fit": Row("`fit`", "fit", "ddp", "pairs"),
    "accumulate": Row("`fit --accumulate 32`", "fit", "ddp", "pairs", accumulate=32),
    "stages": Row("`fit` on two stages", "fit", "pipeline", "pairs", stages=2),
    "collate": Row("`fit`, a stream that `collate` decodes", "fit", "ddp", "raw-stream"),
    "stream": Row("`fit`, a stream that decodes", "fit", "ddp", "decoding-stream"),
    "split-stream": Row("`Pipeline`, that stream split by pipeline", "pipeline", "ddp", "decoding-stream"),
    "trainer": Row("`--trainer`", "trainer", "stock", "dicts"),
    "trainer-8": Row("`--trainer`, 8 replicas", "trainer", "stock", "dicts", replicas=8),
    "trainer-stream": Row("`--trainer`, a stream that the collator decodes", "trainer", "stock", "raw-stream"),
    "evaluation": Row("`--trainer`, evaluation with an own loss", "trainer", "stock", "dicts", evaluates=True),
}


class Event(NamedTuple):
    """A line that the script has noted; `process` is the training process, also where its loader has noted it."""

    process: int
    time_s: float
    kind: str
    value: float


class Result(NamedTuple):
    busy: float
    reads: float
    reads_in_training: float

    def cells(self) -> str:
        return f"{100 * self.busy:.0f} % | {self.reads:.1f} ({self.reads_in_training:.1f})"


def command(tool: str, row: Row, flags: Sequence[str]) -> list[str]:
    if tool in ("ddp", "stock"):
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        return [*torchrun, "--nproc-per-node", str(row.replicas), str(SCRIPT)]
    launcher = [sys.executable, "-m", "heturun", "-w", str(row.stages * row.replicas)]
    if tool == "trainer":
        launcher.append("--trainer")
    return [*launcher, sys.executable, str(SCRIPT), "--placement", f"{row.stages}x{row.replicas}", *flags]


def seconds_of_last(samples: int, trained: Sequence[Event]) -> float:
    """Return how long a replica has taken for its last `samples`, from the end of the backward pass before them."""
    counted = 0.0
    for event in reversed(trained):
        if counted >= samples:
            return trained[-1].time_s - event.time_s
        counted += event.value
    raise SystemExit(f"a replica trained on only {counted:.0f} samples; expected more than {samples}")


def result_of(events: Sequence[Event], *, busy: float, samples: int) -> Result:
    in_training = sum(event.kind == "read-in-training" for event in events)
    in_loaders = sum(event.kind == "read-in-loader" for event in events)
    return Result(busy, (in_training + in_loaders) / samples, in_training / samples)


def measure(tool: str, row: Row, options: argparse.Namespace, server: Path) -> Result:
    """Run one job."""
    timed_updates = max(FEWEST_TIMED_UPDATES, math.ceil(options.batches / row.accumulate))
    updates = math.ceil(WARM_UP_BATCHES / row.accumulate) + timed_updates
    sample_s = SAMPLE_S * options.stretch
    evaluated = 0
    if row.evaluates:
        updates = 1
        evaluated = options.batches * BATCH * row.replicas
    job = {
        **row._asdict(),
        "tool": tool,
        "updates": updates,
        "evaluated": evaluated,
        "batch": BATCH,
        "workers": WORKERS,
        "floats": options.floats,
        "sample_s": sample_s,
        "read_s": READ_S * options.stretch,
    }
    environment = {**forking_environment(server), "FEEDING_JOB": json.dumps(job)}
    events = run_job(command(tool, row, options.flags.split()), environment, shows_log=options.verbose)

    if row.evaluates:
        began_s = min(event.time_s for event in events if event.kind == "evaluation-began")
        ended_s = max(event.time_s for event in events if event.kind == "evaluation-ended")
        computing_s = evaluated / row.replicas * sample_s * FORWARD_SHARE
        during = [event for event in events if event.time_s >= began_s]
        return result_of(during, busy=computing_s / (ended_s - began_s), samples=evaluated)

    trained_by_process = defaultdict(list)
    for event in events:
        if event.kind == "trained":
            trained_by_process[event.process].append(event)
    # Other processes than the first stages may run the first layer at start-up.
    first_stages = sorted(trained_by_process.values(), key=lambda trained: trained[-1].time_s)[-row.replicas :]
    update_samples = row.accumulate * BATCH
    timed_samples = timed_updates * update_samples
    elapsed_s = mean(seconds_of_last(timed_samples, trained) for trained in first_stages)
    return result_of(events, busy=timed_samples * sample_s / elapsed_s, samples=updates * update_samples * row.replicas)


def run_job(argv: Sequence[str], environment: dict[str, str], *, shows_log: bool) -> list[Event]:
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with log.open("w") as output:
            job = subprocess.run(argv, cwd=folder, env=environment, stdout=output, stderr=output, timeout=TIMEOUT_S)
        if job.returncode:
            raise SystemExit(f"{' '.join(argv)} ended with status {job.returncode}:\n{log.read_text()[-4000:]}")
        if shows_log:
            print(log.read_text(), file=sys.stderr)
        lines = map(str.split, Path(folder, "events").read_text().splitlines())
        return [Event(int(process), float(time_s), kind, float(value)) for process, time_s, kind, value in lines]


def libraries_of(rows: Sequence[Row]) -> list[str]:
    """Return the modules that the jobs of these rows would otherwise each import."""
    libraries = ["torch", "torch._dynamo", "torch.utils.tensorboard", "pipeline.api.fit", "pipeline.api.loop"]
    if any(row.tool == "trainer" for row in rows):
        libraries.append("transformers.trainer")
    if any(row.data.endswith("stream") for row in rows):
        libraries.append("datasets.distributed")
    return libraries


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--without-rivals", action="store_true", help="run only heturun, without the baselines")
    parser.add_argument("--batches", type=int, default=TIMED_BATCHES, help="number of timed batches per replica")
    parser.add_argument("--stretch", type=float, default=1.0, help="multiplier for all sleep times")
    parser.add_argument("--floats", type=int, default=16, help="floats per sample; an image has 150528")
    parser.add_argument("--flags", default="", help="extra flags for heturun's jobs, as in --flags='--preduce'")
    parser.add_argument("--verbose", action="store_true", help="print the jobs' output")
    options = parser.parse_args()
    unknown = [name for name in options.rows if name not in ROWS]
    if unknown:
        parser.error(f"there is no row {unknown[0]}; choose from {', '.join(ROWS)}")
    rows = [ROWS[name] for name in options.rows or ROWS]

    print("| job | busy | reads | rival | busy | reads | ratio |\n|---|---:|---:|---|---:|---:|---:|", flush=True)
    rivals: dict[Row, Result] = {}  # two rows share one
    with tempfile.TemporaryDirectory() as folder:
        server = Path(folder, "fork")
        with fork_server(server, preloaded=libraries_of(rows)):
            wait_for_server(server)
            for row in rows:
                ours = measure(row.tool, row, options, server)
                if options.without_rivals:
                    print(f"| {row.description} | {ours.cells()} |", flush=True)
                    continue
                race = row._replace(description="", tool="")
                if race not in rivals:
                    rivals[race] = measure(row.rival, row, options, server)
                rival = rivals[race]
                cells = f"{ours.cells()} | {NAMES[row.rival]} | {rival.cells()} | {ours.busy / rival.busy:.2f}"
                print(f"| {row.description} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
