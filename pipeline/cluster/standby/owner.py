"""Start and end the standby of a host. Its directory has mode 0700, so only its user reaches its socket."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from pipeline.cluster.standby.recorder import ENVIRONMENTS, RECORDING
from pipeline.core.extra_arguments import NO_STANDBY, STANDBY, is_switched_on
from pipeline.core.io.tmp_cleaners import spared_by_cleaners
from pipeline.core.system_calls import memfd_create, pidfd_open

PREFIX = "heturun.standby."  # name prefix of a standby's directory
SOCKET = "socket"
CLAIMED = "claimed"  # name of the recording while the standby makes its imports
HURRY = "hurry"  # file that exists while the owner waits for the imports
LOG = "log"
DELAY_S = 10.0  # training time before the standby imports, so that a shorter job pays for no imports
READY_S = 300.0
EXIT_S = 2.0
SAVING_S = 600.0  # wait for forks that have lost their launcher; their agents end them after the grace period
POLL_S = 0.2


def standby_arguments(directory: Path, delay_s: float) -> list[str]:
    """Return the arguments with which any Python runs this installation's standby, with its usual `sys.path`."""
    package_parent = str(Path(__file__).resolve().parents[3])
    code = (
        f"import sys, time; started_ns = time.time_ns(); sys.path[:] = [{package_parent!r}, *filter(None, sys.path)]; "
        "from pipeline.cluster.standby.main import main; del sys.path[0]; main(started_ns)"
    )
    return ["-c", code, str(directory), str(delay_s)]


def standby_directory(environment: Mapping[str, str | None]) -> Path | None:
    """Return the directory that `environment` names, if it is on this host and private to this user."""
    name = environment.get(STANDBY)
    if not name or is_switched_on(environment, NO_STANDBY):
        return None
    try:
        status = os.lstat(name)
    except OSError:
        return None
    return Path(name) if status.st_uid == os.getuid() and status.st_mode & 0o777 == 0o700 else None


class Standby:
    """The standby of a job whose workers get `environment`; not started if `environment` names or forbids a standby.

    Args:
        delay_s: how long a worker must have trained before the standby repeats its imports.
        directory: the directory to create for the standby; by default a temporary one.

    Attributes:
        variables: what to add to the workers' environment, from which their agents take it.
    """

    def __init__(
        self, environment: Mapping[str, str | None], *, delay_s: float = DELAY_S, directory: Path | None = None
    ) -> None:
        self.variables: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | None = None
        self._resources = ExitStack()
        if not is_switched_on(environment, NO_STANDBY) and standby_directory(environment) is None:
            with suppress(OSError):  # such as a full disk, or an old kernel
                self._start(delay_s, directory)

    def _start(self, delay_s: float, directory: Path | None) -> None:
        os.close(pidfd_open(os.getpid()))
        if directory is None:
            directory = Path(tempfile.mkdtemp(prefix=PREFIX))
        else:
            directory.mkdir(mode=0o700)
        self._directory = directory.absolute()
        self._resources.enter_context(spared_by_cleaners(directory))
        memory = memfd_create(ENVIRONMENTS)
        self._resources.callback(os.close, memory)
        (self._directory / ENVIRONMENTS).write_text(f"/proc/{os.getpid()}/fd/{memory}")
        with (self._directory / LOG).open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, *standby_arguments(self._directory, delay_s)],
                env={name: value for name, value in os.environ.items() if not name.startswith("HETURUN_")},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.variables = {STANDBY: str(self._directory)}

    def is_pending(self) -> bool:
        """Return whether a worker has reported imports that the standby has yet to make."""
        if self._process is None or self._process.poll() is not None or (self._directory / SOCKET).exists():
            return False
        return (self._directory / RECORDING).exists() or (self._directory / CLAIMED).exists()

    def warm_up(self) -> None:
        """Have the pending imports made now, and wait for them."""
        if not self.is_pending():
            return
        deadline = time.monotonic() + READY_S
        with suppress(OSError):  # the job has ended meanwhile
            (self._directory / HURRY).touch()
            while self.is_pending() and time.monotonic() < deadline:
                time.sleep(POLL_S / 4)
            (self._directory / HURRY).unlink()

    def close(self, within_s: float = EXIT_S) -> None:
        """End the standby, and with it any worker that was forked from it and still runs after `within_s`."""
        with self._resources:  # a worker must not write to a descriptor that has been reused
            if self._process is None or self._process.stdin is None:
                return
            self._process.stdin.close()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(within_s)
            self._process.kill()
            self._process.wait()
            shutil.rmtree(self._directory, ignore_errors=True)


def main() -> None:
    """Own a standby for a launcher on another host, in the directory of the command line, until the input closes."""
    standby = Standby(os.environ, directory=Path(sys.argv[1]))
    try:
        sys.stdin.buffer.read()
    finally:
        standby.close(SAVING_S)
