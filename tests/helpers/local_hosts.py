"""Launchers and joining hosts of a --replan job on this machine, each with the disk that a test gives it."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from glob import glob
from pathlib import Path
from typing import Any

from heturun.replan.host.state import SNAPSHOTS
from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.cluster.snapshots.store import SnapshotStore
from pipeline.core.io.atomic_write import file_checksum
from tests.helpers.heturun_jobs import HETURUN, JOB_LIMIT_S, children_of, clean_environment
from tests.helpers.ports import free_port

LIMIT_S = 240.0
RESUMED = r"resumed from a snapshot after (\d+) updates"
STOPPED = r"the job stops after (\d+) updates"


def snapshot_steps(disk: Path) -> list[int]:
    """Return the step of each part of a snapshot on a running host's disk."""
    parts = glob("heturun.*/snapshots/*/part-*.json", root_dir=disk)  # Path.glob raises if a snapshot is just deleted
    return [int(re.findall(r"step-(\d+)", part)[0]) for part in parts]


def wait_until(done: Callable[[], object], within_s: float = LIMIT_S) -> None:
    deadline = time.monotonic() + within_s
    while not done():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def write_snapshot(state_directory: Path, step: int, *, attempt: int = 1, size: int = 100) -> Path:
    """Write a snapshot of one part, which holds zeros, and return its data file."""
    store = SnapshotStore(state_directory / SNAPSHOTS)
    snapshot = SnapshotId(attempt, step, 1)
    path = store.folder(snapshot) / "__0_0.safetensors"
    path.parent.mkdir(parents=True)
    path.write_bytes(bytes(size))
    store.commit(snapshot, 0, {path.name: file_checksum(path)})
    return path


class Command:
    """A heturun command in the background, with its output in the file `log`."""

    def __init__(self, process: subprocess.Popen[Any], log: Path) -> None:
        self.process = process
        self.log = log

    def text(self) -> str:
        return self.log.read_text()

    def wait_for(self, pattern: str) -> re.Match[str]:
        with suppress(AssertionError):  # the assertion below shows the output
            wait_until(lambda: re.search(pattern, self.text()) or self.process.poll() is not None)
        match = re.search(pattern, self.text())
        assert match is not None, f"no {pattern!r} in:\n{self.text()}"
        return match

    def shows(self, pattern: str, *, within_s: float) -> bool:
        with suppress(AssertionError):
            wait_until(lambda: re.search(pattern, self.text()), within_s)
        return re.search(pattern, self.text()) is not None

    def ends_with(self, status: int, text: str = "") -> None:
        assert self.process.wait(JOB_LIMIT_S) == status, self.text()
        assert text in self.text().splitlines()[-1], self.text()

    def switch_off(self) -> None:
        """Kill the command and its descendants at once, so that none of them can react."""
        processes: list[int] = []
        while not processes:
            with suppress(FileNotFoundError, ProcessLookupError):  # a thread has ended during the search
                processes = [self.process.pid, *children_of(self.process.pid)]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in processes:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

    def end(self) -> None:
        """Press Ctrl-C, since the service of a killed launcher would wait for a new one."""
        self.process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(30)
        self.process.kill()
        self.process.wait()


class LocalHosts:
    """Starts commands in `folder`. TMPDIR is unset, so the state goes to its default place, below `folder / disk`."""

    def __init__(self, folder: Path, script: Sequence[str], variables: dict[str, str], stack: ExitStack) -> None:
        self.folder = folder
        self.script = [sys.executable, *script]
        self.port = free_port()
        self._variables = variables
        self._stack = stack

    def launcher(self, disk: str, *options: str, **popen: Any) -> Command:
        listen = ["--listen", str(self.port), "--key-file", "job.key"]
        return self.start(disk, "-w", "1", "--replan", *listen, *options, *self.script, **popen)

    def join(self, disk: str) -> Command:
        return self.start(disk, "join", f"127.0.0.1:{self.port}", "--key-file", "job.key", "--", *self.script)

    def states(self, disk: str) -> list[Path]:
        return sorted((self.folder / disk).glob("heturun/heturun.*"))

    def start(self, disk: str, *arguments: str, **popen: Any) -> Command:
        environment = clean_environment(XDG_STATE_HOME=str(self.folder / disk))
        environment.pop("TMPDIR", None)
        environment.update(self._variables)
        number = len(list(self.folder.glob("*.log")))
        log = self.folder / f"{number}-{disk}.log"
        with log.open("w") as output:
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, **popen}
            process = subprocess.Popen([*HETURUN, *arguments], cwd=self.folder, env=environment, **options)
        command = Command(process, log)
        self._stack.callback(command.end)
        return command


@contextmanager
def local_hosts(folder: Path, script: Sequence[str], **variables: str) -> Iterator[LocalHosts]:
    """Yield the hosts of a job that runs `script` with these environment variables, and end their commands after."""
    with ExitStack() as stack:
        yield LocalHosts(folder, script, variables, stack)
