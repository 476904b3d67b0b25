"""End a rank that makes no progress, even if no other rank waits for it: it may be the last rank, or all may hang."""

import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from pipeline.cluster.exit_handler import ERROR_STATUS
from pipeline.core.actions import Action
from pipeline.core.device_thread import DeviceThread
from pipeline.core.progress import USERS_CODE_TIMEOUTS, ProgressDeadline
from pipeline.core.worker_status import Activity
from pipeline.train.loop.activity import activity_of
from pipeline.train.loop.fit_loop import FitLoop

# Timeouts allowed for one action of a step; more than one, so that a wait for a peer reports itself first.
STEP_TIMEOUTS = 2
# Timeouts allowed where code may compile or save: up to the first update, and between two programs.
OTHER_TIMEOUTS = USERS_CODE_TIMEOUTS
CHECKS = 10  # checks per timeout

Started = tuple[Action | None, float]  # an entry of the flight recorder


def wait_for_hang(
    newest: Callable[[], Started],
    warm: Callable[[], bool],
    ended: Callable[[], bool],
    excused: Callable[[], bool] = lambda: False,
) -> int | None:
    """Wait until the worker hangs, and return for how many timeouts it has hung; return None if training ends first.

    Args:
        newest: returns what the worker has started last.
        warm: whether the worker has made an update.
        ended: waits until the next check, and returns whether training has ended. Checks are counted instead of
            seconds, so that a suspended process does not count as hung.
        excused: whether the worker waits for other ranks, and one of them has made progress since the last call.
    """
    previous = newest()
    idle_checks = 0
    while not ended():
        current = newest()
        if current == previous and not excused():
            idle_checks += 1
        else:
            idle_checks = 0
        previous = current

        action, _ = current
        is_in_step = action is not None and warm()
        timeouts = STEP_TIMEOUTS if is_in_step else OTHER_TIMEOUTS
        if idle_checks >= timeouts * CHECKS:
            return timeouts
    return None


@contextmanager
def ending_if_hung(worker: FitLoop) -> Iterator[None]:
    """Under a launcher, end this process with the stack of the calling thread if the body hangs."""
    world = worker.world
    started = worker.executor.flight_recorder.started
    ended = threading.Event()
    training_thread = threading.get_ident()
    others = ProgressDeadline(world.timeout_s)

    def waits_for_progressing_ranks() -> bool:
        frame = sys._current_frames().get(training_thread)
        return frame is not None and activity_of(frame) is Activity.WAITS and others.renew()

    def watch() -> None:
        timeouts = wait_for_hang(
            lambda: started[-1] if started else (None, 0.0),
            lambda: worker.samples > 0,
            lambda: ended.wait(min(world.timeout_s / CHECKS, threading.TIMEOUT_MAX)),
            waits_for_progressing_ranks,
        )
        if timeouts is None:
            return
        stack = "".join(traceback.format_stack(sys._current_frames()[training_thread]))
        text = f"{stack}no progress for {timeouts * world.timeout_s:g} s ({timeouts} times --timeout) at the line above"
        with suppress(OSError, EOFError, ValueError):  # the launcher may be gone
            os.write(2, f"{text}\n".encode())
            if world.control is not None:
                world.control.overdue()
                world.control.failed(text, secondary=False, status=ERROR_STATUS)
        os._exit(ERROR_STATUS)  # no exception reaches a thread that is blocked in a system call

    if world.launcher != "nobody":
        DeviceThread(target=watch, name="watchdog").start()
    try:
        yield
    finally:
        ended.set()
