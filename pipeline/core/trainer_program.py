"""Whether this process runs its program under `heturun --trainer`. Processes that the program starts do not."""

from __future__ import annotations

import threading

_is_marked = threading.Event()


def mark_trainer_program() -> None:
    _is_marked.set()


def is_trainer_program() -> bool:
    return _is_marked.is_set()
