"""Catch the signals by which a scheduler pre-empts a job, so that it can save first. Does not import torch.

    SIGTERM, SIGUSR1 ─────────┬──► SignalWatch.number ──► the job drains, saves and raises Preempted
    heturun's PREEMPT message ┘            └──► the process exits when the grace period ends

Schedulers signal every process of a job, often twice. So repeats change nothing, and the processes that the workers
need stay: forked data loaders, and the coordinator and the servers (`HelperSignals`).
"""

import atexit
import os
import select
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import ceil, inf
from time import monotonic, sleep
from types import FrameType
from typing import Any

from pipeline.cluster.launcher_client import ACK_S, LauncherClient
from pipeline.cluster.secure.channel import ControlMessage
from pipeline.core.deadlines import SAVE_MARGIN, time_to_average_s
from pipeline.errors import Preempted

PREEMPTION_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)
AFTER_FAILURE_S = 1.0  # what is left of the grace period once a peer has failed
ARRIVAL_S = 2.0  # the longest time between a scheduler's signals to the processes of one job
TRAINING_SHARE = 0.5  # fraction of the grace period for the updates under way; the rest is for saving
SAVES_VARIABLE = "HETURUN_SAVES"  # set for a helper that a worker starts: the job saves on a signal

# Keys that are published to the launcher.
SAVES = "saves on a signal"  # the rank's grace period in seconds; "" once it has finished training
PREEMPTED = "preempted"  # the signal on which the whole job has stopped
SIGNALLED = "signalled"  # the signal that the rank's agent has received

# Types of the launcher's messages.
HOLD = "hold"  # whether ("on") agents and helpers ignore the pre-emption signals; "grace_s": the longest grace period
PREEMPT = "preempt"  # save and stop as if "signal" had arrived; "whole_job", "drain_s": see `SignalWatch`
END = "end"  # exit now, although the SIGTERM that follows would be caught


class SignalWatch:
    """Tracks whether this process has been asked to save and stop. A watch that is not installed reports no signal.

    Attributes:
        number: the first signal that arrived; 0 if none has.
        whole_job: whether the request is for all pipelines, rather than for this process's.
        is_drain: whether the launcher asks in order to start another layout; its "drain_s" is then the grace period.
    """

    def __init__(self, grace_s: float = 0.0, control: LauncherClient | None = None) -> None:
        self.deferred: list[Callable[[], object]] = []  # installs the watch at `begin_training`
        self.number = 0
        self.whole_job = False
        self.is_drain = False
        self._grace_s = grace_s
        self._extended_s = 0.0  # the time that a slow save needs after a signal, if that is known
        self._control = control
        self._signalled_at = self._failed_at = inf
        self.is_training = self._closed = False
        self._wake: Callable[[], object] = lambda: None
        self._handlers: dict[int, Any] = {}  # the signal handlers that `installed` replaced
        self._wakeup_fd: int | None = None  # the wake-up descriptor that `installed` replaced

    def begin_training(self) -> None:
        """From now on, a signal gets the grace period. Before this call it ends the process: nothing needs saving."""
        self.is_training = True
        with suppress(IndexError):  # workers that are threads share the watch
            self.deferred.pop()()
        self.publish(SAVES, f"{self._grace_s:g}")

    def allow_save(self, save_s: float) -> None:
        """Put off the exit after a signal, on all ranks, until a save that takes `save_s` has had time to finish.

        Training stops as early as before, since a scheduler may still end the job soon after the grace period.
        """
        needed_s = ceil(TRAINING_SHARE * self._grace_s + SAVE_MARGIN * save_s)
        if self.is_training and not self.number and needed_s > max(self._grace_s, self._extended_s):
            self._extended_s = needed_s
            self.publish(SAVES, str(needed_s))

    def request(self, number: int, *, whole_job: bool = False) -> None:
        """Ask the job to save and stop. It takes no lock, so a signal handler or any thread may call it."""
        self.whole_job = self.whole_job or whole_job
        if not self.number:
            self._signalled_at = monotonic()
            self.number = number
            self._wake()

    def is_out_of_time(self, work_s: float = 0.0) -> bool:
        """Return whether `work_s` more seconds of training would leave too little of a grace period to save."""
        return monotonic() + work_s > self._signalled_at + TRAINING_SHARE * self._grace_s

    @property
    def left_s(self) -> float:
        """The rest of the grace period; infinite without a signal."""
        return self._signalled_at + self._grace_s - monotonic()

    def left_to_average_s(self, *, save_s: float) -> float:
        """Return what is left of `time_to_average_s`."""
        return self._signalled_at + time_to_average_s(self._grace_s, save_s=save_s) - monotonic()

    def announcement(self, number: int, pipeline: int | None) -> str:
        """Return who stops on the signal `number`, and why; `pipeline` is None if all do."""
        if pipeline is not None:
            return f"{signal.Signals(number).name}: pipeline {pipeline} leaves the job"
        return "--replan: the job pauses" if self.is_drain else f"{signal.Signals(number).name}: the job stops"

    def peer_failed(self) -> None:
        """Cut the grace period short, since no checkpoint can be written any more."""
        self._failed_at = min(self._failed_at, monotonic())
        self._wake()

    def publish(self, key: str, value: str, *, confirm: bool = False) -> None:
        """Tell the launcher, if there is one; with `confirm`, wait until it knows."""
        if self._control is not None:
            with suppress(ConnectionError, TimeoutError):  # without the launcher, the agent ends this process
                self._control.publish(key, value)
                if confirm:
                    self._control.lookup(key, timeout_s=ACK_S)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Catch the signals and the launcher's requests in the body, then restore the earlier handlers.

        Python runs a handler only between two bytecodes of the main thread, which may be blocked in a collective. So a
        thread learns of the signal from the wake-up descriptor, and keeps the deadline.
        """
        reader, writer = socket.socketpair()
        writer.setblocking(False)
        self._wake = lambda: _write(writer.fileno(), b"\0")
        thread = threading.Thread(target=self._keep_deadline, args=(reader,), name="grace period", daemon=True)
        with reader, writer, ExitStack() as undo:
            thread.start()
            undo.callback(self._close, thread)
            if self._control is not None:
                undo.callback(setattr, self._control, "on_push", self._control.on_push)
                self._control.on_push = self._on_push
            if threading.current_thread() is threading.main_thread():  # no other thread may set handlers
                undo.callback(self.restore_handlers)
                self._wakeup_fd = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
                for number in PREEMPTION_SIGNALS:
                    # None: a handler that could not be restored
                    if signal.getsignal(number) not in (signal.SIG_IGN, None):
                        self._handlers[number] = signal.signal(number, lambda number, frame: self.request(number))
            yield

    def restore_handlers(self) -> None:
        """Put back the signal handlers and the wake-up descriptor that `installed` replaced."""
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        if self._wakeup_fd is not None:
            signal.set_wakeup_fd(self._wakeup_fd)

    def _close(self, thread: threading.Thread) -> None:
        self._closed = True
        self._wake()
        thread.join()
        self._wake = lambda: None

    def _on_push(self, message: ControlMessage) -> None:
        if message.get("type") == PREEMPT:
            if "drain_s" in message:
                self.is_drain = True
                self._grace_s = float(message["drain_s"])
            self.request(int(message["signal"]), whole_job=bool(message["whole_job"]))
        elif message.get("type") == HOLD:
            self._extended_s = max(self._extended_s, float(message.get("grace_s", 0.0)))
        elif _is_end(message):
            os._exit(128 + (self.number or signal.SIGTERM))

    def _keep_deadline(self, reader: socket.socket) -> None:
        while not self._closed:
            deadline, why = self._deadline()
            left_s = deadline - monotonic()
            if left_s <= 0:
                _write(2, f"{signal.Signals(self.number).name}: exiting without a new checkpoint: {why}\n".encode())
                os._exit(128 + self.number)
            if select.select([reader], [], [], None if left_s == inf else left_s)[0]:
                for number in reader.recv(64):
                    if number in self._handlers:
                        self.request(number)
                    elif number and self._wakeup_fd is not None:  # an event loop of the user waits for this signal
                        _write(self._wakeup_fd, bytes([number]))

    def _deadline(self) -> tuple[float, str]:
        """Return when this process must exit, and why."""
        if not self.number:
            return inf, ""
        if not self.is_training:
            return self._signalled_at, "training has not begun"
        allowed_s = max(self._grace_s, self._extended_s)
        return min(
            (self._signalled_at + allowed_s, f"it was not written within {allowed_s:g} s; raise --grace"),
            (max(self._signalled_at, self._failed_at) + AFTER_FAILURE_S, "another rank has failed"),
        )


_watches: list[SignalWatch] = []  # the installed watches
_forks_shielded: list[bool] = []  # not empty once the fork hook is registered


def current_watch() -> SignalWatch:
    """Return this process's installed watch, or one that never reports a signal."""
    return _watches[-1] if _watches else SignalWatch()


def has_own_handlers() -> bool:
    """Return whether the program catches the pre-emption signals itself."""
    return any(callable(signal.getsignal(number)) for number in PREEMPTION_SIGNALS)


def is_signalled_soon() -> bool:
    """Return whether this process is asked to save, now or in a moment: a scheduler may signal its children first."""
    watch = current_watch()
    deadline = monotonic() + ARRIVAL_S
    while watch.is_training and not watch.number and monotonic() < deadline:
        sleep(0.02)
    return bool(watch.number)


def helper_environment() -> dict[str, str]:
    """Return the variables for a coordinator or server that this process starts."""
    return {SAVES_VARIABLE: "1"} if _watches else {}


@contextmanager
def saving_on_signals(grace_s: float, control: object, *, is_deferred: bool = False) -> Iterator[None]:
    """Install a `SignalWatch` for the body, which trains with checkpoints.

    Args:
        control: the connection to the launcher, if any.
        is_deferred: whether signals keep their usual effect on this process until `SignalWatch.begin_training`.

    Raises:
        Preempted: the body has stopped on a signal, or has finished after one.
    """
    watch = SignalWatch(grace_s, control if isinstance(control, LauncherClient) else None)
    if not _forks_shielded:
        _forks_shielded.append(True)
        os.register_at_fork(after_in_child=_shield_fork)
    _watches.append(watch)
    try:
        with ExitStack() as stack:
            if is_deferred:
                watch.deferred.append(lambda: stack.enter_context(watch.installed()))
            else:
                stack.enter_context(watch.installed())
            yield
        if watch.number:
            raise Preempted(watch.number, whole_job=watch.whole_job)
        if not watch.deferred:
            watch.publish(SAVES, "")
    except Preempted as stop:
        atexit.register(_ignore_repeats)
        if stop.whole_job:
            watch.publish(PREEMPTED, str(stop.number), confirm=True)
        raise
    finally:
        _watches.remove(watch)


def _ignore_repeats() -> None:
    """Keep a repeated signal from changing the exit status while the interpreter shuts down."""
    for number in PREEMPTION_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _shield_fork() -> None:
    """Make a process forked during training, such as a data loader, heed these signals only from its parent.

    The fork cannot simply ignore them, because multiprocessing ends its children with SIGTERM and then waits for them.
    """
    if not _watches or _watches[-1].deferred:  # programs that the fork starts would inherit the blocked signals
        return
    _watches[-1].restore_handlers()
    _watches[:] = [SignalWatch()]  # the fork's own forks inherit the blocked signals, and so need this hook as well
    signal.pthread_sigmask(signal.SIG_BLOCK, PREEMPTION_SIGNALS)
    threading.Thread(target=_exit_on_parents_signal, name="signals", daemon=True).start()


def _exit_on_parents_signal() -> None:
    while True:
        received = signal.sigwaitinfo(PREEMPTION_SIGNALS)
        if received.si_signo == signal.SIGTERM and received.si_pid in (os.getppid(), os.getpid()):
            os._exit(0)  # as torch's data loaders do


class HelperSignals:
    """The signal handlers of a coordinator or server, which stays as long as the workers may need it to save.

    Args:
        end: the handler that ends the process.
    """

    def __init__(self, end: Callable[[int, FrameType | None], None]) -> None:
        self._end = end
        self._held = SAVES_VARIABLE in os.environ
        self._ending = self._deferred = False
        for number in (*PREEMPTION_SIGNALS, signal.SIGINT):
            signal.signal(number, self._handle)

    def on_push(self, message: ControlMessage) -> None:
        """Obey the launcher's `HOLD` and `END` messages; other messages are ignored."""
        if message.get("type") == HOLD:
            self._held = bool(message["on"])
        elif _is_end(message):
            self._ending = True
            if self._deferred:  # the agent's SIGTERM may have overtaken this message
                os.kill(os.getpid(), signal.SIGTERM)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self._deferred = True
        if number == signal.SIGINT or self._ending or not self._held:
            self._end(number, frame)


def _is_end(message: ControlMessage) -> bool:
    """Return whether the launcher ends this process, rather than an earlier incarnation of its rank."""
    mine = int(os.environ.get("HETURUN_INCARNATION", "0"))
    return message.get("type") == END and message.get("incarnation", mine) == mine


def _write(descriptor: int, data: bytes) -> None:
    with suppress(OSError):  # the descriptor is full or closed, so nobody waits for more
        os.write(descriptor, data)
