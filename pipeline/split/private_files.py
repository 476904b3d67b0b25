"""Keep a serving stage that runs the program's code from changing the program's files. Does not import torch.

Python's file functions write to copies in a private directory, and read the copies from then on. Native code and other
programs bypass these functions, so in a repeated start the kernel refuses their writes, if it has Landlock.
"""

import builtins
import ctypes
import io
import os
import shutil
import struct
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache, partial, wraps
from math import inf
from typing import Any

from pipeline.core import patches
from pipeline.core.import_hooks import when_imported
from pipeline.core.patching import NonMethod

_CACHES = ("~/.triton", "~/.nv")
_IN_CACHE_HOME = ("heturun", "huggingface", "modelscope", "torch", "torch_extensions", "flashinfer")
_CACHE_VARIABLES = """
    HF_HOME HF_HUB_CACHE HF_DATASETS_CACHE TORCH_HOME TORCH_EXTENSIONS_DIR TRITON_CACHE_DIR
    TORCHINDUCTOR_CACHE_DIR CUDA_CACHE_PATH HETURUN_MAPPED_DIR
""".split()  # noqa: SIM905
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT


def _shared_directories(root: str) -> list[str]:
    """Return where a stage writes as usual: `root`, and libraries' caches that are made for several processes."""
    caches = [*_CACHES, *filter(None, map(os.environ.get, _CACHE_VARIABLES))]
    caches += [os.path.join(_cache_home(), name) for name in _IN_CACHE_HOME]
    return [root, *_apart_from_program(caches)]


def _cache_home() -> str:
    return os.environ.get("XDG_CACHE_HOME") or "~/.cache"


def _apart_from_program(directories: list[str]) -> list[str]:
    paths = [os.path.realpath(os.path.expanduser(path)) for path in directories]
    return [path for path in paths if not _is_within(os.getcwd(), path)]


def _is_of_kernel(path: str) -> bool:
    return path.startswith(("/dev/", "/proc/")) and not _is_within(path, "/dev/shm")  # programs keep data in /dev/shm


def _is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


class _Overlay:
    """Maps a path to the program's file or to this stage's copy. Its methods run with the stock functions.

    Args:
        hidden_since: files that were created after this time seem not to exist.
    """

    def __init__(self, root: str, hidden_since: float) -> None:
        self._root = os.path.realpath(root)
        self.copies = f"{self._root}/files"
        self.shared = _shared_directories(self._root)
        self._hidden_since = hidden_since
        self._removed: set[str] = set()

    def locate(self, path: Any, directory: int | None = None, *, follows_link: bool = True) -> str | None:
        """Return the real path that the program means; None if it is not redirected."""
        if not isinstance(path, str | bytes | os.PathLike) or not os.fspath(path):
            return None
        given = os.path.join("" if directory is None else f"/proc/self/fd/{directory}", os.fsdecode(path))
        if directory is None and _is_of_kernel(given):
            return None
        parent, name = os.path.split(given)
        if follows_link or name in ("", ".", ".."):
            real = self._resolved(given)
        else:
            real = os.path.join(self._resolved(parent), name)
        if _is_of_kernel(real) or any(_is_within(real, shared) for shared in self.shared):
            return None
        return real

    def _resolved(self, path: str) -> str:
        """Follow the program's links, and then this stage's links, which may lead back to the program's files."""
        real = os.path.realpath(path).removeprefix(self.copies)
        return os.path.realpath(self.copies + real).removeprefix(self.copies) or "/"

    def _is_hidden(self, real: str) -> bool:
        is_new = self._hidden_since < inf and _birth_time(real) >= self._hidden_since
        return is_new or any(_is_within(real, removed) for removed in self._removed)

    def for_reading(self, real: str) -> str:
        copy = self.copies + real
        return copy if self._is_hidden(real) or (os.path.lexists(copy) and not os.path.isdir(real)) else real

    def for_writing(self, real: str, *, keeps_contents: bool = True) -> str:
        copy = self.copies + real
        if os.path.isdir(self.for_reading(os.path.dirname(real))):
            os.makedirs(os.path.dirname(copy), exist_ok=True)
        if keeps_contents and self.for_reading(real) == real:
            if os.path.isdir(real):
                os.makedirs(copy, exist_ok=True)
            elif os.path.isfile(real):
                shutil.copy2(real, copy)
        return copy

    def entries(self, real: str) -> list[os.DirEntry[str]]:
        entries = list(os.scandir(self.for_reading(real)))
        by_name = {entry.name: entry for entry in entries if not self._is_hidden(os.path.join(real, entry.name))}
        with suppress(FileNotFoundError):
            for entry in os.scandir(self.copies + real):
                if entry.name not in by_name:
                    by_name[entry.name] = entry
        return list(by_name.values())

    def remove(self, real: str) -> None:
        copy = self.copies + real
        self._removed.add(real)
        shutil.rmtree(copy, ignore_errors=True)
        with suppress(FileNotFoundError):
            os.unlink(copy)

    def move(self, source: str, target: str) -> None:
        """Rename the file at the real path `source` to `target`, a path that may be written."""
        if os.path.isdir(source) and not self._is_hidden(source):
            shutil.copytree(source, self.copies + source, dirs_exist_ok=True, copy_function=self._copy_if_missing)
        shutil.move(self.for_writing(source), target)
        self._removed.add(source)

    def _copy_if_missing(self, real: str, _: str) -> None:
        self.for_writing(real)


def _birth_time(path: str) -> float:
    """Return when a file was created, or 0 if its file system does not say."""
    at_working_directory = -100
    birth_time_flag = 0x800
    buffer = ctypes.create_string_buffer(256)
    statx = getattr(ctypes.CDLL(None), "statx", None)
    if statx is not None:
        statx(at_working_directory, os.fsencode(path), 0, birth_time_flag, buffer)
    seconds, nanoseconds = struct.unpack_from("=qI", buffer, 80)
    return float(seconds + nanoseconds / 1e9)


# --- replacements of functions; each gets the overlay, the stock function, the real path and the other arguments


def _read(overlay: _Overlay, stock: Any, real: str, *args: Any, **kwargs: Any) -> Any:
    path = overlay.for_reading(real)
    if path == real and not _is_within(os.getcwd(), overlay.copies):
        return NotImplemented
    return stock(path, *args, **kwargs)


def _change(overlay: _Overlay, stock: Any, real: str, *args: Any, **kwargs: Any) -> Any:
    return stock(overlay.for_writing(real), *args, **kwargs)


def _create(overlay: _Overlay, stock: Any, real: str, *args: Any, **kwargs: Any) -> Any:
    """Create a private file or directory; this succeeds even if the program has created the same path."""
    return stock(overlay.for_writing(real, keeps_contents=False), *args, **kwargs)


def _open(overlay: _Overlay, stock: Any, real: str, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("opener") is not None:  # the opener calls `os.open`
        return NotImplemented
    if "w" in mode or "x" in mode:
        return _create(overlay, stock, real, mode, *args, **kwargs)
    action = _change if "a" in mode or "+" in mode else _read
    return action(overlay, stock, real, mode, *args, **kwargs)


def _open_descriptor(overlay: _Overlay, stock: Any, real: str, flags: int, *args: Any, **kwargs: Any) -> Any:
    if flags & (os.O_TRUNC | os.O_EXCL) and flags & os.O_CREAT:
        return _create(overlay, stock, real, flags, *args, **kwargs)
    action = _change if flags & _WRITE_FLAGS else _read
    return action(overlay, stock, real, flags, *args, **kwargs)


def _remove(overlay: _Overlay, stock: Any, real: str, *args: Any, **kwargs: Any) -> None:
    overlay.remove(real)


def _list(overlay: _Overlay, stock: Any, real: str) -> list[str]:
    return [entry.name for entry in overlay.entries(real)]


class _Entry:
    """An `os.DirEntry` whose path begins with the directory as the program has named it; pathlib relies on that."""

    def __init__(self, entry: os.DirEntry[str], given: Any) -> None:
        self._entry = entry
        self.name = os.fsencode(entry.name) if isinstance(given, bytes) else entry.name
        self.path = os.path.join(given, self.name)

    def __fspath__(self) -> Any:
        return self.path

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)


class _Entries:
    """The result of `os.scandir`."""

    def __init__(self, overlay: _Overlay, real: str, given: Any) -> None:
        self._entries = iter([_Entry(entry, given) for entry in overlay.entries(real)])

    def __iter__(self) -> _Entries:
        return self

    def __next__(self) -> _Entry:
        return next(self._entries)

    def close(self, *_: Any) -> None:
        """Do nothing, since nothing is open."""

    __enter__ = __iter__
    __exit__ = close


_overlays: list[_Overlay] = []  # the last one is in force
_thread = threading.local()  # `is_inside`: an overlay is at work


@contextmanager
def _overlay_at_work() -> Iterator[_Overlay | None]:
    if not _overlays or getattr(_thread, "is_inside", False):
        yield None
        return
    _thread.is_inside = True
    try:
        yield _overlays[-1]
    finally:
        _thread.is_inside = False


def _redirect(
    owner: Any, names: str, action: Callable[..., Any], position: int = 0, *, follows_link: bool = True
) -> None:
    """Patch functions that take a path at this position. An action returns NotImplemented to leave a call as it is."""

    def redirected(stock: Any, /, *args: Any, **kwargs: Any) -> Any:
        for keyword in ("file", "path", "filename", "dst"):
            if len(args) == position and keyword in kwargs:
                args = (*args, kwargs.pop(keyword))
        with _overlay_at_work() as overlay:
            real = None
            if overlay and args[position:]:
                follows = follows_link and kwargs.get("follow_symlinks", True)
                real = overlay.locate(args[position], kwargs.get("dir_fd"), follows_link=follows)
            if real is not None and args[position] != ":memory:":
                if overlay is not None and action is _Entries:
                    return _Entries(overlay, real, os.fspath(args[position]))
                result = action(overlay, partial(stock, *args[:position]), real, *args[position + 1 :], **kwargs)
                if result is not NotImplemented:
                    return result
        return stock(*args, **kwargs)

    for name in names.split():
        _replace(owner, name, redirected)


def _replace(owner: Any, name: str, function: Callable[..., Any]) -> None:
    stock = patches.PRIVATE_FILES.original(owner, name)
    patches.PRIVATE_FILES.set(owner, **{name: wraps(stock)(NonMethod(function, stock))})


def _rename(stock: Any, /, src: Any, dst: Any, **directories: Any) -> None:
    with _overlay_at_work() as overlay:
        source = overlay and overlay.locate(src, directories.get("src_dir_fd"), follows_link=False)
        target = overlay and overlay.locate(dst, directories.get("dst_dir_fd"), follows_link=False)
        if overlay is None or not (source or target):
            stock(src, dst, **directories)
            return
        if target:
            overlay.remove(target)
            dst = overlay.for_writing(target)
        if source:
            overlay.move(source, dst)
        else:
            shutil.move(src, dst)


def _link(stock: Any, /, src: Any, dst: Any, **options: Any) -> None:
    """Copy instead of linking, since a write to a hard link would change the program's file."""
    with _overlay_at_work() as overlay:
        is_private = overlay and (overlay.locate(src) or overlay.locate(dst))
    if is_private:
        shutil.copyfile(src, dst)
    else:
        stock(src, dst, **options)


def _make_scratch_directory(stock: Any, /, suffix: Any = None, prefix: Any = None, dir: Any = None) -> Any:
    """Make a directory without redirection: its name is new, and a compiler must find sources there (Triton's)."""
    if dir is not None and prefix != "pymp-":  # multiprocessing binds its sockets there
        return stock(suffix, prefix, dir)
    with _overlay_at_work() as overlay:
        directory = stock(suffix, prefix, dir)
        if overlay is not None:
            overlay.shared.append(os.path.realpath(os.fsdecode(directory)))
    return directory


def _patch_kept_functions() -> None:
    """Patch the references that Python's own modules have taken when they were imported."""
    when_imported("tarfile", lambda module: _redirect(module, "bltn_open", _open))
    when_imported("bz2", lambda module: _redirect(module, "_builtin_open", _open))


@cache
def _patch_file_functions() -> None:
    _redirect(builtins, "open", _open)
    _redirect(io, "open", _open)
    _redirect(os, "open", _open_descriptor)
    _redirect(os, "stat access chdir listxattr", _read)
    _redirect(os, "lstat readlink", _read, follows_link=False)
    _redirect(os, "chmod utime truncate setxattr", _change)
    _redirect(os, "mkdir", _create)
    _redirect(os, "symlink", _create, 1, follows_link=False)
    _redirect(os, "remove unlink rmdir", _remove, follows_link=False)
    _redirect(shutil, "rmtree", _remove)
    _redirect(os, "listdir", _list)
    _redirect(os, "scandir", _Entries)
    _replace(os, "rename", _rename)
    _replace(os, "replace", _rename)
    _replace(os, "link", _link)
    _replace(tempfile, "mkdtemp", _make_scratch_directory)
    _patch_kept_functions()
    when_imported("sqlite3", lambda module: _redirect(module, "connect", _change))
    when_imported("torch.serialization", lambda module: _redirect(module, "_open_zipfile_writer", _create))
    when_imported("safetensors.torch", lambda module: _redirect(module, "save_file", _create, 1))
    when_imported("safetensors.torch", lambda module: _redirect(module, "load_file", _read))


@contextmanager
def writing_privately(root: str | None = None, *, hidden_since: float = inf) -> Iterator[None]:
    """Context in which Python's writes go below `root`; by default, to a directory that is removed afterwards."""
    with suppress(OSError):  # the shared caches must not get a private parent
        os.makedirs(os.path.expanduser(_cache_home()), exist_ok=True)
    _patch_file_functions()
    with nullcontext(root) if root else tempfile.TemporaryDirectory(prefix="heturun.stage.") as directory:
        _overlays.append(_Overlay(directory, hidden_since))
        try:
            yield
        finally:
            _overlays.pop()


def forbid_other_writes(root: str) -> None:
    """Let the kernel refuse all writes of this thread and of what it starts, except to `root` and the caches."""
    create_ruleset = 444
    add_rule = 445
    restrict_self = 446
    no_new_privileges = 38
    libc = ctypes.CDLL(None)
    version = libc.syscall(create_ruleset, None, ctypes.c_size_t(0), 1)
    if version < 2:  # Landlock version 1 cannot allow a move between directories
        return
    rights = 0b11_0001_1011_0010  # write, remove and move files; make files, directories and links
    if version >= 3:
        rights |= 1 << 14  # the right to truncate
    ruleset = libc.syscall(create_ruleset, struct.pack("=Q", rights), ctypes.c_size_t(8), 0)
    homes = _apart_from_program([_cache_home()])  # native libraries have further caches there
    others = [path for path in _shared_directories(root) if not any(_is_within(path, home) for home in homes)]
    for directory in ("/dev", "/proc", *homes, *others):
        with suppress(OSError):
            os.makedirs(directory, exist_ok=True)
            descriptor = os.open(directory, os.O_PATH)
            libc.syscall(add_rule, ruleset, 1, struct.pack("=Qi", rights, descriptor), 0)
            os.close(descriptor)
    libc.prctl(no_new_privileges, 1, 0, 0, 0)
    libc.syscall(restrict_self, ruleset, 0)
    os.close(ruleset)
