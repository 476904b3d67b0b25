"""Race partial reduce with stock DDP, while one replica after another is slow.

    python bench/moving_straggler.py
    python bench/moving_straggler.py --spell 60 ddp 'heturun --replan' 'heturun --preduce --no-overlap-sync'
    python bench/moving_straggler.py --stretch 4 ddp 'stand-in --preduce'

Both are real jobs on this machine. The model's passes sleep for as long as ResNet-50's take on an older card, and each
replica has a loader process whose samples take time too. The model decides by the wall clock when it is slow, so
neither system is told. A setting is one of:

    ddp                 stock DDP under torchrun, which exchanges only after an update's last batch
    'heturun FLAGS'     heturun.fit with these flags, under heturun's launcher
    'stand-in FLAGS'    the same on the tests' CUDA stand-in, whose devices have a queue, with 100 MB of weights

The other settings have 340 weights. --stretch lengthens passes, loading and spells alike, so that a few cores keep
up with the averaging of all replicas. DDP does not run on the stand-in, whose all-reduce waits for nobody.

All settings run at the same time, since they mostly sleep. In a round, each replica is slow for one spell.

Speed is the samples of a round, as a share of those of replicas that are all fast and never wait: the median of the
rounds, with their range. The limit is the mean of the replicas' speeds. Speed leaves out what a sample teaches, which
sample_efficiency.py measures.
"""

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parent.parent
WORKER = Path(__file__).resolve().with_name("moving_straggler_worker.py")
SETTINGS = ("ddp", "heturun --preduce")
BASELINE = "ddp"
SAMPLES_PER_S = 289  # of a replica that is not slow
SETTLE_S = 3.0  # between the last job's first updates and the first round
START_S = 600.0
STOP_S = 60.0


def start(setting: str, options: argparse.Namespace, folder: Path, stack: ExitStack) -> subprocess.Popen[bytes]:
    """Start a setting's job in its folder. It ends when `stack` is closed."""
    kind, *flags = shlex.split(setting)
    replicas = str(options.replicas)
    command = ["torch.distributed.run", "--standalone", "--nproc-per-node", replicas, str(WORKER)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    if kind == "stand-in":
        sys.path.insert(0, str(ROOT))
        from tests.cuda_stand_in import Hardware

        environment |= {**Hardware().environment(), "PYTHONPATH": str(ROOT)}
        flags += ["--device", "cuda"]
    if kind != BASELINE:
        layout = ["--placement", f"1x{replicas}", "--pipeline", "dp", "--no-plots"]
        command = ["heturun", "-w", replicas, sys.executable, str(WORKER), *layout, *flags]
    race = {
        "kind": kind,
        "replicas": options.replicas,
        "spell_s": options.spell * options.stretch,
        "stretch": options.stretch,
        "factor": options.factor,
        "samples_per_s": SAMPLES_PER_S / options.stretch,
    }
    (folder / "race.json").write_text(json.dumps(race))
    with (folder / "log").open("w") as log:
        job = subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    stack.callback(stop, job)
    return job


def stop(job: subprocess.Popen[bytes]) -> None:
    job.terminate()
    with suppress(subprocess.TimeoutExpired):
        job.wait(STOP_S)
    job.kill()
    job.wait()


def wait_until(is_done: Callable[[], bool], jobs: Mapping[Path, subprocess.Popen[bytes]], *, limit_s: float) -> None:
    """Exit as soon as one of the jobs, which are keyed by their folders, ends."""
    deadline = time.monotonic() + limit_s
    while not is_done():
        for folder, job in jobs.items():
            if job.poll() is not None or time.monotonic() > deadline:
                output = (folder / "log").read_text()
                sys.exit(f"a job exited early or timed out after {limit_s:g} s:\n{output[-3000:]}")
        time.sleep(0.5)


def race(settings: list[str], options: argparse.Namespace) -> dict[str, list[float]]:
    """Return each setting's speed in each round."""
    round_s = options.replicas * options.spell * options.stretch
    with tempfile.TemporaryDirectory() as scratch:
        folders = {setting: Path(tempfile.mkdtemp(dir=scratch)) for setting in settings}
        with ExitStack() as stack:
            jobs = {folder: start(setting, options, folder, stack) for setting, folder in folders.items()}
            wait_until(lambda: all((folder / "training").exists() for folder in jobs), jobs, limit_s=START_S)
            began = time.time() + SETTLE_S
            Path(scratch, "began.new").write_text(str(began))
            Path(scratch, "began.new").rename(Path(scratch, "began"))
            ends = began + options.rounds * round_s
            wait_until(lambda: time.time() > ends, jobs, limit_s=ends - began + START_S)

        ideal_samples = options.replicas * SAMPLES_PER_S * round_s / options.stretch
        speeds = {}
        for setting, folder in folders.items():
            samples = samples_by_round(folder, began=began, round_s=round_s, options=options)
            speeds[setting] = [count / ideal_samples for count in samples]
        return speeds


def samples_by_round(folder: Path, *, began: float, round_s: float, options: argparse.Namespace) -> list[int]:
    """Add up the backward passes, which each replica has noted in a file of its own."""
    samples = [0] * options.rounds
    for rank in range(options.replicas):
        for line in (folder / f"passes-{rank}").read_text().splitlines():
            ended, count = json.loads(line)
            number = int((ended - began) // round_s)
            if 0 <= number < options.rounds:
                samples[number] += count
    return samples


def with_range(values: list[float], digits: int) -> str:
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def print_table(speeds: Mapping[str, list[float]], options: argparse.Namespace) -> None:
    print(f"| setting | speed, % | over {BASELINE} |\n|---|---:|---:|")
    for setting, own in speeds.items():
        ratio = ""
        if BASELINE in speeds:
            ratio = with_range([speed / base for speed, base in zip(own, speeds[BASELINE], strict=True)], 2)
        print(f"| {setting} | {with_range([100 * speed for speed in own], 0)} | {ratio} |")
    limit = (options.replicas - 1 + 1 / options.factor) / options.replicas
    print(f"| the limit | {100 * limit:.0f} | |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("settings", nargs="*", default=SETTINGS, metavar="SETTING")
    parser.add_argument("--replicas", type=int, default=4)
    parser.add_argument("--factor", type=float, default=3, help="slowdown factor of the straggler")
    parser.add_argument("--spell", type=float, default=5, help="seconds for which each replica is slow")
    parser.add_argument("--stretch", type=float, default=1, help="multiplier for all durations")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    for setting in options.settings:
        if setting != BASELINE and setting.split()[:1] not in (["heturun"], ["stand-in"]):
            parser.error(f"{setting}: expected {BASELINE}, 'heturun FLAGS' or 'stand-in FLAGS'")
    if options.replicas < 2 or min(options.factor, options.spell, options.stretch, options.rounds) <= 0:
        parser.error("--replicas must be at least 2, and --factor, --spell, --stretch and --rounds must be positive")
    print_table(race(list(dict.fromkeys(options.settings)), options), options)


if __name__ == "__main__":
    main()
