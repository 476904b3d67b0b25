"""A trial is a heturun of its own, from start to end: its output goes to a file, and it ends whenever we do."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from heturun.agent.main import die_with_parent
from heturun.compare.metrics import IDLE, RunMetrics
from heturun.compare.results import Comparison, Result, Trial
from heturun.compare.storage import read_run
from pipeline.errors import UserError

LOOK_S = 0.5  # between two looks at what it has printed
END_S = 30.0  # for it to end its job, on all hosts
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run_heturun(words: Sequence[str], log: Path, *, printed: Callable[[str], object]) -> int:
    """Runs heturun; its exit status, 128 + signal as a shell has it.

    On the main thread, while there is no other. `printed` is given what is new in the log, now and then.
    """
    with log.open("wb") as output, log.open(encoding="utf-8", errors="replace") as reader:
        process = subprocess.Popen(
            [sys.executable, "-m", "heturun", *words],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # a Ctrl-C is ours to pass on
            preexec_fn=die_with_parent,
        )
        try:
            while (status := _wait(process, LOOK_S)) is None:
                printed(reader.read())
            return 128 - status if status < 0 else status
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
                if _wait(process, END_S) is None:
                    process.kill()  # its agents end what it has started
                    process.wait()


def _wait(process: subprocess.Popen[bytes], seconds: float) -> int | None:
    try:
        return process.wait(seconds)
    except subprocess.TimeoutExpired:
        return None


@contextmanager
def exit_on_signal() -> Iterator[None]:
    """The first signal becomes a `SystemExit` here, with its status; while that tidies up, others change nothing."""
    heard = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]

    def leave(number: int, _: object) -> None:
        for each in heard:
            signal.signal(each, signal.SIG_IGN)
        raise SystemExit(128 + number)

    before = {number: signal.signal(number, leave) for number in heard}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


def run_trial(trial: Trial, comparison: Comparison, out: Path, *, printed: Callable[[str], object]) -> Result:
    """Carries a trial out in a folder of its own, and reads what it has left there."""
    number = next(number for number in count(1) if not (out / "trials" / f"{number:03}").exists())
    folder = out / "trials" / f"{number:03}"
    log = folder / "log.txt"
    try:
        folder.mkdir(parents=True)
        status = run_heturun(comparison.words(trial, str(folder)), log, printed=printed)
    except OSError as error:
        raise UserError(f"--out {out}: cannot be written ({error.strerror})") from None
    why, figures, printed_all = "", RunMetrics(), log.read_text(encoding="utf-8", errors="replace")
    if status:
        why = f"status {status}: {last_line(printed_all)}"
    else:
        figures = read_run(folder, warmup=comparison.warmup, threads=comparison.as_threads)
        why = "" if figures.samples_per_s else f"it ended well, but said no speed; {log} has what it printed"
    idle = next(iter(IDLE.findall(printed_all)), "")
    return Result(trial=trial, figures=RunMetrics() if why else figures, why=why, folder=str(folder), idle=idle)


def last_line(log: str) -> str:
    """The last line that says something; heturun prints what went wrong last."""
    return next((line.strip() for line in reversed(log.splitlines()) if line.strip()), "it said nothing")
