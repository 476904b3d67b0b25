"""Deadlines for a disk that may hang. A system call cannot be interrupted, so its thread is abandoned if it is late.

While an overdue call is outstanding, no other call is started: new calls fail, as they would on a full disk.
"""

from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, NamedTuple, TypeVar

from pipeline.core.deadlines import DEADLINES
from pipeline.core.device_thread import DeviceThread
from pipeline.errors import UserError

T = TypeVar("T")

TIMEOUT_SHARE = 0.75  # fraction of --timeout, so that waiting ranks neither time out nor drop this rank
SLOWEST_BYTES_PER_S = 5e6  # a disk that writes at least this fast counts as slow, not as hung
INTERRUPTED_S = 2.0  # wait after Ctrl-C for a write to end, so that its files can be removed
SLICE_S = 1.0  # waits are counted in slices, so that a suspension of the job does not count as a hang


def disk_patience_s(*, timeout_s: float, is_optional: bool, hangs: int = 0, size_bytes: int = 0) -> float:
    """Return how long training waits for the checkpoint disk.

    Args:
        is_optional: whether the checkpoint is a periodic one, which may be left out.
        hangs: how often the disk has answered too late. Each hang doubles the wait, so a slow disk still gets saves.
        size_bytes: the size of the data being written.

    >>> [disk_patience_s(timeout_s=300, is_optional=True, hangs=hangs) for hangs in (0, 1, 9)]
    [10.0, 20.0, 225.0]
    """
    longest_s = TIMEOUT_SHARE * timeout_s
    writing_s = size_bytes / SLOWEST_BYTES_PER_S
    if not is_optional:
        return max(longest_s, writing_s)
    return min(longest_s, DEADLINES.disk_answer_s * 2.0 ** min(hangs, 32) + writing_s)


class DiskTask(NamedTuple):
    """Work that a thread has been doing on the disk since the time `began`."""

    future: Future[Any]
    began: float

    @classmethod
    def start(cls, work: Callable[[], object]) -> DiskTask:
        future: Future[Any] = Future()

        def run() -> None:
            try:
                future.set_result(work())
            except BaseException as error:
                future.set_exception(error)

        DeviceThread(target=run, name="checkpoint writer").start()
        return cls(future, monotonic())

    @property
    def age_s(self) -> float:
        return monotonic() - self.began

    def finishes_by(self, age_s: float) -> bool:
        """Wait until the task has finished or is `age_s` old; return whether it has finished."""
        left_s = age_s - self.age_s
        while left_s > 0 and not self.future.done():
            wait([self.future], min(left_s, SLICE_S))
            left_s -= SLICE_S
        return self.future.done()


class Disk:
    """One rank's calls to a disk; `is_optional` and `size_bytes` are as in `disk_patience_s`.

    Args:
        grace_s: time left in a grace period, after which no call is waited for.
    """

    def __init__(self, timeout_s: float, *, name: str = "the disk", grace_s: float = inf) -> None:
        self._grace_ends_at = monotonic() + grace_s
        self._name = name
        self._timeout_s = timeout_s
        self._overdue: DiskTask | None = None
        self._hangs = 0

    def patience_s(self, *, is_optional: bool, size_bytes: int = 0) -> float:
        patience_s = disk_patience_s(
            timeout_s=self._timeout_s, is_optional=is_optional, hangs=self._hangs, size_bytes=size_bytes
        )
        return min(patience_s, self._grace_ends_at - monotonic())

    def call(self, work: Callable[[], T], *, is_optional: bool = False, size_bytes: int = 0) -> T:
        """Return the result of `work`.

        Raises:
            UserError: the disk has not answered this call, or an earlier call, in time.
        """
        if self._overdue is not None:
            if not self._overdue.finishes_by(self.patience_s(is_optional=is_optional)):
                raise self._no_answer(self._overdue, is_optional=is_optional)
            self._overdue = None
            self._hangs += 1
        task = DiskTask.start(work)
        self._overdue = task
        try:
            has_finished = task.finishes_by(self.patience_s(is_optional=is_optional, size_bytes=size_bytes))
        except KeyboardInterrupt:
            task.finishes_by(task.age_s + INTERRUPTED_S)
            raise
        if not has_finished:
            raise self._no_answer(task, is_optional=is_optional)
        self._overdue = None
        result: T = task.future.result()
        return result

    def give_up_on(self, task: DiskTask) -> None:
        """Make calls fail until a task that was started elsewhere has finished."""
        self._overdue = task

    def clean_up(self, work: Callable[[], object]) -> None:
        """Do `work` now, or else whenever the disk answers again."""
        overdue = self._overdue
        if overdue is not None and not overdue.future.done():
            overdue.future.add_done_callback(lambda _: work())
            return
        with suppress(UserError):  # the work continues on its thread
            self.call(work, is_optional=True)

    def _no_answer(self, task: DiskTask, *, is_optional: bool) -> UserError:
        if monotonic() + SLICE_S > self._grace_ends_at:
            return UserError("there is not enough time left within --grace")
        remedy = "raise --timeout"
        if is_optional and self.patience_s(is_optional=True) < self.patience_s(is_optional=False):
            remedy = "the next checkpoint waits longer for it"
        return UserError(f"{self._name} has not responded for {task.age_s:.0f} s (if it is only slow, {remedy})")
