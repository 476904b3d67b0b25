"""Run communication jobs one after another: in a background thread, or inline.

caller   start(work) ─► Future ....... result()
thread                  work ─────────┘
"""

from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Protocol, override

from pipeline.coordination.rpc.future import DeadlineFuture
from pipeline.core.device_thread import DeviceThread
from pipeline.core.progress import ProgressDeadline


class BackgroundRunner(Protocol):
    """Runs jobs in the order in which they are started."""

    def start(self, work: Callable[[], None]) -> Future[None]:
        """Queue a job; its future holds the outcome."""

    def close(self) -> None:
        """Stop after the jobs that are queued."""


class _Succeeded(Future[None]):
    """A future that has already succeeded, and can be queried without taking a lock."""

    def __init__(self) -> None:
        super().__init__()
        self.set_result(None)

    @override
    def done(self) -> bool:
        return True

    @override
    def result(self, timeout: float | None = None) -> None:
        return None

    @override
    def exception(self, timeout: float | None = None) -> None:
        return None


class InlineRunner:
    """Runs each job inside `start`, for callers that would wait for the job anyway."""

    def __init__(self) -> None:
        self._done = _Succeeded()  # shared by all jobs that succeed

    def start(self, work: Callable[[], None]) -> Future[None]:
        try:
            work()
        except BaseException as error:  # the future raises the error
            failed: Future[None] = Future()
            failed.set_exception(error)
            return failed
        return self._done

    def close(self) -> None:
        return None


class ThreadRunner:
    """Runs jobs in a daemon thread.

    Args:
        what: names the thread, and its job in timeout messages.
        longest_s: how long a caller waits for one job.
    """

    def __init__(self, what: str, *, longest_s: float) -> None:
        self._what = what
        self._longest_s = longest_s
        self._queue: SimpleQueue[tuple[Callable[[], None], Future[None]] | None] = SimpleQueue()
        DeviceThread(target=self._run, name=what).start()

    def start(self, work: Callable[[], None]) -> Future[None]:
        renewed = ProgressDeadline(self._longest_s).renew
        done: Future[None] = DeadlineFuture(self._longest_s, f"{self._what} to end", renewed=renewed)
        self._queue.put((work, done))
        return done

    def close(self) -> None:
        self._queue.put(None)

    def _run(self) -> None:
        while (job := self._queue.get()) is not None:
            work, done = job
            del job
            try:
                work()
            except BaseException as error:  # the future raises the error
                done.set_exception(error)
            else:
                del work  # an idle thread must not keep the vectors of the last round alive
                done.set_result(None)
