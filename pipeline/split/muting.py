"""Hide the output of code that runs more often than it would in one process. Does not import torch.

Such code is a trial call, and on a serving stage the code between the layers, which the program runs again. Only the
muted thread is affected, so other threads continue to save and log. Files that are written anew are left alone: the
real call overwrites them, and a compiler must find the sources that Python writes for it.
"""

import builtins
import gc
import io
import logging
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from typing import Any
from weakref import WeakSet

from pipeline.core import patches
from pipeline.core.patching import NonMethod
from pipeline.core.program_code import is_users_file
from pipeline.core.system_calls import memfd_create

TENSORBOARD_WRITERS = ("torch.utils.tensorboard.writer", "tensorboardX.writer")
_thread = threading.local()


def _is_muted() -> bool:
    return getattr(_thread, "is_muted", False)


@contextmanager
def muted(is_muted: bool = True) -> Iterator[None]:
    """Mute or unmute this thread in the body. This has an effect only while an `Outputs` is `gated`."""
    before = _is_muted()
    _thread.is_muted = is_muted
    try:
        yield
    finally:
        _thread.is_muted = before


class Outputs:
    """The standard streams, the text files that are open now, files that are appended to, `logging`, and trackers.

    Args:
        keeps_warnings: let warnings pass. Most are given only once, so the real call would not repeat them.
    """

    def __init__(self, *, keeps_warnings: bool) -> None:
        self._keeps_warnings = keeps_warnings
        self._files = WeakSet(candidate for candidate in gc.get_objects() if type(candidate) is io.TextIOWrapper)

    @contextmanager
    def gated(self) -> Iterator[None]:
        """Context in which what a muted thread writes is dropped."""
        with ExitStack() as stack:

            def gate(owner: Any, name: str, function: Callable[..., Any]) -> None:
                stock = patches.MUTED_OUTPUT.original(owner, name)
                replacement = _gated(stock, function, is_method=isinstance(owner, type))
                stack.enter_context(patches.MUTED_OUTPUT.applied(owner, **{name: replacement}))

            for file in self._writable_files():
                stack.callback(_write_through, file, file.write_through)
                _write_through(file, True)  # so that a thread's text reaches the buffer in that thread
                gate(file.buffer, "write", _drop_bytes)
            gate(builtins, "open", _open_without_appending)
            gate(io, "open", _open_without_appending)
            gate(logging.Logger, "callHandlers", self._handle_record)
            if self._keeps_warnings:
                gate(warnings, "showwarning", _pass_on)
            for name in TENSORBOARD_WRITERS:
                if name in sys.modules and isinstance(sys.modules[name].FileWriter, type):
                    gate(sys.modules[name].FileWriter, "add_event", _drop)
            wandb_run = getattr(sys.modules.get("wandb.sdk.wandb_run"), "Run", None)
            if hasattr(wandb_run, "_log"):  # `wandb.log` keeps the unpatched public method
                gate(wandb_run, "_log", _drop)
            yield

    @contextmanager
    def silenced(self) -> Iterator[None]:
        """Context in which this thread's output is dropped."""
        with self.gated(), muted():
            yield

    def _writable_files(self) -> list[Any]:
        streams = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
        files = {id(file): file for file in (*self._files, *streams) if isinstance(file, io.TextIOWrapper)}
        writable = []
        for file in files.values():
            with suppress(ValueError):  # the file is closed or detached
                expects_no_answer = file in streams or file.seekable()  # unlike a pipe to another program
                if file.writable() and expects_no_answer and hasattr(file.buffer, "__dict__"):
                    writable.append(file)
        return writable

    def _handle_record(self, stock: Callable[..., None], logger: logging.Logger, record: logging.LogRecord) -> None:
        if self._keeps_warnings and record.levelno >= logging.WARNING and not is_users_file(record.pathname):
            _pass_on(stock, logger, record)


def _gated(stock: Callable[..., Any], when_muted: Callable[..., Any], *, is_method: bool) -> Callable[..., Any]:
    @wraps(stock)
    def gated(*args: Any, **kwargs: Any) -> Any:
        if _is_muted():
            return when_muted(stock, *args, **kwargs)
        return stock(*args, **kwargs)

    return gated if is_method else wraps(stock)(NonMethod(gated))


def _write_through(file: io.TextIOWrapper, is_on: bool) -> None:
    with suppress(ValueError, OSError):  # the file is closed, or its flush fails as the program's own flush will
        file.reconfigure(write_through=is_on)


def _pass_on(stock: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    with muted(False):
        return stock(*args, **kwargs)


def _drop(*args: Any, **kwargs: Any) -> None:
    """Do nothing."""


def _drop_bytes(stock: Callable[..., int], data: bytes) -> int:
    return len(data)


def _open_without_appending(stock: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    if "a" in mode and "+" not in mode and not isinstance(file, int):
        file = memfd_create("muted")  # unlike /dev/null, it can be synced
    return stock(file, mode, *args, **kwargs)
