"""A process's start-up: its imports, and phases such as tracing and profiling, which may outlast --timeout."""

import gc
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from time import perf_counter

from pipeline.core.gc_freeze import freeze_objects
from pipeline.core.log import get_logger

logger = get_logger(__name__, rank_zero_only=True)

COUNT_EVERY_S = 5.0
_PAUSED_THRESHOLD = 1_000_000  # allocations between collections; finite, in case nothing resumes the collector
_saved_thresholds: list[tuple[int, int, int]] = []
_phase: ContextVar[str] = ContextVar("startup_phase", default="")  # per thread: workers may be threads
_next_count_s: ContextVar[float] = ContextVar("next_count_s", default=math.inf)  # when `count_progress` next logs
_listeners: list[Callable[[str], None]] = []


def pause_gc() -> None:
    """Make garbage collections rare until `resume_gc` is called, which parsing a script's arguments does.

    Importing torch creates hundreds of thousands of objects that live for ever, and collecting among them takes a sixth
    of a script's start-up time.
    """
    if not _saved_thresholds:
        _saved_thresholds.append(gc.get_threshold())
        gc.set_threshold(_PAUSED_THRESHOLD)


def resume_gc() -> None:
    """Undo `pause_gc`, and exempt the objects created so far from collection. Does nothing if not paused."""
    if _saved_thresholds:
        freeze_objects()
        gc.set_threshold(*_saved_thresholds.pop())


@contextmanager
def startup_phase(name: str, *, quiet: bool = False) -> Iterator[None]:
    """Log a phase, named as in "tracing the model". If it stalls, the other ranks' timeout messages name it.

    Args:
        quiet: log the phase only at the debug level, since it is brief or has been logged before.
    """
    if quiet:
        logger.debug(name)
    else:
        logger.info(name)
    started = perf_counter()
    token = _phase.set(name)
    count_token = _next_count_s.set(started + COUNT_EVERY_S)
    report_progress()
    try:
        yield
    finally:
        _phase.reset(token)
        _next_count_s.reset(count_token)
        report_progress()
    logger.debug(f"{name} took {perf_counter() - started:.1f} s")


def report_progress() -> None:
    """Note that this rank has completed a piece of slow work, such as reading one layer. It does not block.

    The other ranks' --timeout then starts again.
    """
    for listener in _listeners:
        listener(_phase.get())


def count_progress(done: int, total: int) -> None:
    """Report progress, and log how far the current phase has come if it has been silent for `COUNT_EVERY_S`."""
    report_progress()
    if perf_counter() >= _next_count_s.get():
        _next_count_s.set(perf_counter() + COUNT_EVERY_S)
        logger.info(f"{_phase.get()}: {done} of {total}")


def listen_to_progress(listener: Callable[[str], None]) -> None:
    """Call `listener` with the current phase, or "", at every report. It replaces any earlier listener."""
    _listeners[:] = [listener]
