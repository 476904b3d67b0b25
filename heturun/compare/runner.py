"""Run each trial as a separate heturun process that logs to a file and never outlives the comparison.

A trial with a target is an ordinary job: it saves on a signal, and the same command resumes it in the same directory.
"""

import hashlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import count
from math import inf
from pathlib import Path

from heturun.agent.main import die_with_parent
from heturun.compare.launcher_options import hide_env_values
from heturun.compare.metrics import RunMetrics
from heturun.compare.results import Comparison, Result, Trial
from heturun.compare.storage import TRIALS, read_result, trial_directory
from heturun.launch.supervisor.program_files import files_digest
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.standby.owner import Standby
from pipeline.core.extra_arguments import TRIAL_PROFILES, USER_ARGS
from pipeline.core.io.file_status import exists
from pipeline.core.trials import CHECKPOINT
from pipeline.core.version import VERSION
from pipeline.errors import UserError

POLL_S = 0.5  # interval for reading the trial's log
END_S = 30.0  # time for an interrupted trial to stop its job on all hosts
SAVE_S = 3600.0  # time for a trial that saves first; its own launcher ends it after --grace
COMPILED = "compiled"  # torch.compile's cache, inside a trial's directory
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)


def run_heturun(argv: Sequence[str], log: Path, *, printed: Callable[[str], object], saves: bool = False) -> int:
    """Run heturun with `argv` and return its exit status (128 + signal if killed).

    `printed` is called periodically with new log output. Call this on the main thread, with no other thread running.
    If `saves`, the job gets time to save when this process is interrupted, and `log` is appended to.
    """
    with log.open("ab" if saves else "wb") as output, log.open(encoding="utf-8", errors="replace") as reader:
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
                process.send_signal(signal.SIGTERM if saves else signal.SIGINT)
                if _wait(process, SAVE_S if saves else END_S) is None:
                    process.kill()  # the launcher's agents then stop the workers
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


def place_trial(trial: Trial, comparison: Comparison, out: Path, *, note: Callable[[str], object]) -> Result:
    """Return a trial that is about to run: in its earlier directory if it can resume there, else in a new one."""
    program = "" if comparison.target is None else _program_digest(trial, comparison)
    taken = {trial_directory(out, result) for result in comparison.results}
    numbered = (out / TRIALS / f"{number:03}" for number in count(1))
    directory = next(path for path in numbered if not exists(path) and path not in taken)
    folders: dict[str, str] = {}  # the trial's earlier directories, by program digest
    for earlier in comparison.results:
        if earlier.trial == trial and earlier.program:
            folders = {**earlier.set_aside, earlier.program: earlier.folder}
            if earlier.has_ended:
                del folders[earlier.program]
                note(f"{trial}, starts from scratch: its metrics in {earlier.folder} have a gap")
    if program in folders:
        directory = out / TRIALS / Path(folders.pop(program)).name
        note(f"{trial}, continues in {directory}")
    elif folders:
        note(
            f"{trial}, starts from scratch: its program or {USER_ARGS} has changed; "
            f"revert the change to continue from the checkpoints in {', '.join(folders.values())}"
        )
    nothing_yet = RunMetrics(is_unfinished=True)
    return Result(trial=trial, figures=nothing_yet, folder=str(directory), program=program, set_aside=folders)


def _program_digest(trial: Trial, comparison: Comparison) -> str:
    """Return a digest of the environment's flags and the command's files, a colon, and a digest of the run's files."""
    flags = hashlib.sha256(os.fsencode(os.environ.get(USER_ARGS, ""))).hexdigest()[:8]
    return f"{flags}{files_digest(comparison.command, Path.cwd())}:{files_digest(trial.variant.options, Path.cwd())}"


def run_trial(
    placed: Result, comparison: Comparison, out: Path, standby: Standby, *, printed: Callable[[str], object]
) -> Result:
    """Run a trial that `place_trial` has returned, and read its result."""
    standby.warm_up()
    trial = placed.trial
    has_target = comparison.target is not None
    directory = Path(placed.folder)
    log = directory / "log.txt"
    subcommand, *arguments = comparison.argv(trial, str(directory))
    environment = {**standby.variables, TRIAL_PROFILES: str(out / "profiles")}
    if "--compile" in (*arguments, *comparison.preset):  # with a common cache, only the first trial would compile
        environment["TORCHINDUCTOR_CACHE_DIR"] = str(directory.absolute() / COMPILED)
    variables = [f"--env={name}={value}" for name, value in environment.items()]
    try:
        directory.mkdir(parents=True, exist_ok=True)
        status = run_heturun([subcommand, *variables, *arguments], log, printed=printed, saves=has_target)
    except OSError as error:
        raise UserError(f"--out {out}: cannot be written ({error.strerror})") from None
    finally:
        if not has_target:
            remove_state(placed)

    threads = comparison.as_threads
    result = read_result(trial, directory, warmup=comparison.warmup, threads=threads, has_finished=not status)
    if status:
        cause = result.why if result.has_diverged else last_line(log.read_text(encoding="utf-8", errors="replace"))
        result = replace(result, why=f"status {status}: {cause}", usage_error=cause if status == USER_STATUS else "")
    elif not result.figures.samples_per_s and not (has_target and result.figures.validations):
        result = replace(result, why=f"the run succeeded but reported no throughput; see {log}")
    why = hide_env_values(result.why, comparison.launcher)
    warnings = tuple(hide_env_values(warning, comparison.launcher) for warning in result.figures.warnings)
    figures = replace(result.figures, warnings=warnings)
    return replace(
        result, figures=figures, why=why, program=placed.program, set_aside=placed.set_aside, version=VERSION
    )


def remove_state(result: Result) -> None:
    """Remove a trial's checkpoint and compile cache, which only a resume would need."""
    for name in (CHECKPOINT, COMPILED):
        shutil.rmtree(Path(result.folder, name), ignore_errors=True)


def last_line(log: str) -> str:
    """Return the last non-blank line of a log, where heturun prints the error.

    >>> last_line("starting\\nerror: --epochs 0\\n")
    '--epochs 0'
    """
    lines = (line.strip() for line in reversed(log.splitlines()) if line.strip())
    return next(lines, "no output").removeprefix("error: ")
