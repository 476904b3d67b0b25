"""The agent's side: have the standby fork a worker, or else have a fresh worker record its imports."""

import os
import re
import socket
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path
from typing import IO

from pipeline.cluster.standby import protocol
from pipeline.cluster.standby.owner import SOCKET, standby_directory
from pipeline.cluster.standby.recorder import HOOK, RECORD_IN
from pipeline.core.extra_arguments import STANDBY
from pipeline.core.python_command import is_python

FORK_S = 20.0  # time for the standby to check all its files and fork


class ForkedProcess:
    """A fork of the standby, with as much of `Popen` as agents use. It leads a session, and ends with the agent."""

    def __init__(self, pid: int, connection: socket.socket, stdout: IO[bytes], stderr: IO[bytes]) -> None:
        self.pid = pid
        self.stdout = stdout
        self.stderr = stderr
        self._connection = connection
        self._status: int | None = None

    def wait(self) -> int:
        """Return the exit status. Call it once, on any thread."""
        with self._connection:
            self._status = protocol.receive_status(self._connection)
        return self._status

    def poll(self) -> int | None:
        """Return the exit status once `wait` has returned, else None."""
        return self._status


def fork_worker(
    command: Sequence[str], directory: str, environment: Mapping[str, str], ignored: Sequence[int]
) -> ForkedProcess | None:
    """Run a command in a fork of the standby that `environment` names; return None if the standby is not ready.

    Args:
        ignored: signals to ignore, besides the signals that this process ignores.

    Raises:
        Declined: the fork might differ from a fresh process.
    """
    standby = standby_directory(environment)
    if standby is None or not (standby / SOCKET).exists():
        return None
    variables = _for_worker(environment)
    with ExitStack() as on_failure, ExitStack() as workers_ends:
        try:
            request = protocol.inherited_state()
            request["ignored"] += map(int, ignored)
            request |= {
                "identity": protocol.process_identity(),
                "orig_argv": list(command),
                "directory": os.path.abspath(directory),
                "environment": {os.fsencode(name): os.fsencode(value) for name, value in variables.items()},
                "files": [0, 1, 2],
                "whole_group": False,  # the agent kills the group, after it has read the last output
            }
            files = [workers_ends.enter_context(open(os.devnull, "rb")).fileno()]
            outputs = []
            for _ in ("stdout", "stderr"):
                read_end, write_end = os.pipe()
                outputs.append(on_failure.enter_context(open(read_end, "rb")))
                workers_ends.callback(os.close, write_end)
                files.append(write_end)
            connection = on_failure.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            connection.settimeout(FORK_S)
            pid = protocol.request_fork(connection, str(standby / SOCKET), request, files)
        except OSError:
            return None
        connection.settimeout(None)
        on_failure.pop_all()
    return ForkedProcess(pid, connection, *outputs)


def with_recorder(command: Sequence[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment in which to start a worker afresh, so that it reports its imports to the standby."""
    standby = standby_directory(environment)
    variables = _for_worker(environment)
    if standby is None or not is_python(command[0]) or os.pathsep in HOOK or not Path(HOOK).is_dir():
        return variables
    options = takewhile(lambda word: word.startswith("-") and word != "-m", command[1:])
    if any(re.fullmatch("-[a-zA-Z]*[EIS][a-zA-Z]*", option) for option in options):  # Python would not run the hook
        return variables
    python_path = os.pathsep.join(filter(None, (HOOK, variables.get("PYTHONPATH"))))
    return {**variables, "PYTHONPATH": python_path, RECORD_IN: str(standby)}


def _for_worker(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables without the standby's, since a job that the worker starts must not use this standby."""
    variables = dict(environment)
    if variables.pop(STANDBY, None) and variables.get("PYTHONPATH") == "":  # the recorder treats "" as unset
        del variables["PYTHONPATH"]
    return variables
