"""Record which libraries a fresh worker imports, and in which order, until it begins to train.

A fork finds those libraries imported before its script's first line. So the list ends where the script does something
that a later import might notice:

    it changes a variable that is not among `READ_LATER`, the working directory, or torch's default dtype
    it puts a function or class of its own into a library's module
    it loads a module of the user's that is compiled or mentions `sys.modules`

This file runs before the script, and so imports nothing of heturun's, and little else.
"""

from __future__ import annotations

import marshal
import os
import random
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import Any

RECORD_IN = "HETURUN_RECORD_IN"  # the standby's directory
RECORDING = "recording"
# Variables may hold secrets, so workers append theirs to a file in the memory of the standby's owner.
ENVIRONMENTS = "environments"  # the file that holds that file's path
HOOK = os.path.join(os.path.dirname(__file__), "hook")
# Prefixes of variables that no compiled code reads while it is loaded. The standby observes reads by Python code.
READ_LATER = (
    "HETURUN_", "RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_", "PMI", "PRTE_", "OMPI_", "OPAL_",
    "MV2_", "GLOO_", "NCCL_", "TORCH_NCCL_", "KINETO_", "TOKENIZERS_", "ACCELERATE_", "WANDB_", "MLFLOW_",
    "HF_DEACTIVATE_ASYNC_LOAD", "SSH_", "XDG_SESSION_",
)  # fmt: skip
STARTS_MPI = "mpi4py.MPI"  # importing this module connects to the other ranks
# Prefixes of the variables that let a process into the job.
_ADMITTING = ("HETURUN_KEY", "HETURUN_CONTROL", "MASTER_", "PMI", "PRTE_", "OMPI_")
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep


def file_of(module: object) -> str:
    """Return a module's file, or "", without waking a lazy module."""
    if not issubclass(type(module), type(sys)):
        return ""
    file = object.__getattribute__(module, "__dict__").get("__file__")
    return file if isinstance(file, str) and os.path.isabs(file) else ""


def is_library(name: str, file: str) -> bool:
    """Return whether a module may be preloaded. The package `heturun` may not, since its import depends on the rank."""
    package = name.partition(".")[0]
    if package in ("heturun", "__main__", "__mp_main__"):
        return False
    if package in ("pipeline", "_remote_module_non_scriptable"):  # torch generates the second
        return True
    return file.startswith(_STANDARD_LIBRARY) or "/site-packages/" in file or "/dist-packages/" in file


def file_version(path: str) -> tuple[int, ...]:
    """Return numbers that change when a file is edited or replaced; the first is the change's time, in nanoseconds."""
    try:
        status = os.stat(path)
    except OSError:
        return (0,)
    return status.st_ctime_ns, status.st_mtime_ns, status.st_size, status.st_ino


class SeedWatch:
    """Tells whether `random` has been seeded from now on. Until then, a draw from it changes nothing that matters."""

    def __init__(self) -> None:
        self._twin = random.Random()
        self._twin.setstate(random.getstate())
        self._is_seeded = False

    def is_seeded(self) -> bool:
        # A Mersenne Twister renews its words after one draw per word. The state's last item is its position.
        words = random.getstate()[1][:-1]
        for _ in range(0 if self._is_seeded else 100):
            if self._twin.getstate()[1][:-1] == words:
                return False
            self._twin.getrandbits(32 * len(words))
        self._is_seeded = True
        return True


def _frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _library_being_imported() -> str | None:
    """Return the outermost module of a library whose import has led to this call."""
    outermost = None
    for frame in _frames():
        if frame.f_code.co_name == "<module>":
            name = str(frame.f_globals.get("__name__"))
            if is_library(name, frame.f_code.co_filename):
                outermost = name
    return outermost


def call_site() -> list[tuple[str, int]]:
    """Return the files and lines that have led to this call, without the frames in which a fork differs."""
    lines = [(frame.f_code.co_filename, frame.f_lineno) for frame in _frames()]
    return [(file, line) for file, line in lines if _is_in_program(file)]


def _is_in_program(file: str) -> bool:
    """Return whether a frame's file belongs neither to the import system nor to the standby."""
    return not file.startswith("<") and "/cluster/standby/" not in file


def watch_variables(before_change: Callable[[str], None]) -> Callable[[], None]:
    """Report each variable that is about to change, except in a library's import. Return a function that ends this."""
    put = os.putenv
    unset = os.unsetenv

    def report(name: Any, value: Any) -> None:
        variable = os.fsdecode(name)
        new_value = None if value is None else os.fsdecode(value)
        if os.environ.get(variable) != new_value and _library_being_imported() is None:
            before_change(variable)

    def report_and_put(name: Any, value: Any, /) -> None:
        report(name, value)
        put(name, value)

    def report_and_unset(name: Any, /) -> None:
        report(name, None)
        unset(name)

    def end() -> None:
        os.putenv = put
        os.unsetenv = unset

    os.putenv = report_and_put  # `os.environ` calls these
    os.unsetenv = report_and_unset
    return end


def _is_being_imported(name: str) -> bool:
    module = sys.modules.get(name)
    if not file_of(module):
        return False
    return bool(getattr(object.__getattribute__(module, "__dict__").get("__spec__"), "_initializing", False))


def _is_imported_by_pipeline() -> bool:
    importer = next(frame for frame in _frames() if _is_in_program(frame.f_code.co_filename))
    return str(importer.f_globals.get("__name__")).startswith("pipeline.")


class Recorder:
    """An import finder that finds nothing. A step is an import that is not part of a library's import.

    Args:
        program: the command up to its script or module.
    """

    def __init__(self, directory: str, program: list[str], environment: dict[str, str]) -> None:
        self._directory = directory
        self._program = program
        self._environment = environment
        self._pid = os.getpid()
        self._started_ns = time.time_ns()
        self._working_directory = os.getcwd()
        self._steps: list[str] = []
        self._steps_until: dict[str, int] = {}  # module -> number of steps begun when it was first looked for
        self._seed_watch = SeedWatch()
        self._after_seed: set[str] = set()  # the steps that have begun with `random` seeded
        self._has_ended = False
        self._last_change: list[tuple[str, int]] = []  # the `call_site` of the variable change that ended the list
        self._later_changes: dict[str, list[tuple[str, int]]] = {}  # where each variable of `READ_LATER` first changed
        self._changed_before: dict[str, set[str]] = {}  # step -> variables of `READ_LATER` changed before it began
        self._stop_watching = watch_variables(self._before_change)

    def _before_change(self, variable: str) -> None:
        if variable.startswith(READ_LATER):
            self._later_changes.setdefault(variable, call_site())
        else:
            self._has_ended = True
            self._last_change = self._last_change or call_site()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if not self._has_ended and not (self._steps and self._is_in_last_step()):
            self._begin_step(name)
        self._steps_until.setdefault(name, len(self._steps))

    def _is_in_last_step(self) -> bool:
        name = self._steps[-1]
        return _is_being_imported(name) and is_library(name, file_of(sys.modules.get(name)))

    def _begin_step(self, name: str) -> None:
        library = _library_being_imported()  # not None if an earlier finder has found the library
        is_import = any(frame.f_code.co_name == "_find_and_load_unlocked" for frame in list(_frames())[:5])
        if library is None and not is_import:  # the caller only asks whether the module is installed
            return
        if name == STARTS_MPI and library is None and _is_imported_by_pipeline():  # `pipeline` imports MPI on demand
            return
        if self._has_other_settings():
            self._has_ended = True
            return
        step = library or name
        self._steps.append(step)
        self._steps_until.setdefault(step, len(self._steps))
        self._changed_before.setdefault(step, set(self._later_changes))
        if self._seed_watch.is_seeded():
            self._after_seed.add(step)

    def _has_other_settings(self) -> bool:
        if not os.path.exists(self._working_directory) or not os.path.samefile(".", self._working_directory):
            return True
        torch = sys.modules.get("torch")
        return hasattr(torch, "get_default_dtype") and str(torch.get_default_dtype()) != "torch.float32"  # type: ignore[union-attr]

    def finish_recording(self) -> None:
        self._stop_watching()
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]  # an import may be reading the list
        try:
            self._write()
        except Exception as error:  # such as a full disk
            if os.path.isdir(self._directory):
                print(f"heturun: warning: imports will not be preloaded for restarts: {error!r}", file=sys.stderr)

    def _write(self) -> None:
        """Write the fields of `preloading.Recording`, unless the standby could not stand in for this process."""
        files = {name: file for name, module in list(sys.modules.items()) if (file := file_of(module))}
        libraries = {name: file for name, file in files.items() if is_library(name, file)}
        users = {name: file for name, file in files.items() if name not in libraries and not _is_launchers(name, file)}
        versions = {file: file_version(file) for file in users.values()}
        has_our_library = os.path.realpath(__file__).startswith(os.path.dirname(os.path.realpath(files["pipeline"])))
        was_edited = any(version[0] >= self._started_ns for version in versions.values())
        if was_edited or not has_our_library or os.getpid() != self._pid:
            return

        steps = self._steps[: self._independent_steps(libraries, users)]
        values = {
            "executable": sys.executable,
            "program": self._program,
            "directory": self._working_directory,
            "environment": _store_environment(self._directory, self._environment),
            "steps": [(name, libraries[name]) for name in dict.fromkeys(steps) if name in libraries],
            "after_seed": self._after_seed,
            "path": [os.path.abspath(entry) for entry in sys.path if isinstance(entry, str)],
            "users_files": versions,
            "last_change": self._last_change,
            "later_changes": self._later_changes,
            "changed_before": self._changed_before,
        }
        path = os.path.join(self._directory, RECORDING)
        with open(f"{path}.{self._pid}", "wb") as output:
            marshal.dump(values, output)
        os.replace(output.name, path)

    def _independent_steps(self, libraries: dict[str, str], users: dict[str, str]) -> int:
        """Return how many of the steps cannot have been affected by the user's code."""
        limits = [len(self._steps)]
        limits += [index for index, name in enumerate(self._steps) if name in libraries and _is_being_imported(name)]
        for name, file in users.items():
            if _may_notice_imports(file):
                limits.append(self._steps_until.get(name, 0))
        users_files = set(users.values())
        for name in libraries:
            namespace = object.__getattribute__(sys.modules[name], "__dict__")
            if any(_defining_file(value) in users_files for value in list(namespace.values())):
                limits.append(self._steps_until.get(name, 0))
        return min(limits)


def _environments_path(directory: str) -> str:
    with open(os.path.join(directory, ENVIRONMENTS)) as file:
        return file.read()


def _store_environment(directory: str, environment: dict[str, str]) -> int:
    """Hand a worker's variables to the standby's owner, and return the offset for `load_environment`."""
    with open(_environments_path(directory), "ab", buffering=0) as memory:
        size = memory.write(marshal.dumps(environment))
        return memory.tell() - size


def load_environment(directory: str, offset: int) -> dict[str, str]:
    """Return the variables that a recording refers to."""
    with open(_environments_path(directory), "rb") as memory:
        memory.seek(offset)
        return dict(marshal.load(memory))


def _may_notice_imports(file: str) -> bool:
    """Return whether a module of the user's may depend on what has been imported before it."""
    if not file.endswith(".py") or not os.path.isfile(file):
        return True
    with open(file, "rb") as source:
        return b"sys.modules" in source.read()


def _is_launchers(name: str, file: str) -> bool:
    """Return whether a module is part of the package `heturun`; one of its entry modules may be `__main__`."""
    return name.partition(".")[0] == "heturun" or file.startswith(_package_directory("heturun"))


def _package_directory(name: str) -> tuple[str, ...]:
    file = file_of(sys.modules.get(name))
    return (os.path.dirname(file) + os.sep,) if file else ()


def _defining_file(value: Any) -> str:
    """Return the file that defines a function or a class, and "" for other values."""
    if type(value) is type(file_of):
        return str(value.__code__.co_filename)
    if issubclass(type(value), type):
        return file_of(sys.modules.get(str(vars(value).get("__module__"))))
    return ""


def start_recording() -> None:
    """Undo what `client.with_recorder` has done to the environment, and record if Python runs a script or a module."""
    directory = os.environ.pop(RECORD_IN)
    _, _, users_path = os.environ.pop("PYTHONPATH").partition(os.pathsep)
    with open("/proc/self/environ", "rb") as file:  # the environment before any .pth file has run
        entries = [os.fsdecode(entry).partition("=") for entry in file.read().split(b"\0") if entry]
    environment = {name: value for name, _, value in entries if not name.startswith((RECORD_IN, *_ADMITTING))}
    del environment["PYTHONPATH"]
    if users_path:
        os.environ["PYTHONPATH"] = users_path
        environment["PYTHONPATH"] = users_path

    program = sys.orig_argv[: len(sys.orig_argv) - len(sys.argv) + 1]
    if program[-2:-1] == ["-m"] or sys.argv[0].endswith(".py"):
        sys.meta_path.insert(0, Recorder(directory, program, environment))


def is_recording() -> bool:
    return bool(_recorders())


def end_recording() -> None:
    """Hand this worker's imports to the standby, if it has recorded them."""
    for recorder in _recorders():
        recorder.finish_recording()


def _recorders() -> list[Any]:
    # No isinstance: the hook runs its own copy of this module, with its own Recorder class.
    return [finder for finder in sys.meta_path if hasattr(type(finder), "finish_recording")]
