"""Load plugins: wherever an option takes a registered name, it also takes FILE.py:NAME.

    --sync ring.py:Ring             Ring from ring.py, in the working directory or else next to the script
    --sync ring.py:Ring:hops=2      the same, called with a keyword argument

Every failure is a one-line `UserError`: a missing file or name, an exception in the file, or an object of the wrong
kind.
"""

import ast
import inspect
import re
import runpy
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType, ModuleType
from typing import Any

from pipeline.core.signatures import signature_of
from pipeline.errors import UserError

PLUGIN_SYNTAX = "FILE.py:NAME"
_PLUGIN = re.compile(r"(.+?\.py):(\w+)(?::(.*))?")
_RUN_LOCK = threading.RLock()  # running a file changes sys.path, and workers may be threads
_loaded_files: set[str] = set()


def is_plugin(given: str) -> bool:
    """Return whether a value has the form FILE.py:NAME, with or without a further colon and arguments."""
    return _PLUGIN.fullmatch(given) is not None


def split_plugin(given: str) -> tuple[str, str, str]:
    """Return a plugin's file, its name, and the text of its arguments.

    >>> split_plugin("ring.py:Ring:hops=2,mode='a:b'")
    ('ring.py', 'Ring', "hops=2,mode='a:b'")
    """
    match = _PLUGIN.fullmatch(given)
    if match is None:
        file, _, name = given.rpartition(":")
        return file, name, ""
    return match[1], match[2], match[3] or ""


def plugin_keywords(given: str, *, option: str) -> dict[str, Any]:
    """Return the keyword arguments of FILE.py:NAME:key=value,...

    Raises:
        UserError: they are not Python literals.
    """
    _, _, text = split_plugin(given)
    with suppress(SyntaxError, ValueError, TypeError):
        call = ast.parse(f"f({text})", mode="eval").body
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Name) and not call.args:
            keywords = {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords if keyword.arg}
            if len(keywords) == len(call.keywords):
                return keywords
    raise UserError(
        f"{option} {given}: expected different keywords with Python literals after the name; "
        "write them as in \"FILE.py:NAME:alpha=0.3,mode='ring'\""
    )


def load_object(given: str, *, option: str, takes_arguments: bool = False) -> Any:
    """Run a plugin's file and return the object that it names.

    Args:
        given: FILE.py:NAME.
        option: the option that named the plugin, such as "--sync", for error messages.
        takes_arguments: whether `given` may end with keyword arguments, which `bind_plugin` then binds.

    Raises:
        UserError: the file or the name does not exist, or the file raises an exception.
    """
    file, name, arguments = split_plugin(given)
    if arguments and not takes_arguments:
        raise UserError(f"{option} {given}: this option passes no arguments; use {option} {file}:{name}")
    path = find(file, search_directories(), given=f"{option} {given}", option=option)
    defined = run(path)
    _loaded_files.add(str(path.absolute()))
    if name not in defined:
        available = [key for key, value in defined.items() if getattr(value, "__module__", None) == defined["__name__"]]
        raise UserError(
            f"{option} {given}: {path} does not define {name}; it defines "
            f"{', '.join(available) or 'no function or class'}"
        )
    return defined[name]


def plugin_files() -> list[str]:
    """Return the files that `load_object` has run. They are not modules, so `sys.modules` does not list them."""
    return sorted(_loaded_files)


def search_directories(script: Path | None = None) -> tuple[Path, ...]:
    """Return where to look for plugins: the working directory, then the directory of `script` (default: argv[0])."""
    return Path(), (Path(sys.argv[0]) if script is None else script).parent


def search(file: str, folders: Sequence[Path]) -> Path | None:
    """Return the path of `file` in the first directory that has it, or None."""
    return next((directory / file for directory in folders if (directory / file).is_file()), None)


def find(file: str, folders: Sequence[Path], *, given: str, option: str) -> Path:
    """Like `search`, but raise a `UserError` that starts with `given` if the file is not found."""
    path = search(file, folders)
    if path is None:
        raise UserError(f"{given}: there is no file {folders[-1] / file}; use {option} {PLUGIN_SYNTAX}")
    return path


def run(path: Path, *, modules: Mapping[str, ModuleType] = MappingProxyType({})) -> dict[str, Any]:
    """Run a Python file and return its globals; an exception becomes a `UserError` with the line number.

    Args:
        modules: name -> the module that the file gets if it imports that name.
    """
    try:
        with _RUN_LOCK, _importing_from(path.parent), _providing(modules):
            return runpy.run_path(str(path))
    except UserError as error:
        raise UserError(f"{path}: {error}") from error
    except Exception as error:
        line = _line_in(path, error)
        message = error.msg if isinstance(error, SyntaxError) else str(error)
        raise UserError(f"{path}{line}: {type(error).__name__}: {' '.join(message.split())}") from error


@contextmanager
def _importing_from(directory: Path) -> Iterator[None]:
    """Put `directory` on `sys.path` temporarily, so that a plugin can import the files next to it."""
    before = list(sys.path)
    sys.path.insert(0, str(directory))
    try:
        yield
    finally:
        sys.path[:] = before


@contextmanager
def _providing(modules: Mapping[str, ModuleType]) -> Iterator[None]:
    hidden = {name: sys.modules[name] for name in modules if name in sys.modules}
    sys.modules.update(modules)
    try:
        yield
    finally:
        for name in modules:
            sys.modules.pop(name, None)
        sys.modules.update(hidden)


def _line_in(path: Path, error: Exception) -> str:
    """Return ", line N" if the error arose in the file `path`, else ""."""
    if isinstance(error, SyntaxError):
        return f", line {error.lineno}"
    lines = []
    step = error.__traceback__
    while step is not None:
        if step.tb_frame.f_code.co_filename == str(path):
            lines.append(step.tb_lineno)
        step = step.tb_next
    return f", line {lines[-1]}" if lines else ""


def load_plugin(
    given: str, *, option: str, offered: Mapping[str, Any], takes_arguments: bool = False
) -> Callable[[], Any]:
    """Load a plugin's function or class, and bind those of the `offered` values that it has parameters for.

    Args:
        given: FILE.py:NAME.
        option: the option that named the plugin, such as "--model", for error messages.
        offered: the available arguments, by name.
        takes_arguments: whether `given` may end with keyword arguments, which override the offered values.

    Raises:
        UserError: as for `load_object`; or the object is not callable, or requires an argument that is not offered.
    """
    loaded = load_object(given, option=option, takes_arguments=takes_arguments)
    return bind_plugin(loaded, given, option=option, offered=offered)


def bind_plugin(function: Any, given: str, *, option: str, offered: Mapping[str, Any]) -> Callable[[], Any]:
    """Bind an object that `load_object` has returned, as `load_plugin` does."""
    if not callable(function):
        raise UserError(f"{option} {given}: expected a function, but got {function!r:.60}")
    keywords = plugin_keywords(given, option=option)
    offered = {**offered, **keywords}
    parameters = _parameters(function)
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        return partial(function, **offered)
    named = {parameter.name: parameter for parameter in parameters if parameter.kind is not parameter.VAR_POSITIONAL}
    for name in keywords:
        if name not in named:
            raise UserError(f"{option} {given}: it has no parameter {name}; it takes {', '.join(named) or 'none'}")
    for name, parameter in named.items():
        if parameter.default is parameter.empty and name not in offered:
            raise UserError(
                f"{option} {given} requires the argument {name}, which heturun cannot supply; "
                f"the available arguments are {', '.join(offered)}"
            )
    return partial(function, **{name: offered[name] for name in named if name in offered})


def _parameters(function: Any) -> list[inspect.Parameter]:
    """Return a callable's parameters, skipping the placeholder `__init__` that a class inherits from a Protocol."""
    if inspect.isclass(function) and getattr(function.__init__, "__module__", None) == "typing":
        inits = (vars(base)["__init__"] for base in function.__mro__ if "__init__" in vars(base))
        init = next(candidate for candidate in inits if getattr(candidate, "__module__", None) != "typing")
        return [] if init is object.__init__ else list(signature_of(init).parameters.values())[1:]
    return list(signature_of(function).parameters.values())


def read_constant[T](given: str, attribute: str, otherwise: T, *, directories: Sequence[Path]) -> T:
    """Return a constant attribute of a plugin, or `otherwise`, by parsing its file without running it.

    Both of these forms are recognised:

        class Ring:                     def ring(settings): ...
            elastic = False             ring.elastic = False
    """
    file, name, _ = split_plugin(given)
    path = search(file, directories)
    try:
        body = [] if path is None else ast.parse(path.read_bytes()).body
    except OSError, SyntaxError, ValueError:  # reported when the file is run
        return otherwise
    for node in body:
        if isinstance(node, ast.ClassDef) and node.name == name:
            otherwise = _last_value(node.body, attribute, otherwise)
    return _last_value(body, f"{name}.{attribute}", otherwise)


def _last_value[T](body: list[ast.stmt], target: str, otherwise: T) -> T:
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Constant):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            if target in map(ast.unparse, targets):
                otherwise = node.value.value  # type: ignore[assignment]
    return otherwise
