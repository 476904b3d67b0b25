"""Logging for library code: standard `logging` loggers that print plain lines until the application configures them.

    logger = get_logger(__name__)
    logger.info("exported %s", path)                        # stdout
    logger.warning("warning: %s is full", disk)             # stderr
    logger.warning("warning: no effect", extra=STDOUT)      # the other stream; likewise STDERR

Nothing is installed in `logging`, at import or later. An application takes over in the usual ways:

    logging.getLogger("pipeline").setLevel(logging.WARNING)      silence the progress lines (as --log-level does)
    logging.getLogger("pipeline").addHandler(handler)            redirect all lines
    logging.basicConfig(level=logging.INFO, filename=...)        the same, through the root logger

A root logger at its default level, WARNING, does not count as configured even if it has handlers: any library that
calls `logging.warning` adds one, as does pytest, and the progress lines must not vanish because of that.
"""

import copy
import logging
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any

from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.io.encoding import write_line
from pipeline.core.io.stdout import print_line
from pipeline.core.warnings_file import NOT_COMPRESSED, WARNING, record_warning

STDOUT: Mapping[str, str] = MappingProxyType({"stream": "stdout"})
STDERR: Mapping[str, str] = MappingProxyType({"stream": "stderr"})

_is_rank_zero: ContextVar[bool] = ContextVar("is_rank_zero", default=True)  # per thread: workers may be threads


class Logger:
    """Wrapper of a `logging.Logger` that prints its records if the application has no handler for them."""

    def __init__(self, name: str, *, rank_zero_only: bool) -> None:
        self._name = name
        self._rank_zero_only = rank_zero_only

    def debug(self, message: str, *args: object, extra: Mapping[str, Any] | None = None) -> None:
        self._log(logging.DEBUG, message, args, extra)

    def info(self, message: str, *args: object, extra: Mapping[str, Any] | None = None) -> None:
        self._log(logging.INFO, message, args, extra)

    def warning(self, message: str, *args: object, extra: Mapping[str, Any] | None = None) -> None:
        self._log(logging.WARNING, message, args, extra)

    def error(self, message: str, *args: object, extra: Mapping[str, Any] | None = None) -> None:
        self._log(logging.ERROR, message, args, extra)

    def _log(self, level: int, message: str, args: tuple[object, ...], extra: Mapping[str, Any] | None) -> None:
        if self._rank_zero_only and not _is_rank_zero.get():
            return
        if level == logging.WARNING or NOT_COMPRESSED.match(str(message)):
            record_warning(message % args if args else message)
        logger = _plain_logger(self._name)
        configured = _configured_ancestors(logger)
        threshold = next((candidate.level for candidate in configured if candidate.level), logging.INFO)
        if level < threshold or level <= logger.manager.disable or logger.disabled:
            return
        caller = sys._getframe(2)
        path = caller.f_code.co_filename
        line = caller.f_lineno
        function = caller.f_code.co_name
        record = logger.makeRecord(logger.name, level, path, line, message, args, None, function, extra)
        if any(candidate.handlers for candidate in configured):
            logger.handle(record)
        elif logger.filter(record):
            _print(record)


def get_logger(name: str, *, rank_zero_only: bool = False) -> Logger:
    """Return the logger of the module `name`.

    Args:
        rank_zero_only: set it for code that all ranks run. Records are dropped inside `logging_rank` of any other
            rank, and inside `muted`.
    """
    return Logger(name, rank_zero_only=rank_zero_only)


def set_log_level(level: str | None) -> None:
    """Set the level of all `pipeline` loggers by name, such as "warning"; None changes nothing."""
    if level is not None:
        _plain_logger("pipeline").setLevel(level.upper())


def ignore_root_logger() -> None:
    """Print all lines, whatever a program that knows nothing of heturun does with its own log."""
    logger = _plain_logger("pipeline")
    logger.propagate = False


@contextmanager
def logging_rank(rank: int) -> Iterator[None]:
    """Tell the `rank_zero_only` loggers which rank the current thread works for."""
    token = _is_rank_zero.set(rank == 0)
    try:
        yield
    finally:
        _is_rank_zero.reset(token)


def muted() -> AbstractContextManager[None]:
    """Drop the current thread's `rank_zero_only` records, as when a run is planned only to check it."""
    return logging_rank(-1)


def _plain_logger(name: str) -> logging.Logger:
    """Like `logging.getLogger`, but a new logger is not of the class that the program has installed.

    Such a class may filter the lines of all other libraries, as Axolotl's does.
    """
    manager = logging.root.manager
    logger = manager.loggerDict.get(name)
    if isinstance(logger, logging.Logger):
        return logger
    plain_manager = copy.copy(manager)  # it shares the loggers, and other threads keep the program's class
    plain_manager.setLoggerClass(logging.Logger)
    logger = plain_manager.getLogger(name)
    logger.manager = manager
    return logger


def _configured_ancestors(logger: logging.Logger) -> list[logging.Logger]:
    """Return `logger` and its ancestors, nearest first; the root logger only if its level has been changed."""
    chain = [logger]
    while chain[-1].propagate and (parent := chain[-1].parent) is not None:
        chain.append(parent)
    if chain[-1] is logging.root and logging.root.level == logging.WARNING:
        chain.pop()
    return chain


def _print(record: logging.LogRecord) -> None:
    """Print the bare message. The stream is looked up now, since a progress bar or a test may have replaced it."""
    line = record.getMessage()
    if record.levelno == logging.WARNING and is_switched_on(os.environ, TRIAL):  # a trial's hosts may not share --out
        line = WARNING + line.removeprefix(WARNING)
    if getattr(record, "stream", "stderr" if record.levelno >= logging.WARNING else "stdout") == "stdout":
        print_line(line)
    else:
        write_line(line, sys.stderr)
