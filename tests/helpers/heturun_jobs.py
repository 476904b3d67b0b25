"""Start heturun jobs of small Python programs from tests, and find the processes that they leave behind."""

import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.helpers.plugins.forking.plugin import python_path

ROOT = Path(__file__).resolve().parents[2]
LEFTOVER_S = 40.0  # for a job's processes to end on a busy machine; those that tests plant would sleep for longer
HETURUN = (sys.executable, "-m", "heturun")
MARKER = "THE MARKER"  # placeholder in a starter command for the job's marker
LIMIT_S = 60.0
JOB_LIMIT_S = 800.0  # less than the default timeout of a test


def clean_environment(**extra: str) -> dict[str, str]:
    """Return this process's environment with the checkout on PYTHONPATH, minus any enclosing launcher's variables."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("OMPI_", "PMIX_", "HETURUN_C"))}
    return {**kept, "PYTHONPATH": python_path(), **extra}


def heturun(*arguments: str, cwd: Path | None = None, **extra: str) -> subprocess.CompletedProcess[str]:
    """Run heturun to completion and capture its output."""
    return subprocess.run(
        [*HETURUN, *arguments],
        capture_output=True,
        text=True,
        timeout=JOB_LIMIT_S,
        cwd=cwd,
        env=clean_environment(**extra),
        stdin=subprocess.DEVNULL,
    )


def program(code: str) -> list[str]:
    """Return a command that runs `code` with common modules imported and `rank` defined."""
    return [sys.executable, "-c", f"import os, signal, sys, time\nrank = int(os.environ['RANK'])\n{code}"]


def with_roles(changes: str) -> list[str]:
    """Return a heturun command that first runs `changes`, code that edits `ROLES`."""
    head = "import sys\nfrom dataclasses import replace\nfrom heturun.__main__ import main\n"
    return [sys.executable, "-c", f"{head}from heturun.launch.roles import ROLES, Role\n{changes}\nsys.exit(main())"]


def with_coordinator(code: str) -> list[str]:
    """Return a heturun command whose coordinator runs `code`."""
    command = (*program(code), MARKER)
    return with_roles(f"ROLES['coordinator'] = replace(ROLES['coordinator'], command={command})")


class RunningJob:
    """A heturun job in the background. `marker` is in the command line of each of its workers."""

    def __init__(self, process: subprocess.Popen[str], marker: str) -> None:
        self.process = process
        self.marker = marker
        self.lines: list[str] = []

    def wait_for_lines(self, word: str, count: int) -> None:
        """Read the job's output until `count` lines contain `word`."""
        assert self.process.stdout is not None
        while sum(word in line for line in self.lines) < count:
            line = self.process.stdout.readline()
            assert line, f"the job ended before {count} x {word!r}: {self.lines}"
            self.lines.append(line.rstrip("\n"))

    def finish(self, *, within_s: float) -> int:
        """Wait for the job, add its remaining output to `lines`, and return its exit status."""
        rest, _ = self.process.communicate(timeout=within_s)
        self.lines += rest.splitlines()
        return self.process.returncode

    def remaining_descendants(self, launcher: int, *, within_s: float = 20.0) -> list[str]:
        """Return the pids of the launcher's descendants, agents included, that are still alive after `within_s`."""
        deadline = time.monotonic() + within_s
        while (found := [pid for pid in children_of(launcher) if not is_zombie(pid)]) and time.monotonic() < deadline:
            time.sleep(0.05)
        return [str(pid) for pid in found]

    def left(self, *, within_s: float = LEFTOVER_S) -> list[str]:
        """Return the command lines of the job's processes that are still alive after `within_s`."""
        deadline = time.monotonic() + within_s
        while (found := processes_with(self.marker)) and time.monotonic() < deadline:
            time.sleep(0.05)
        return list(found.values())


@contextmanager
def job(
    *arguments: str,
    code: str,
    more: Sequence[str] = (),
    coordinator: str | None = None,
    starter: Sequence[str] = HETURUN,
    **popen: Any,
) -> Iterator[RunningJob]:
    """Run heturun in the background with `code` on every rank, and kill what remains on exit.

    `coordinator` is code to run in place of the real coordinator. `starter` is the heturun command, e.g. from
    `with_roles`.
    """
    marker = f"job-{secrets.token_hex(8)}"
    starter = starter if coordinator is None else with_coordinator(coordinator)
    starter = [word.replace(MARKER, marker) for word in starter]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:  # a killed launcher cannot tidy up
        process = subprocess.Popen(
            [*starter, *arguments, *program(code), marker, *more],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            text=True,
            env=clean_environment(TMPDIR=folder),
            start_new_session=True,
            **popen,
        )
        try:
            yield RunningJob(process, marker)
        finally:
            end(process, marker)


def end(process: subprocess.Popen[str], marker: str) -> None:
    """Kill what is left of a job."""
    process.kill()
    if process.stdout is not None:
        process.communicate()
    process.wait()
    for pid in processes_with(marker):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def processes_with(marker: str) -> dict[int, str]:
    """Return the command lines that contain `marker`, by pid."""
    found = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:
                continue  # it has just ended
            if marker in line:
                found[int(entry.name)] = line
    return found


def children_of(pid: int) -> list[int]:
    """Return the pids of all descendants of a process."""
    found = []
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in map(int, task.read_text().split()):
            found += [child, *children_of(child)]
    return found


def is_zombie(pid: int) -> bool:
    """Return whether a process has ended, reaped or not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True
