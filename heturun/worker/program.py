"""Find a script, module or console script on this host, and run it as Python would."""

import builtins
import os
import pkgutil
import runpy
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

from heturun.name_clash import exit_if_library_is_hidden
from pipeline.core.frame_stack import with_room_for_callees
from pipeline.core.python_command import EXECUTABLE, OPTION_OF_ENTRY, TRAINER_ENTRY, interpreter_of, is_this_python
from pipeline.errors import UserError

PROBE_S = 120  # long enough for an interpreter to start from a slow network file system


@dataclass(frozen=True)
class Program:
    """A Python program with its arguments.

    Attributes:
        name: the path of a script, or the name of a module.
        interpreter: the Python that an executable script names, with its options.
    """

    name: str
    arguments: Sequence[str]
    is_module: bool = False
    interpreter: Sequence[str] = ()

    def switch_interpreter(self, entry: str) -> None:
        """Replace this process by the module `entry` in the program's own interpreter, if that interpreter differs."""
        if not self.interpreter:
            return
        python = shutil.which(self.interpreter[0])
        if python is None:
            raise UserError(f"{self.name} needs {self.interpreter[0]}, which is not installed; reinstall the program")
        options = self.interpreter[1:]
        if options or not is_this_python(python):
            os.execv(python, [python, *options, "-m", entry, self.name, *self.arguments])

    def set_import_path(self) -> None:
        """Let a script import the modules next to it, and a module import from the working directory."""
        if sys.flags.isolated or getattr(sys.flags, "safe_path", False):
            return
        if self.is_module:
            sys.path[0] = os.getcwd()
        else:
            sys.path[0] = str(Path(self.name).resolve().parent)
        exit_if_library_is_hidden(sys.path[0], module=self.name if self.is_module else "")

    def source_file(self) -> Path | None:
        """Return the program's file, if it can be found without importing anything."""
        paths = [Path(self.name)]
        if self.is_module:
            paths = [Path(directory, *self.name.split(".")).with_suffix(".py") for directory in sys.path]
        return next((path for path in paths if path.is_file()), None)

    def leave_to_python_if_missing(self) -> None:
        """If the module is missing, replace this process by `python -m`, so that Python gives its usual error."""
        if self.is_module and find_spec(self.name.partition(".")[0]) is None:
            os.execv(sys.executable, [sys.executable, "-m", self.name, *self.arguments])

    @with_room_for_callees
    def run(self) -> None:
        """Run the program as `__main__`. It remains `__main__` for threads and exit handlers that pickle classes."""
        sys.argv = [self.name, *self.arguments]
        if self.is_module and not _has_module(self.name):
            raise UserError(f"there is no module {self.name}; check its name, and install it on every host")
        main = ModuleType("__main__")
        vars(main)["__builtins__"] = builtins
        sys.modules["__main__"] = main
        # runpy's public functions put the earlier `__main__` back when they return.
        run_as_main = runpy._run_module_as_main  # type: ignore[attr-defined]
        if self.is_module:
            run_as_main(self.name)
            return

        path = os.path.abspath(self.name)
        sys.argv[0] = path
        if pkgutil.get_importer(path) is not None:  # a directory or a zip file
            sys.path.insert(0, path)
            run_as_main("__main__", alter_argv=False)
            return
        with open(path, "rb") as file:
            code = pkgutil.read_code(file) or compile(Path(path).read_bytes(), path, "exec", dont_inherit=True)
        vars(main).update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
        exec(code, vars(main))


def find_program(words: Sequence[str], entry: str = TRAINER_ENTRY) -> Program:
    """Return the program of `SCRIPT ...`, `-m MODULE ...` or `[--executable] CONSOLE_SCRIPT ...` after `entry`.

    Raises:
        UserError: there is no such program, or it is not written in Python.
    """
    if len(words) > 1 and words[0] == "-m":
        return Program(words[1], words[2:], is_module=True)
    if len(words) > 1 and words[0] == EXECUTABLE:
        return _executable(words[1], words[2:], entry)
    if not words or words[0].startswith("-"):
        raise UserError(f"nothing to run; pass a script, -m MODULE or a console script after -m {entry}")
    if Path(words[0]).is_file() or Path(words[0], "__main__.py").is_file():
        return Program(words[0], words[1:])
    return _executable(words[0], words[1:], entry)


def check_interpreter(name: str, entry: str) -> None:
    """Raise `UserError` if the Python `name` lacks the module `entry`. A Python that cannot start fails later."""
    python = shutil.which(name)
    if python is None or is_this_python(python):
        return
    probe = [python, "-c", f"import importlib.util; assert importlib.util.find_spec({entry!r})"]
    if subprocess.run(probe, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_S).returncode:
        raise UserError(
            f"{OPTION_OF_ENTRY[entry]}: {python} cannot import {entry}; install this version of heturun for that Python"
        )


def _executable(name: str, arguments: Sequence[str], entry: str) -> Program:
    path = shutil.which(name)
    if path is None and Path(name).is_file():
        raise UserError(f"cannot start {name!r}: it is not an executable on PATH; write python3 {name}")
    if path is None:
        raise UserError(f"cannot start {name!r}: no such script or program; check the path, on every host")
    interpreter = interpreter_of(path)
    if not interpreter:
        flag = OPTION_OF_ENTRY[entry]
        raise UserError(
            f"{flag}: {name} is not a Python program; pass the Python command directly, or remove {flag} and edit "
            f"{name} to run python3 -m {entry} SCRIPT"
        )
    return Program(path, arguments, interpreter=interpreter)


def _has_module(name: str) -> bool:
    """Whether a module exists. Its packages are imported, and an error in one of them is the program's own."""
    package = name.rpartition(".")[0]
    if package and not _has_module(package):
        return False
    try:
        return find_spec(name) is not None
    except ModuleNotFoundError as error:
        if error.name == name:  # the module's parent is not a package, as in -m train.py
            return False
        raise
