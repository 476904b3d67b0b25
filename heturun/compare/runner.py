"""Run each trial as a separate heturun process that logs to a file and never outlives the comparison."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from math import inf
from pathlib import Path

from heturun.agent.main import die_with_parent
from heturun.compare.metrics import IDLE, RunMetrics
from heturun.compare.results import Comparison, Result, Trial
from heturun.compare.storage import read_run
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.standby.owner import Standby
from pipeline.core.extra_arguments import TRIAL_PROFILES
from pipeline.core.trials import CHECKPOINT
from pipeline.errors import UserError

POLL_S = 0.5  # interval for reading the trial's log
END_S = 30.0  # time for an interrupted trial to stop its job on all hosts
COMPILED = "compiled"  # in a trial's directory
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run_heturun(argv: Sequence[str], log: Path, *, printed: Callable[[str], object]) -> int:
    """Run heturun with `argv` and return its exit status (128 + signal if killed).

    `printed` is called periodically with new log output. Call this on the main thread, with no other thread running.
    """
    with log.open("wb") as output, log.open(encoding="utf-8", errors="replace") as reader:
        process = subprocess.Popen(
            [sys.executable, "-m", "heturun", *argv],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C is forwarded below
            preexec_fn=die_with_parent,
        )
        try:
            while (status := _wait(process, POLL_S)) is None:
                printed(reader.read())
            printed(reader.read())
            return 128 - status if status < 0 else status
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
                if _wait(process, END_S) is None:
                    process.kill()  # its agents then stop the workers
                    process.wait()


def _wait(process: subprocess.Popen[bytes], seconds: float) -> int | None:
    try:
        return process.wait(seconds)
    except subprocess.TimeoutExpired:
        return None


@contextmanager
def exit_on_signal() -> Iterator[None]:
    """Turn the first signal into `SystemExit(128 + signal)`, and ignore further ones during cleanup."""
    handled = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]

    def leave(number: int, _: object) -> None:
        for ignored in handled:
            signal.signal(ignored, signal.SIG_IGN)
        raise SystemExit(128 + number)

    before = {number: signal.signal(number, leave) for number in handled}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


def standby_for_trials() -> closing[Standby]:
    """Return a standby that makes its imports only between two trials, where it disturbs no measurement."""
    return closing(Standby(os.environ, delay_s=inf))


def run_trial(
    trial: Trial, comparison: Comparison, out: Path, standby: Standby, *, printed: Callable[[str], object]
) -> Result:
    """Run a trial in a new directory under `out` and read its metrics."""
    standby.warm_up()
    number = next(number for number in count(1) if not (out / "trials" / f"{number:03}").exists())
    directory = out / "trials" / f"{number:03}"
    log = directory / "log.txt"
    subcommand, *arguments = comparison.argv(trial, str(directory))
    environment = {**standby.variables, TRIAL_PROFILES: str(out / "profiles")}
    if "--compile" in (*arguments, *comparison.preset):  # with a common cache, only the first trial would compile
        environment["TORCHINDUCTOR_CACHE_DIR"] = str(directory.absolute() / COMPILED)
    variables = [f"--env={name}={value}" for name, value in environment.items()]
    try:
        directory.mkdir(parents=True)
        status = run_heturun([subcommand, *variables, *arguments], log, printed=printed)
    except OSError as error:
        raise UserError(f"--out {out}: cannot be written ({error.strerror})") from None
    finally:
        shutil.rmtree(directory / CHECKPOINT, ignore_errors=True)  # only a restart of this trial needed it
        shutil.rmtree(directory / COMPILED, ignore_errors=True)
    why = ""
    usage_error = ""
    figures = RunMetrics()
    output = log.read_text(encoding="utf-8", errors="replace")
    if status:
        why = f"status {status}: {last_line(output)}"
        if status == USER_STATUS:
            usage_error = last_line(output)
    else:
        figures = read_run(directory, warmup=comparison.warmup, threads=comparison.as_threads, has_finished=True)
        why = "" if figures.samples_per_s else f"the run succeeded but reported no throughput; see {log}"
    idle = next(iter(IDLE.findall(output)), "")
    if why:
        figures = RunMetrics()
    return Result(trial=trial, figures=figures, why=why, folder=str(directory), idle=idle, usage_error=usage_error)


def last_line(log: str) -> str:
    """Return the last non-blank line of a log, where heturun prints the error."""
    return next((line.strip() for line in reversed(log.splitlines()) if line.strip()), "no output")
