"""Repeat a worker's imports, as far as a fork can inherit them, and tell whether they still hold for another worker."""

import ctypes
import importlib
import os
import random
import signal
import sys
import traceback
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.machinery import PathFinder
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.cluster.standby.recorder import READ_LATER, STARTS_MPI, SeedWatch, file_of, file_version, is_library

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"  # if set, `torch.cuda.is_available()` does not start CUDA
_SHAREABLE_FILES = ("/dev/null", "/dev/urandom", "/dev/nvidia")  # NVML opens /dev/nvidia*
_FORK_SAFE_THREADS = ("jemalloc_bg_thd",)  # threads of pyarrow's allocator, which a fork does not need


class Recording(NamedTuple):
    """What a fresh worker has reported.

    Attributes:
        program: the worker's command, up to the script or module.
        environment: its variables at its start, without those that let a process into the job.
        steps: the name and the file of each module to import.
        after_seed: the steps that have begun with `random` seeded.
        path: its `sys.path` when it began to train.
        users_files: the `file_version` of each module that is no library's.
        last_change: the `call_site` at which it first changed a variable that a later import might have read.
        later_changes: the `call_site` at which it first changed each variable of `READ_LATER`.
        changed_before: for each step, the variables of `READ_LATER` that had changed when the step began.
    """

    executable: str
    program: list[str]
    directory: str
    environment: dict[str, str]
    steps: list[tuple[str, str]]
    after_seed: set[str]
    path: list[str]
    users_files: dict[str, tuple[int, ...]]
    last_change: list[tuple[str, int]]
    later_changes: dict[str, list[tuple[str, int]]]
    changed_before: dict[str, set[str]]

    @property
    def interpreter_options(self) -> list[str]:
        return [word for word in self.program[1:-1] if word != "-m"]


class _ProcessState(NamedTuple):
    """What an import must leave as it is."""

    threads: set[str]
    files: set[str]
    handlers: list[object]
    generators: dict[str, object]

    @staticmethod
    def now() -> _ProcessState:
        files = set()
        for descriptor in os.listdir("/proc/self/fd"):
            with suppress(OSError):  # the listing's own descriptor is closed by now
                files.add(os.readlink(f"/proc/self/fd/{descriptor}"))
        generators: dict[str, object] = {}
        if numpy_random := sys.modules.get("numpy.random"):
            _, key, *position = numpy_random.get_state()
            generators["numpy"] = key.tobytes(), position
        if torch := sys.modules.get("torch"):
            generators["torch"] = torch.get_rng_state().tolist()
        handlers: list[object] = [signal.getsignal(number) for number in range(1, signal.SIGRTMIN)]
        return _ProcessState(set(os.listdir("/proc/self/task")), files, handlers, generators)


class Preloader:
    """Imports the steps of a recording in this process, which has the recorded worker's interpreter and environment.

    Attributes:
        variables_read: the environment variables that Python code has read during the imports.
    """

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._installed = _installed_packages()
        self._wanted = {name.partition(".")[0] for name in sys.modules}  # requested packages, found or not
        self._seed_watch = SeedWatch()
        self._wants_mpi = False  # a library may catch the error
        self._versions = dict(recording.users_files)
        self._origins: set[str] = set()  # files of the packages found; a package may replace itself with another
        self.variables_read: set[str] = set()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        self._wanted.add(name.partition(".")[0])
        if path is None and (spec := PathFinder.find_spec(name)) is not None and spec.origin is not None:
            self._origins.add(os.path.realpath(spec.origin))
        if name == STARTS_MPI:
            self._wants_mpi = True
            raise ImportError(f"{name} cannot be preloaded")

    def load(self, name: str, file: str) -> str | None:
        """Import a module. If that makes this process unfit to fork from, return why."""
        if name not in sys.modules:
            modules_before = set(sys.modules)
            before = _ProcessState.now()
            random_state = random.getstate()
            variables_read: set[str] = set()
            try:
                with self._observing(variables_read):
                    importlib.import_module(name)
            except BaseException as error:
                return f"fails with {error!r}"
            self.variables_read |= variables_read
            if changed := variables_read & self._recording.changed_before.get(name, set()):
                return f"reads {min(changed)}, which the script has changed"
            if self._wants_mpi:
                return "starts MPI"
            for new_name in sys.modules.keys() - modules_before:
                new_file = file_of(sys.modules.get(new_name))
                if new_file and not is_library(new_name, new_file):
                    return f"imports {new_file}"
            has_drawn = random.getstate() != random_state  # importing rich draws from `random`
            if self._seed_watch.is_seeded() or (has_drawn and name in self._recording.after_seed):
                return "uses the random module's RNG"
            if problem := _side_effect(before, _ProcessState.now()):
                return problem
        if os.path.realpath(file_of(sys.modules.get(name))) != os.path.realpath(file):
            return f"loads a file other than {file}"
        return None

    @contextmanager
    def _observing(self, variables_read: set[str]) -> Iterator[None]:
        """Note the modules and variables that the body asks for, and keep its `is_available()` from starting CUDA."""
        environ_class = type(os.environ)
        get_variable = environ_class.__getitem__

        reads = defaultdict(set)  # calling code -> the variables that it has read

        def note_and_get(environ: Any, name: Any) -> Any:
            callers = tuple(frame.f_code for frame, _ in islice(traceback.walk_stack(sys._getframe(1)), 3))
            reads[callers].add(os.fsdecode(name))
            return get_variable(environ, name)

        variables = set(os.environ)
        lacks_check = NVML_CHECK not in os.environ
        os.environ.setdefault(NVML_CHECK, "1")
        sys.meta_path.insert(0, self)
        environ_class.__getitem__ = note_and_get  # type: ignore[method-assign]
        try:
            yield
        finally:
            environ_class.__getitem__ = get_variable  # type: ignore[method-assign]
            sys.meta_path.remove(self)
            if lacks_check:
                os.environ.pop(NVML_CHECK, None)
        for names in reads.values():
            if not names >= variables:  # a copy of all variables is for a subprocess, or to restore them
                variables_read |= names

    def note_versions(self, started_ns: int) -> bool:
        """Remember the imported files; return False if any has changed since `started_ns`, maybe after its import."""
        files = {sys.executable, *self._origins, *map(file_of, list(sys.modules.values()))} - {""}
        versions = {file: file_version(file) for file in files}
        self._versions.update(versions)
        return all(version[0] < started_ns for version in versions.values())

    def is_read_at_import(self, variable: str) -> bool:
        """Return whether the preloaded libraries may depend on a variable."""
        return variable in self.variables_read or not variable.startswith(READ_LATER)

    def difference(self, command: Sequence[str], directory: str, environment: Mapping[str, str]) -> str | None:
        """Return why a process that is started like this might import something else, or differently."""
        recording = self._recording
        if list(command[: len(recording.program)]) != recording.program:
            return "it has a different command"
        if not os.path.isdir(directory) or not os.path.exists(recording.directory):
            return "its directory is missing"
        if not os.path.samefile(directory, "."):
            return "it has a different directory"
        for name, _ in sorted(environment.items() ^ recording.environment.items()):
            if self.is_read_at_import(name):
                return f"it has a different {name}"
        if _installed_packages() != self._installed:
            return "a package has been installed or removed"
        for file, version in self._versions.items():
            if file_version(file) != version:
                return f"{file} has changed"
        return self._hidden_library()

    def _hidden_library(self) -> str | None:
        """Return a message if a module of the user's has the name of a module that the libraries have asked for."""
        for directory in self._recording.path:
            if is_library("", directory + os.sep):
                continue
            PathFinder.invalidate_caches()
            for name in self._wanted & {entry.partition(".")[0] for entry in _entries(directory)}:
                spec = PathFinder.find_spec(name, [directory])
                if spec is None or spec.origin is None or name in ("__main__", "sitecustomize"):
                    continue
                origin = os.path.realpath(spec.origin)
                if origin not in self._origins and origin != os.path.realpath(file_of(sys.modules.get(name))):
                    return f"{spec.origin} has the same name as a preloaded module"
        return None


def _entries(directory: str) -> set[str]:
    try:
        return set(os.listdir(directory)) - {"__pycache__"}
    except OSError:
        return set()


def _installed_packages() -> dict[str, set[str]]:
    directories = [entry for entry in sys.path if entry.endswith(("site-packages", "dist-packages"))]
    return {directory: _entries(directory) for directory in directories}


def _side_effect(before: _ProcessState, after: _ProcessState) -> str | None:
    """Return what an import has done that a fork would lack, or would share with the other forks."""
    if _has_started_cuda():
        return "starts CUDA"
    if after.threads - before.threads and _has_threads_after_fork():
        return "starts a thread"
    for file in after.files - before.files:
        if not file.startswith(_SHAREABLE_FILES):
            return f"keeps {file} open"
    if after.handlers != before.handlers:
        return "handles a signal"
    for name, state in before.generators.items():
        if after.generators[name] != state:
            return f"uses the RNG of {name}"
    if _has_fixed_seed():
        return "sets a seed"
    return None


def _has_started_cuda() -> bool:
    cuda = sys.modules.get("torch.cuda")
    if cuda is not None and cuda.is_initialized():
        return True
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == 0)  # the call fails before cuInit


def _has_threads_after_fork() -> bool:
    """Return whether threads remain after forking. OpenBLAS ends its threads first; a child would hang on OpenMP's."""
    pid = os.fork()
    if not pid:
        os._exit(0)
    os.waitpid(pid, 0)
    names = []
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # the thread has just ended
            names.append((task / "comm").read_text().strip())
    return sum(name not in _FORK_SAFE_THREADS for name in names) > 1


def _has_fixed_seed() -> bool:
    """Return whether a generator has been seeded, which the same import may have created."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.initial_seed() < 2**32:  # a seed that torch draws has 64 bits
        return True
    numpy_random = sys.modules.get("numpy.random")
    return numpy_random is not None and numpy_random.mtrand._rand._bit_generator._seed_seq is None
