"""A worker's client of the coordinator: requests return futures, and notifications call callbacks.

    caller                 client thread                          coordinator
      ready(step) ──────────► Session ──► {"type":"ready","n":7,"g":0,...} ──►
      future.result() ◄────── Resolved 7 ◄── {"n":7,"round":41,"members":[0,2],...} ◄──
      on_lost(1, 1)  ◄─────── PipelineLost ◄── {"type":"lost","pipeline":1,"g":1,...} ◄──
                              ping every heartbeat_timeout / 4 ──►  ◄── pong

`Session` holds the protocol logic; this module adds the thread, the connection and the futures. A coordinator whose
port refuses connections is lost at once, unless heturun may replace it; a silent one after `max_silence_s`.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import Any, override

import zmq

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.connection import Connection
from pipeline.coordination.rpc.curve_keys import curve_keys
from pipeline.coordination.rpc.errors import Welcome
from pipeline.coordination.rpc.future import DeadlineFuture
from pipeline.coordination.rpc.messages import (
    Bye,
    ExtendDeadlines,
    Hello,
    JobRules,
    PipelineLost,
    ServerLost,
    ServerReturned,
    name_of,
)
from pipeline.coordination.rpc.session import Failure, MalformedMessage, Resolved, Session, SessionEvent
from pipeline.core.device_thread import DeviceThread
from pipeline.core.log import get_logger
from pipeline.errors import CoordinatorLost

logger = get_logger(__name__)

BYE_TIMEOUT_S = 2.0
GRACE_S = 30.0  # added to all other timeouts, so that the client thread reports the cause first


def _ignore(pipeline: int, generation: int) -> None:
    pass


class Client(ClientApi):
    """One worker's connection to the coordinator. Thread-safe; a process may have several.

    Futures fail with `Fenced` (this pipeline was declared lost: copy from `state_source()`, then call `refreshed()`),
    `CoordinatorLost`, `TooFewReplicas`, `PeerTimeout` (which names the missing workers), `JobOver`, `Replaced`, or
    `ValueError` for an invalid request. Every wait for a future has a deadline, even if the thread dies.

    Args:
        address: the coordinator's "host:port".
        key: the job key.
        incarnation: how many times this process has been restarted.
        mesh_address: where the other replicas of this stage reach this worker.
        timeout_s: how long a request may wait for other workers.
        on_lost, on_joined: called on the client thread with (pipeline, its new generation), before any reply that
        reflects the change. `on_lost` also reports this worker's pipeline. They must not block.
        on_server: called likewise with the number of a parameter server that is lost or back.
        max_silence_s: silence after which the coordinator is lost; by default 5 heartbeat timeouts, at least 10 s.
        on_silent: given if the coordinator may be replaced (`replace_coordinator`). It is called with the coordinator's
            number, repeatedly, once the coordinator has been silent for a heartbeat timeout.
        progressed: called regularly by a thread that waits for a reply. If it returns True, `timeout_s` starts again.
    """

    def __init__(
        self,
        address: str,
        key: bytes,
        rules: JobRules,
        *,
        stage: int,
        pipeline: int,
        incarnation: int = 0,
        mesh_address: str = "",
        timeout_s: float = 300.0,
        on_lost: Callable[[int, int], None] = _ignore,
        on_joined: Callable[[int, int], None] = _ignore,
        on_server: Callable[[int], None] = lambda number: None,
        max_silence_s: float | None = None,
        on_silent: Callable[[int], None] | None = None,
        progressed: Callable[[], bool] = lambda: False,
    ) -> None:
        self.stage = stage
        self.pipeline = pipeline
        self.incarnation = incarnation
        hello = Hello(stage, pipeline, incarnation, mesh_address, timeout_s, rules)
        self._name = f"the coordinator at {address}"
        self._session = Session(hello, self._name, max_silence_s=max_silence_s)
        self._on_lost = on_lost
        self._on_joined = on_joined
        self._on_server = on_server
        # The coordinator replies within `timeout_s`; the thread may first need `max_silence_s` to reach it or fail.
        self._longest_s = timeout_s + self._session.max_silence_s + GRACE_S
        self._server_key = curve_keys(key, "server").public
        self._keys = curve_keys(key, "client")
        self._lock = threading.Lock()  # guards the session and the fields below
        self._futures: dict[int, Future[Any]] = {}  # request number -> future, for unresolved requests
        self._woken = False  # whether the thread has been woken to send
        self._closed = False
        self._on_silent = on_silent
        self._progressed = progressed
        self._number = 0  # number of the coordinator that the thread is connected to
        self._newest = (0, address)  # number and address of the newest coordinator
        self._no_successor = ""  # why the coordinator is lost for good
        self._wake_end, self._wake = os.pipe()
        os.set_blocking(self._wake, False)
        self._context = zmq.Context()
        self._thread = DeviceThread(target=self._run, name="coordination")

    # --- requests

    def hello(self) -> Welcome:
        """Join the job. Block until every worker has arrived or is lost; return at once if the job is running.

        Raises:
            UserError: this worker's rules differ from the others'.
            PeerTimeout: a worker did not arrive in time.
            CoordinatorLost: the coordinator cannot be reached.
        """
        future: Future[Welcome] = self.ask(self._session.hello)
        self._thread.start()
        return future.result()

    @override
    def done(self, k: int) -> None:
        with self._lock:
            self._session.done(k)

    @override
    def received_values(self) -> list[Any]:
        with self._lock:
            return self._session.received_values()

    def bye(self) -> None:
        """Leave the job, and wait briefly for the coordinator to acknowledge it."""
        with suppress(Exception):  # the job is over either way
            self.ask(Bye()).result(BYE_TIMEOUT_S)

    def close(self) -> None:
        """Close the connection; pending requests fail."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self.on_failure = None
            self._session.end(_closed)
            events = self._session.events()
            self._wake_thread()
        self._dispatch(events)
        if self._thread.ident is None:  # never started
            self._dispose()
        else:
            self._thread.join(GRACE_S)

    def replace_coordinator(self, number: int, address: str) -> None:
        """Continue with coordinator `number`, unless a newer one is known. Pending requests are sent to it."""
        with self._lock:
            if number > self._newest[0]:
                self._newest = (number, address)
                self._woken = True
                self._wake_thread()

    @property
    def is_in_contact(self) -> bool:
        """Whether the job is still running, and its coordinator has answered within a heartbeat timeout."""
        return not self.has_ended and not self._session.overdue(time.monotonic())

    @property
    def expects_successor(self) -> bool:
        """Whether a launcher may still replace the coordinator."""
        return self._on_silent is not None

    def expect_no_successor(self) -> None:
        """From now on, the coordinator is lost as soon as its port refuses connections."""
        self._on_silent = None

    def give_up_coordinator(self, why: str) -> None:
        """Fail all requests with `CoordinatorLost`, because no coordinator will come."""
        with self._lock:
            self._no_successor = why
            self._woken = True
            self._wake_thread()

    @override
    def ask(self, request: Message) -> Future[Any]:
        what = f"the coordinator's reply ({name_of(type(request))})"
        slice_s = self._session.hello.timeout_s / 4
        future: Future[Any] = DeadlineFuture(self._longest_s, what, renewed=self._renew, slice_s=slice_s)
        with self._lock:
            self._futures[self._session.ask(request)] = future
            events = self._session.events()
            if self._session.has_unsent_requests and not self._woken:
                self._woken = True
                self._wake_thread()
        self._dispatch(events)
        return future

    def _renew(self) -> bool:
        """Extend the deadlines of this worker's requests if another worker has made progress, and then return True."""
        if progressed := self._progressed():
            self.ask(ExtendDeadlines())
        return progressed

    def _wake_thread(self) -> None:
        """Wake the client thread. The caller holds the lock."""
        with suppress(BlockingIOError):  # the pipe is full, so the thread will wake
            if self._wake >= 0:
                os.write(self._wake, b"!")

    def _dispatch(self, events: Iterable[SessionEvent]) -> None:
        for event in events:
            if isinstance(event, Resolved):
                _resolve(self._futures.pop(event.number, None), event)
            elif isinstance(event, MalformedMessage):
                logger.warning(f"warning: malformed message from the coordinator: {event.text}")
            elif isinstance(event, PipelineLost):
                self._on_lost(event.pipeline, event.generation)
            elif isinstance(event, ServerLost | ServerReturned):
                self._on_server(event.server)
            else:
                self._on_joined(event.pipeline, event.generation)
        self._announce_failure()

    # --- the thread

    def _run(self) -> None:
        failure: Failure = _closed
        try:
            self._connect_and_serve()
        except CoordinatorLost as error:
            failure = partial(CoordinatorLost, str(error))
        except BaseException as error:  # includes a callback's error, which every waiting caller gets
            failure = partial(_with_cause, error)
        finally:
            with self._lock:
                self._session.end(failure)
                futures = self._futures
                self._futures = {}
            for number, future in futures.items():
                _resolve(future, Resolved(number, error=self.failure))
            self._announce_failure()
            self._dispose()

    def _connect_and_serve(self) -> None:
        """Connect to each coordinator in turn, and serve the connection until the session ends."""
        while not self._session.ended:
            self._number, address = self._newest
            self._name = self._session.coordinator = f"the coordinator at {address}"
            try:
                connection = Connection(self._context, address, self._session.identity, self._server_key, self._keys)
            except (zmq.ZMQError, OSError, ValueError) as error:  # no such address, or no file descriptors are left
                raise CoordinatorLost(f"cannot connect to {self._name}: {error}") from error
            try:
                self._serve(connection)
            finally:
                connection.close()

    def _dispose(self) -> None:
        self._context.destroy(linger=0)  # `term` would hang on a socket left half-made when descriptors ran out
        with self._lock:
            wake = self._wake
            self._wake = -1
        os.close(wake)
        os.close(self._wake_end)

    def _serve(self, connection: Connection) -> None:
        """Serve one connection until the session ends or its coordinator is replaced."""
        expected = time.monotonic()
        with self._lock:
            self._session.replaced(expected)
        while self._number == self._newest[0]:
            silent = self._is_silent(connection, late_s=time.monotonic() - expected)
            if self._session.ended:
                return
            if silent:
                connection.renew()
                self._connected()
                if (on_silent := self._on_silent) is not None and self._session.overdue(time.monotonic()):
                    on_silent(self._number)
            self._flush(connection)
            if self._no_successor or self._number != self._newest[0]:  # `_flush` may have consumed their wake-up
                continue
            pause_s = max(0.0, self._session.next_wake - time.monotonic())
            expected = time.monotonic() + pause_s
            payloads = connection.wait(self._wake_end, pause_s)
            if connection.reconnected():  # checked first: the payloads may have come over the new connection
                self._connected()
            for payload in payloads:
                with self._lock:
                    self._session.take(payload, time.monotonic())
                    events = self._session.events()
                self._dispatch(events)

    def _connected(self) -> None:
        with self._lock:
            self._session.connected(time.monotonic())

    def _is_silent(self, connection: Connection, *, late_s: float) -> bool:
        """Check that the coordinator is alive and run due timers; return whether to reconnect."""
        if self._no_successor:
            raise CoordinatorLost(f"{self._name} has exited, and {self._no_successor}")
        if self._on_silent is None and connection.broke() and connection.refused():
            raise CoordinatorLost(f"{self._name} has exited")
        if connection.key_rejected:
            raise CoordinatorLost(f"{self._name} rejected this job's key")
        now = time.monotonic()
        with self._lock:
            return self._session.tick(now, late_s=late_s)

    def _flush(self, connection: Connection) -> None:
        with self._lock:
            if self._woken:
                os.read(self._wake_end, 4096)
                self._woken = False  # later requests wake the thread again
            payloads = self._session.payloads()
        for payload in payloads:
            connection.send(payload)


def _resolve(future: Future[Any] | None, resolved: Resolved) -> None:
    if future is not None:
        with suppress(InvalidStateError):  # the caller cancelled the future
            if resolved.error is None:
                future.set_result(resolved.value)
            else:
                future.set_exception(resolved.error)


def _closed() -> Exception:
    return CoordinatorLost("this client of the coordinator is closed")


def _with_cause(cause: BaseException) -> CoordinatorLost:
    error = CoordinatorLost(f"the client of the coordinator failed: {cause!r}")
    error.__cause__ = cause
    return error
