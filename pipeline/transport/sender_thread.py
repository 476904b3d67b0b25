"""A daemon thread that runs sends in order, so that the caller need not wait for them."""

from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue

from pipeline.core.device_thread import DeviceThread


class SenderThread:
    """Runs submitted calls one after another; each call must have a deadline of its own.

    Unlike a `ThreadPoolExecutor`, it does not keep a failing process alive until a blocked send ends.
    """

    def __init__(self, name: str) -> None:
        self._queue: SimpleQueue[tuple[Callable[[], object], Future[None]] | None] = SimpleQueue()
        DeviceThread(target=self._run, name=name).start()

    def submit(self, send: Callable[[], object]) -> Future[None]:
        """Queue `send`; the future holds its exception, if any. Must not be called after `close`."""
        future: Future[None] = Future()
        self._queue.put((send, future))
        return future

    def close(self) -> None:
        """End the thread after the calls that are queued."""
        self._queue.put(None)

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            _complete(*item)
            del item  # an idle thread must not keep the last message alive


def _complete(send: Callable[[], object], future: Future[None]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            send()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)
