"""The standby's process. Its standard input is a pipe from its owner, and it ends when the pipe closes.

    wait for a recording ══► import its steps ──► serve ── something has changed ══► wait for a recording
                               ║      ▲
                               ╚══════╝  a step is unfit: again, with the steps before it

A double line is an `exec`, which forgets all imports.

The standby needs Linux 5.3, for pidfds. It never gets the job's key: an agent hands the key to each fork. The file
`log` in its directory names the import at which preloading has stopped.
"""

import fcntl
import gc
import marshal
import os
import posix
import select
import shutil
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from pipeline.cluster.process_tree import PR_SET_CHILD_SUBREAPER, PR_SET_PDEATHSIG, kill_orphans, prctl
from pipeline.cluster.standby import protocol
from pipeline.cluster.standby.owner import CLAIMED, HURRY, POLL_S, SOCKET, standby_arguments
from pipeline.cluster.standby.preloading import Preloader, Recording
from pipeline.cluster.standby.recorder import READ_LATER, RECORDING, call_site, load_environment, watch_variables
from pipeline.cluster.standby.server import PADDING, Call, ForkServer, become, run_program, show_command
from pipeline.core.gc_freeze import freeze_objects

OWNER = 0  # the descriptor of the pipe
FIRST_TO_KILL = 1000  # the OOM killer's score, while no worker depends on the standby
LOW_PRIORITY = 10  # added to the nice value
_OOM_SCORE = Path("/proc/self/oom_score_adj")
_PADDING_VARIABLE = "HETURUN_PADDING"


class _Standby:
    """The standby's state. `delay_s` is how long a worker must have trained before its imports are repeated."""

    def __init__(self, directory: Path, delay_s: float) -> None:
        self._directory = directory
        self._delay_s = delay_s
        self._oom_score = int(_OOM_SCORE.read_text())

    def end_with_owner(self) -> None:
        """Exit when the pipe closes, even in the middle of an import."""
        signal.signal(signal.SIGIO, lambda *_: self._exit_if_alone())
        fcntl.fcntl(OWNER, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(OWNER, fcntl.F_SETFL, os.O_ASYNC)
        self._exit_if_alone()

    def _exit_if_alone(self) -> None:
        if select.select([OWNER], [], [], 0)[0] or not self._directory.exists():
            shutil.rmtree(self._directory, ignore_errors=True)  # a killed owner cannot remove the directory
            os._exit(0)

    def _start_again(self, interpreter: list[str], environment: dict[str, str], *more: str) -> NoReturn:
        fcntl.fcntl(OWNER, fcntl.F_SETFL, 0)  # SIGIO has no handler for a moment
        _set_oom_score(self._oom_score)
        arguments = standby_arguments(self._directory, self._delay_s)
        os.execve(interpreter[0], [*interpreter, *arguments, *more], environment)

    def _is_hurried(self) -> bool:
        return (self._directory / HURRY).exists()

    def _read_recording(self) -> Recording:
        fields = marshal.loads((self._directory / CLAIMED).read_bytes())
        fields["environment"] = load_environment(str(self._directory), fields["environment"])
        return Recording(**fields)

    def wait_for_recording(self) -> NoReturn:
        (self._directory / CLAIMED).unlink(missing_ok=True)
        path = self._directory / RECORDING
        while not path.exists():
            self._sleep()
        due = time.monotonic() + self._delay_s
        while time.monotonic() < due and not self._is_hurried():
            self._sleep()
        path.rename(self._directory / CLAIMED)
        recording = self._read_recording()
        self._begin_imports(recording, len(recording.steps))

    def _sleep(self) -> None:
        time.sleep(POLL_S)
        self._exit_if_alone()

    def _begin_imports(self, recording: Recording, steps: int) -> NoReturn:
        if not steps:
            self._forget_imports(recording)
        os.chdir(recording.directory)
        environment = {**_without_rank(recording.environment), _PADDING_VARIABLE: PADDING}
        room_for_command = " " * 2048
        interpreter = [recording.executable, *recording.interpreter_options]
        self._start_again(interpreter, environment, str(steps), room_for_command)

    def _forget_imports(self, recording: Recording) -> NoReturn:
        self._start_again([sys.executable], _without_rank(recording.environment))

    def import_and_serve(self, steps: int, started_ns: int) -> None:
        """Import the recorded steps and serve; returns only in a fork, which is then ready to run its program."""
        recording = self._read_recording()
        del os.environ[_PADDING_VARIABLE]
        # Setting a variable copies it out of the range that a fork overwrites, to which a library might keep a pointer.
        os.environ.update({**recording.environment, **os.environ})
        _set_oom_score(FIRST_TO_KILL)
        fresh_state = protocol.inherited_state()
        preloader = self._import(recording, steps)
        if not preloader.note_versions(started_ns):
            self._forget_imports(recording)
        changed_state = {
            name: value for name, value in protocol.inherited_state().items() if value != fresh_state[name]
        }
        set_by_imports = dict(os.environ.items() - recording.environment.items())
        unset_by_imports = recording.environment.keys() - os.environ.keys()

        call = self._serve(recording, preloader)
        call.request.update(changed_state)  # such as a limit that a library has raised
        _become_worker(call, recording)
        environment = dict(os.environ)
        os.environ.update(set_by_imports)
        for name in unset_by_imports:
            os.environ.pop(name, None)
        _start_afresh_on_change(recording, preloader, environment)

    def _import(self, recording: Recording, steps: int) -> Preloader:
        preloader = Preloader(recording)
        priority = os.getpriority(os.PRIO_PROCESS, 0)
        yields = _may_regain(priority)
        gc.disable()
        for index, (name, file) in enumerate(recording.steps[:steps]):
            if yields:
                os.setpriority(os.PRIO_PROCESS, 0, priority if self._is_hurried() else priority + LOW_PRIORITY)
            problem = preloader.load(name, file)
            if yields:
                os.setpriority(os.PRIO_PROCESS, 0, priority)
            if problem is not None:
                print(f"importing {name} {problem}, so only the modules imported before it are preloaded", flush=True)
                self._begin_imports(recording, index)
        watched = sorted(name for name in preloader.variables_read if name.startswith(READ_LATER))
        print(f"preloaded {len(sys.modules)} modules, whose imports read the environment variables {watched}")
        freeze_objects()  # a collection in a fork would copy their pages
        gc.enable()
        sys.stdout.flush()
        sys.stderr.flush()
        return preloader

    def _serve(self, recording: Recording, preloader: Preloader) -> Call:
        """Answer requests for forks; returns only in a fork."""
        fcntl.fcntl(OWNER, fcntl.F_SETFL, 0)
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # after a signal to the whole job, the forks may still save
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        identity = protocol.process_identity()
        server = ForkServer(self._directory / SOCKET, OWNER, on_idle=kill_orphans)
        (self._directory / CLAIMED).unlink()
        while (call := server.next_call()) is not None:
            request = call.request
            environment = {os.fsdecode(name): os.fsdecode(value) for name, value in request["environment"].items()}
            difference = preloader.difference(request["orig_argv"], request["directory"], environment)
            if request["identity"] != identity or request["cores"] != os.sched_getaffinity(0):
                difference = "it has different cores, namespaces or control groups"
            if difference is not None:
                server.stop_listening()
                server.decline(call, difference)
                break
            _set_oom_score(self._oom_score)
            if server.fork(call):
                return call
        server.stop_listening()
        server.wait_for_forks()
        kill_orphans()
        self._exit_if_alone()
        self._forget_imports(recording)


def _without_rank(environment: dict[str, str]) -> dict[str, str]:
    """Return the variables with which the standby is started, so that nobody takes it for a worker."""
    return {name: value for name, value in environment.items() if not name.startswith(READ_LATER)}


def _set_oom_score(score: int) -> None:
    with suppress(OSError):  # a sandbox may forbid it
        _OOM_SCORE.write_text(str(score))


def _may_regain(priority: int) -> bool:
    """Return whether this process may return to `priority` from a lower one, which its forks would otherwise keep."""
    try:
        os.setpriority(os.PRIO_PROCESS, 0, priority - 1)
    except OSError:
        return False
    os.setpriority(os.PRIO_PROCESS, 0, priority)
    return priority > -20


def _become_worker(call: Call, recording: Recording) -> None:
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    command = call.request["orig_argv"]
    first_argument = "-m" if recording.program[-2] == "-m" else recording.program[-1]
    of_interpreter = {
        "executable": sys.executable,
        "argv": [first_argument, *command[len(recording.program) :]],
        "path": list(sys.path),
        "streams": protocol.describe_streams([sys.__stdin__, sys.__stdout__, sys.__stderr__]),
    }
    become({**call.request, **of_interpreter}, call.files)
    show_command(command)


def _start_afresh_on_change(recording: Recording, preloader: Preloader, environment: dict[str, str]) -> None:
    """Run the command anew in this process if its script sets a variable earlier than the recorded worker's did.

    Such a change may depend on the worker's rank or arguments, and comes too late for the preloaded libraries.
    """
    pid = os.getpid()
    command = list(sys.orig_argv)

    def before_change(variable: str) -> None:
        if not preloader.is_read_at_import(variable) or call_site() == recording.later_changes.get(variable):
            return
        is_as_recorded = call_site() == recording.last_change
        if is_as_recorded or os.getpid() != pid or _has_connection():
            stop_watching()
            return
        os.write(
            2, f"heturun: this worker starts as a fresh process, since it sets {variable}\n".encode(errors="replace")
        )
        os.chdir(recording.directory)
        posix.execve(sys.executable, command, environment)  # --trainer would follow `os.execve` as a new program

    stop_watching = watch_variables(before_change)


def _has_connection() -> bool:
    """Return whether this worker has a socket. It is then past its imports, and other processes may rely on it."""
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the listing's own descriptor is closed by now
            if os.readlink(descriptor).startswith("socket:"):
                return True
    return False


def main(started_ns: int) -> None:
    """Take DIRECTORY DELAY_S from the command line, and then STEPS if a recording has been claimed."""
    directory, delay_s, *more = sys.argv[1:]
    standby = _Standby(Path(directory), float(delay_s))
    standby.end_with_owner()
    if not more:
        standby.wait_for_recording()
    standby.import_and_serve(int(more[0]), started_ns)
    run_program()
