"""Python files of the user's own: where a name may stand on a command line, FILE.py:NAME may stand too.

    --sync ring.py:Ring       ring.py lies in the working directory, else beside the script; Ring is what it defines

Every mistake is one line: no such file or name, an error in its Python with its line, something of another kind.
"""

from __future__ import annotations

import ast
import inspect
import re
import runpy
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from pipeline.errors import UserError

T = TypeVar("T")
PLUGIN_SYNTAX = "FILE.py:NAME"
_ONE_AT_A_TIME = threading.RLock()  # a file that runs changes sys.path for its while, and a worker may be a thread


def is_plugin(given: str) -> bool:
    """Whether this is FILE.py:NAME, and no name of a table."""
    return re.fullmatch(r".+\.py:\w+", given) is not None


def load_object(given: str, *, option: str) -> Any:
    """What a file of the user's own has under a name.

    Args:
        given: FILE.py:NAME. option: where it was given, as "--sync".

    Raises:
        UserError: no such file, no such name in it, or an error in its Python.
    """
    file, _, name = given.rpartition(":")
    path = find(file, search_directories(), given=f"{option} {given}", option=option)
    defined = run(path)
    if name not in defined:
        own = [key for key, value in defined.items() if getattr(value, "__module__", None) == defined["__name__"]]
        raise UserError(f"{option} {given}: {path} has no {name}; it has {', '.join(own) or 'nothing of its own'}")
    return defined[name]


def search_directories(script: Path | None = None) -> tuple[Path, ...]:
    """Where a file is looked for: in the working directory, then beside the script (None: the one that runs)."""
    return Path(), (Path(sys.argv[0]) if script is None else script).parent


def search(file: str, folders: Sequence[Path]) -> Path | None:
    """The file in the first of these folders that has it."""
    return next((folder / file for folder in folders if (folder / file).is_file()), None)


def find(file: str, folders: Sequence[Path], *, given: str, option: str) -> Path:
    """The same; it is a mistake if none has it, and `given` begins the complaint."""
    path = search(file, folders)
    if path is None:
        raise UserError(f"{given}: there is no file {folders[-1] / file}; give {option} {PLUGIN_SYNTAX}")
    return path


def run(path: Path) -> dict[str, Any]:
    """The names that a Python file defines; an error in it is a `UserError` with its line."""
    try:
        with _ONE_AT_A_TIME, _importing_from(path.parent):
            return runpy.run_path(str(path))
    except UserError as error:
        raise UserError(f"{path}: {error}") from error
    except Exception as error:
        line = _line_in(path, error)
        message = error.msg if isinstance(error, SyntaxError) else str(error)
        raise UserError(f"{path}{line}: {type(error).__name__}: {' '.join(message.split())}") from error


@contextmanager
def _importing_from(directory: Path) -> Iterator[None]:
    """A file may import its neighbours."""
    before = list(sys.path)
    sys.path.insert(0, str(directory))
    try:
        yield
    finally:
        sys.path[:] = before


def _line_in(path: Path, error: Exception) -> str:
    """ ", line 7", if the error arose in that file."""
    if isinstance(error, SyntaxError):
        return f", line {error.lineno}"
    lines, step = [], error.__traceback__
    while step is not None:
        if step.tb_frame.f_code.co_filename == str(path):
            lines.append(step.tb_lineno)
        step = step.tb_next
    return f", line {lines[-1]}" if lines else ""


def load_plugin(given: str, *, option: str, offered: Mapping[str, Any]) -> Callable[[], Any]:
    """A function, or class, of a file of the user's own, with those values that it asks for by name.

    Args:
        given: FILE.py:NAME. option: where it was given, as "--model". offered: the values, by name.

    Raises:
        UserError: as `load_object`; or it is no function, or asks for what is not offered.
    """
    function = load_object(given, option=option)
    if not callable(function):
        raise UserError(f"{option} {given} is {function!r:.60}; write a function")
    parameters = inspect.signature(function).parameters.values()
    if any(each.kind is each.VAR_KEYWORD for each in parameters):
        return partial(function, **offered)
    asked = [each for each in parameters if each.kind is not each.VAR_POSITIONAL]
    for each in asked:
        if each.default is each.empty and each.name not in offered:
            raise UserError(f"{option} {given} asks for {each.name}; it can have {', '.join(offered)}")
    return partial(function, **{each.name: offered[each.name] for each in asked if each.name in offered})


def read_constant(given: str, attribute: str, otherwise: T, *, folders: Sequence[Path]) -> T:
    """What the file of FILE.py:NAME says of an attribute of NAME; the file is read, and not run.

    class Ring:                     def ring(settings): ...
        elastic = False             ring.elastic = False
    """
    file, _, name = given.rpartition(":")
    path = search(file, folders)
    try:
        body = [] if path is None else ast.parse(path.read_bytes()).body
    except (OSError, SyntaxError, ValueError):  # whoever runs it will say so
        return otherwise
    for node in body:
        if isinstance(node, ast.ClassDef) and node.name == name:
            otherwise = _last_value(node.body, attribute, otherwise)
    return _last_value(body, f"{name}.{attribute}", otherwise)


def _last_value(body: list[ast.stmt], target: str, otherwise: T) -> T:
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Constant):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            if target in map(ast.unparse, targets):
                otherwise = node.value.value  # type: ignore[assignment]
    return otherwise
