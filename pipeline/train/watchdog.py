"""End a rank that makes no progress, even if no other rank waits for it: it may be the last one, or all may hang."""

from __future__ import annotations

import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from pipeline.cluster.exit_handler import ERROR_STATUS
from pipeline.core.actions import Action
from pipeline.core.device_thread import DeviceThread
from pipeline.train.trainer import Trainer

STEP_TIMEOUTS = 2  # for one action of a step; more than one, so that a wait for a peer reports itself first
OTHER_TIMEOUTS = 10  # for what may compile or save: up to the first update, and between two programs
CHECKS = 10  # per timeout

Started = tuple[Action | None, float]  # an entry of the flight recorder


def wait_for_hang(newest: Callable[[], Started], warm: Callable[[], bool], ended: Callable[[], bool]) -> int | None:
    """Return the number of timeouts for which `newest` has not changed once they are too many, or None at the end.

    Args:
        warm: whether the worker has made an update.
        ended: waits for the next check. Checks are counted instead of seconds, so that a suspension is no hang.
    """
    seen, checks = newest(), 0
    while not ended():
        before, seen = seen, newest()
        checks = checks + 1 if seen == before else 0
        timeouts = STEP_TIMEOUTS if seen[0] is not None and warm() else OTHER_TIMEOUTS
        if checks >= timeouts * CHECKS:
            return timeouts
    return None


@contextmanager
def ending_if_hung(trainer: Trainer) -> Iterator[None]:
    """Under a launcher, end this process with the stack of the calling thread if the body hangs."""
    world, started = trainer.world, trainer.executor.flight_recorder.started
    ended, thread = threading.Event(), threading.get_ident()

    def watch() -> None:
        timeouts = wait_for_hang(
            lambda: started[-1] if started else (None, 0.0),
            lambda: trainer.samples > 0,
            lambda: ended.wait(min(world.timeout_s / CHECKS, threading.TIMEOUT_MAX)),
        )
        if timeouts is None:
            return
        stack = "".join(traceback.format_stack(sys._current_frames()[thread]))
        text = f"{stack}no progress for {timeouts * world.timeout_s:g} s ({timeouts} times --timeout) at the line above"
        with suppress(OSError, EOFError, ValueError):  # the launcher may be gone
            os.write(2, f"{text}\n".encode())
            if world.control is not None:
                world.control.failed(text, secondary=False, status=ERROR_STATUS)
        os._exit(ERROR_STATUS)  # no exception reaches a thread that is blocked in a system call

    if world.launcher != "nobody":
        DeviceThread(target=watch, name="watchdog").start()
    try:
        yield
    finally:
        ended.set()
