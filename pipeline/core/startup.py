"""Pause the cyclic garbage collector while a script imports its libraries.

Importing torch creates hundreds of thousands of objects that live for ever, and collecting among them takes a sixth of
a script's start-up time. A script calls `pause_gc` before its heavy imports; parsing its arguments calls `resume_gc`.
"""

from __future__ import annotations

import gc

_PAUSED_THRESHOLD = 1_000_000  # allocations between collections; finite, in case nothing resumes the collector
_saved_thresholds: list[tuple[int, int, int]] = []


def pause_gc() -> None:
    """Make garbage collections rare until `resume_gc` is called."""
    if not _saved_thresholds:
        _saved_thresholds.append(gc.get_threshold())
        gc.set_threshold(_PAUSED_THRESHOLD)


def resume_gc() -> None:
    """Undo `pause_gc`, and exempt the objects created so far from collection. Does nothing if not paused."""
    if _saved_thresholds:
        gc.freeze()
        gc.set_threshold(*_saved_thresholds.pop())
