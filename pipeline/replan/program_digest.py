"""A digest of all that decides how a model and its loss run, apart from the values of weights and batches.

    the process    heturun, Python, the installed packages, and the source of every module of the user's
    the objects    all that the model and the loss refer to: attributes, hooks, closures, globals, classes and code

Errors are one-sided: equal programs may get different digests, and a program that cannot be described gets no digest.
"""

import hashlib
import inspect
import logging
import sys
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Collection
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from types import CellType, CodeType, FunctionType, GetSetDescriptorType, MethodType, ModuleType
from typing import Any

import psutil
import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from pipeline.cluster.version_check import version_string
from pipeline.core.program_code import is_loose_file, is_users_file
from pipeline.models.checksums import checksum
from pipeline.models.python_state import is_ours, is_users_class, names_in

MAX_OBJECTS = 1_000_000  # more objects mean a data set, and describing that would take longer than a trial
MAX_COMPARED_ELEMENTS = 1 << 16  # a larger tensor counts as a weight
_PLAIN = frozenset({bool, int, float, complex, str, bytes, type(None), torch.dtype, torch.device})
_TABLES = frozenset({dict, OrderedDict, set, frozenset, list, tuple})
_STATELESS = (logging.Logger, type(threading.Lock()), type(threading.RLock()), GetSetDescriptorType, RemovableHandle)
_HOOK_TABLES = [name for name in vars(nn.Module()) if "_hooks" in name]
_SALTED_HASH = "_original_object_hash"  # attribute of transformers' GenerationConfig; differs in every process
# Code that uses one of these names may depend on more than the objects that it refers to.
_READS_OUTSIDE = frozenset(
    {
        *("environ", "getenv", "argv", "globals", "import_module"),
        *("open", "load", "loadtxt", "load_file", "read_text", "read_bytes"),
        *("exists", "isfile", "is_file", "isdir", "is_dir", "listdir", "glob", "stat"),
    }
)


class NoDigest(Exception):
    """The program has no digest, so it is unknown whether another process runs the same program."""


def program_digest(objects: Any) -> str:
    """Return the digest of this process's code and of `objects`; raises `NoDigest`."""
    description = _Description()
    try:
        description.add([_installation(), users_sources(), objects])
    except NoDigest:
        raise
    except Exception as error:  # an object's own `__reduce_ex__` may raise anything
        raise NoDigest(f"{type(error).__name__}: {error}") from error
    return hashlib.sha256("\n".join(description.lines).encode(errors="backslashreplace")).hexdigest()


def users_sources() -> list[str]:
    """Return a hash of each of `users_files`; raises `NoDigest`."""
    return sorted({_file_hash(file) for file in users_files()})


def users_files() -> list[str]:
    """Return the file of each imported module that is neither installed nor ours."""
    files = set()
    for module in list(sys.modules.values()):
        if not issubclass(type(module), ModuleType):
            continue
        namespace = object.__getattribute__(module, "__dict__")  # `vars` would load a lazy module
        name = str(namespace.get("__name__"))
        file = namespace.get("__file__")
        is_generated = name.startswith("_remote_module")  # torch generates these in every process
        if isinstance(file, str) and is_loose_file(file) and not is_ours(name) and not is_generated:
            files.add(file)
    return sorted(files)


@cache
def _installation() -> list[str]:
    packages = set()
    for directory in sys.path:
        for package in Path(directory).glob("*.dist-info"):
            _check_is_older(package)
            packages.add(package.name)
            # A package installed from a repository can change its code under one version.
            if (package / "direct_url.json").exists():
                packages.add(_file_hash(str(package / "RECORD")))
    return [version_string(), sys.version, *sorted(packages)]


@cache
def _file_hash(file: str) -> str:
    path = Path(file)
    if not path.is_absolute() and not path.exists():  # such as "<string>"
        return ""
    try:
        content = path.read_bytes()
        _check_is_older(path)
    except OSError as error:
        raise NoDigest(str(error)) from error
    return hashlib.sha256(content).hexdigest()


def _check_is_older(path: Path) -> None:
    """Refuse a file that is newer than this process, which may have imported its earlier content."""
    if path.stat().st_ctime > _process_start():
        raise NoDigest(f"{path} has changed since this process started")


@cache
def _process_start() -> float:
    after_boot_s = psutil.Process().create_time() - psutil.boot_time()
    boot_time = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)  # psutil's boot time is in whole seconds
    return float(boot_time + after_boot_s)


class _Description:
    """Objects, and all that they refer to, as `lines` without memory addresses."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        # id -> (the object's number, the object); holding the object keeps its id from being reused
        self._seen: dict[int, tuple[int, Any]] = {}

    def add(self, value: Any) -> None:
        kind = type(value)
        if kind in _PLAIN or (kind in _TABLES and not value):
            self.lines.append(repr(value))
            return
        if id(value) in self._seen:
            number, _ = self._seen[id(value)]
            self.lines.append(f"object {number}")
            return
        if kind not in (tuple, frozenset):  # whether equal ones are the same object depends on the compiler's cache
            self._seen[id(value)] = len(self._seen), value
        parts = _parts_of(value)
        if len(self.lines) + len(parts) > MAX_OBJECTS:
            raise NoDigest("the model or the loss refers to too many objects")
        self.lines.append(f"{kind.__name__} of {len(parts)}")
        for part in parts:
            self.add(part)


def _parts_of(value: Any) -> Collection[Any]:
    """Return the values that together describe an object."""
    kind = type(value)
    if kind in (list, tuple):
        return list(value)
    if kind in (dict, OrderedDict):
        if _SALTED_HASH in value:
            value = {**value, _SALTED_HASH: None}
        return [*value.keys(), *value.values()]
    if kind in (set, frozenset):
        return sorted(value, key=repr)
    if isinstance(value, nn.Module):
        return _parts_of_layer(value)
    if isinstance(value, Tensor):
        return _parts_of_tensor(value)
    if isinstance(value, type):
        return _parts_of_class(value)
    if isinstance(value, FunctionType):
        return _parts_of_function(value)
    if isinstance(value, CodeType):
        return [value.co_code, value.co_names, value.co_consts]
    if isinstance(value, MethodType):
        return [value.__self__, value.__func__]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, CellType):
        return [] if value == CellType() else [value.cell_contents]
    if isinstance(value, weakref.ref):
        return [value()]
    if isinstance(value, ContextVar):
        return [value.get(None)]
    if isinstance(value, ModuleType):
        return _parts_of_module(value)
    if isinstance(value, _STATELESS):
        return []
    return _parts_of_object(value)


def _parts_of_layer(layer: nn.Module) -> list[Any]:
    """Describe an `nn.Module`. Its hooks are numbered anew, since torch's numbers count all hooks of the process."""
    attributes = dict(vars(layer))
    numbers: dict[int, int] = {}
    hooks = []
    for table_name in _HOOK_TABLES:
        for key, hook in attributes.pop(table_name, {}).items():
            number = numbers.setdefault(key, len(numbers))
            hooks.append((table_name, number, hook))
    return [type(layer), attributes, hooks]


def _parts_of_object(value: Any) -> list[Any]:
    """Describe an object by what `copy` would rebuild it from, which includes slots and state that is held in C."""
    reduced = value.__reduce_ex__(4)
    attributes = getattr(value, "__dict__", None)  # `__getstate__` may leave some out
    if isinstance(reduced, str):
        return [reduced, attributes]
    items = [list(iterator or ()) for iterator in reduced[3:5]]
    return [type(value), *reduced[:3], *items, attributes]


def _parts_of_tensor(tensor: Tensor) -> list[Any]:
    parts = [type(tensor), f"{tensor.shape} {tensor.dtype} {tensor.requires_grad} {tensor.is_meta}"]
    is_weight = isinstance(tensor, nn.Parameter) or tensor.numel() > MAX_COMPARED_ELEMENTS
    if not is_weight and not tensor.is_meta:  # such as a switch in a buffer, or a loss's class weights
        parts.append(str(checksum({"": tensor})))
    return parts


def _parts_of_class(kind: type) -> list[Any]:
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    members = {}
    if is_users_class(kind):
        members = {name: member for name, member in vars(kind).items() if _may_run_in_a_forward(name, member)}
    elif "forward" in vars(kind):  # libraries of fused kernels replace `forward`
        members = {"forward": vars(kind)["forward"]}
    source = _file_hash(file) if file and file.endswith(".py") else None
    return [kind.__module__, kind.__qualname__, source, kind.__bases__, members]


def _may_run_in_a_forward(name: str, member: Any) -> bool:
    if name in ("__init__", "__post_init__", "__annotate_func__", "_abc_impl"):
        return False
    return isinstance(member, FunctionType) or not name.startswith("__")


def _parts_of_function(function: FunctionType) -> list[Any]:
    code = function.__code__
    parts = [function.__qualname__, code, function.__closure__, function.__defaults__, function.__kwdefaults__]
    is_frozen = code.co_filename.startswith("<frozen")
    if is_frozen or is_ours(function.__globals__.get("__name__")) or not is_users_file(code.co_filename):
        return parts
    names = sorted(set(names_in(code)))
    outside = _READS_OUTSIDE.intersection(names)
    if outside:
        raise NoDigest(f"{function.__qualname__} uses {min(outside)}")
    used_globals = {name: function.__globals__[name] for name in names if name in function.__globals__}
    imported = [sys.modules[name] for name in names if name in sys.modules]
    of_modules = []  # data read from modules, such as absl's `flags.FLAGS`
    for value in (*used_globals.values(), *imported):
        if isinstance(value, ModuleType):
            of_modules.append({name: vars(value)[name] for name in names if _is_data(vars(value).get(name))})
    return [*parts, vars(function), used_globals, of_modules, list(filter(_is_users_module, imported))]


def _is_data(value: Any) -> bool:
    return value is not None and not inspect.isroutine(value) and not isinstance(value, type | ModuleType)


def _parts_of_module(module: ModuleType) -> list[Any]:
    if not _is_users_module(module):
        return [module.__name__]
    return [{name: value for name, value in vars(module).items() if not name.startswith("__")}]


def _is_users_module(module: ModuleType) -> bool:
    file = vars(module).get("__file__")
    return file is not None and is_users_file(file) and not is_ours(module.__name__)
