"""Keep the program's signal handlers, and so Ctrl-C, out of an exchange between the stages.

An interrupted exchange leaves its reply unread, and the next exchange would mistake that reply for its own.
"""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from threading import current_thread, main_thread
from types import FrameType

PROGRAMS_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
_postponing: list[bool] = []  # not empty while signals are postponed


@contextmanager
def signals_postponed() -> Iterator[None]:
    """Context that delays the handlers of arriving signals until its end."""
    if _postponing or current_thread() is not main_thread():  # no other thread runs handlers
        yield
        return
    arrived: dict[int, FrameType | None] = {}
    try:
        with ExitStack() as stack:
            _postponing.append(True)
            stack.callback(_postponing.clear)
            for number in PROGRAMS_SIGNALS:
                if callable(signal.getsignal(number)):
                    stack.callback(signal.signal, number, signal.signal(number, arrived.setdefault))
            yield
    finally:
        for arrived_number, frame in arrived.items():
            if callable(handler := signal.getsignal(arrived_number)):
                handler(arrived_number, frame)
