"""A worker's line to the coordinator: questions in, futures out, and news of the other pipelines.

    caller                 client thread                          coordinator
      ready(step) ──────────► Session ──► {"type":"ready","n":7,"g":0,...} ──►
      future.result() ◄────── Settled 7 ◄── {"n":7,"round":41,"members":[0,2],...} ◄──
      on_lost(1, 1)  ◄─────── PipelineLost ◄── {"type":"lost","pipeline":1,"g":1,...} ◄──
                              ping every heartbeat_timeout / 4 ──►  ◄── pong

What is said and what it means is decided by a `Session`; here are the thread, the connection and the futures around it.
The coordinator's end is known at once when its port refuses connections; its silence is borne for a while.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import Any

import zmq

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.connection import Connection
from pipeline.coordination.rpc.curve_keys import curve_keys
from pipeline.coordination.rpc.errors import Welcome
from pipeline.coordination.rpc.future import DeadlineFuture
from pipeline.coordination.rpc.messages import (
    Bye,
    Hello,
    JobRules,
    PipelineLost,
    ServerLost,
    ServerReturned,
    name_of,
)
from pipeline.coordination.rpc.session import Failure, MalformedMessage, Resolved, Session, SessionEvent
from pipeline.errors import CoordinatorLost

PAUSE_S = 0.5  # oversleeping by more than that means that this process was frozen, not the coordinator
BYE_TIMEOUT_S = 2.0
GRACE_S = 30.0  # beyond every other limit, for a thread that would say why


def _ignore(pipeline: int, generation: int) -> None:
    pass


class Client(ClientApi):
    """One worker's connection; its methods may be called by any thread. A process may have many.

    Futures fail with `Fenced` (this pipeline was declared lost: copy from `state_source()`, then call `refreshed()`),
    `CoordinatorLost`, `TooFewReplicas`, `PeerTimeout` (which names who is missing), `JobOver`, `Replaced` or, for a
    call that makes no sense, `ValueError`. No wait for them is without end, whatever becomes of the thread.

    Args:
        address: the coordinator's, "host:port".
        key: the job's.
        incarnation: how many times this process has been started again.
        mesh_address: where the replicas of this stage reach it.
        timeout_s: how long a question may wait for others.
        on_lost, on_joined: called with (pipeline, its new generation), on the client's thread, before any answer that
            takes it into account; `on_lost` also with the own pipeline. They must not wait.
        on_server: the same when one is lost or counts again, with its number.
        max_silence_s: silence of the coordinator after which it is lost; default 5 heartbeat timeouts, at least 10 s.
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
    ) -> None:
        self.stage, self.pipeline, self.incarnation = stage, pipeline, incarnation
        hello = Hello(stage, pipeline, incarnation, mesh_address, timeout_s, rules)
        self._address, self._name = address, f"the coordinator at {address}"
        self._session = Session(hello, self._name, max_silence_s=max_silence_s)
        self._on_lost, self._on_joined, self._on_server = on_lost, on_joined, on_server
        # the coordinator answers within `timeout_s`, once this thread has found it or given it up
        self._longest_s = timeout_s + self._session.max_silence_s + GRACE_S
        self._server_key, self._keys = curve_keys(key, "server").public, curve_keys(key, "client")
        self._lock = threading.Lock()  # of the session, and of what follows
        self._futures: dict[int, Future[Any]] = {}  # of questions that are not settled
        self._rung = False  # whether the thread has been told that there is something to send
        self._closed = False
        self._wake_end, self._wake = os.pipe()
        os.set_blocking(self._wake, False)
        self._context = zmq.Context()
        self._thread = threading.Thread(target=self._run, name="coordination", daemon=True)

    # --- questions

    def hello(self) -> Welcome:
        """Takes part: returns when all workers of the job are there, or were lost; late, it returns at once.

        Raises:
            UserError: this worker's rules are not those of the others.
            PeerTimeout: somebody did not come in time.
            CoordinatorLost: it cannot be reached, or this process has no means left to reach it.
        """
        future: Future[Welcome] = self.ask(self._session.hello)
        self._thread.start()
        return future.result()

    def done(self, k: int) -> None:
        with self._lock:
            self._session.done(k)

    def told(self) -> list[Any]:
        with self._lock:
            return self._session.told()

    def bye(self) -> None:
        """Takes no part any more; returns when the coordinator knows, or is gone."""
        with suppress(Exception):  # the job is over either way
            self.ask(Bye()).result(BYE_TIMEOUT_S)

    def close(self) -> None:
        """Ends the connection; questions that still wait fail."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self._session.end(_closed)
            events = self._session.events()
            self._ring()
        self._dispatch(events)
        if self._thread.ident is None:  # never started
            self._dispose()
        else:
            self._thread.join(GRACE_S)

    def ask(self, request: Message) -> Future[Any]:
        future: Future[Any] = DeadlineFuture(self._longest_s, f"the coordinator's answer ({name_of(type(request))})")
        with self._lock:
            self._futures[self._session.ask(request)] = future
            events = self._session.events()
            if self._session.has_unsent_requests and not self._rung:
                self._rung = True
                self._ring()
        self._dispatch(events)
        return future

    def _ring(self) -> None:
        """Wakes the thread; to be called with the lock held."""
        with suppress(BlockingIOError):  # it is full of rings already
            if self._wake >= 0:
                os.write(self._wake, b"!")

    def _dispatch(self, events: Iterable[SessionEvent]) -> None:
        for event in events:
            if isinstance(event, Resolved):
                _settle(self._futures.pop(event.number, None), event)
            elif isinstance(event, MalformedMessage):
                sys.stderr.write(f"warning: not understood, from the coordinator: {event.text}\n")
            elif isinstance(event, PipelineLost):
                self._on_lost(event.pipeline, event.generation)
            elif isinstance(event, ServerLost | ServerReturned):
                self._on_server(event.server)
            else:
                self._on_joined(event.pipeline, event.generation)

    # --- the thread

    def _run(self) -> None:
        failure: Failure = _closed
        try:
            self._hold_line()
        except CoordinatorLost as error:
            failure = partial(CoordinatorLost, str(error))
        except BaseException as error:  # a callback's, or ours: whoever waits must know
            failure = partial(_with_cause, error)
        finally:
            with self._lock:
                self._session.end(failure)
                futures, self._futures = self._futures, {}
            for number, future in futures.items():
                _settle(future, Resolved(number, error=self.failure))
            self._dispose()

    def _hold_line(self) -> None:
        """Makes the connection and serves it to its end."""
        try:
            line = Connection(self._context, self._address, self._session.identity, self._server_key, self._keys)
        except (zmq.ZMQError, OSError, ValueError) as error:  # no such address, or no file descriptors are left
            raise CoordinatorLost(f"no connection to {self._name} can be made: {error}") from error
        try:
            self._serve(line)
        finally:
            line.close()

    def _dispose(self) -> None:
        self._context.destroy(linger=0)  # also a socket that was half made when files ran out: `term` waits for it
        with self._lock:
            wake, self._wake = self._wake, -1
        os.close(wake)
        os.close(self._wake_end)

    def _serve(self, line: Connection) -> None:
        expected = time.monotonic()
        self._connected()
        while True:
            silent = self._is_silent(line, late_s=time.monotonic() - expected)
            if self._session.ended:
                return
            if silent:
                line.renew()
                self._connected()
            self._flush(line)
            pause_s = max(0.0, self._session.next_wake - time.monotonic())
            expected = time.monotonic() + pause_s
            payloads = line.wait(self._wake_end, pause_s)
            if line.reconnected():  # first: the payloads may have come over the new connection
                self._connected()
            for payload in payloads:
                with self._lock:
                    self._session.take(payload, time.monotonic())
                    events = self._session.events()
                self._dispatch(events)

    def _connected(self) -> None:
        with self._lock:
            self._session.connected(time.monotonic())

    def _is_silent(self, line: Connection, *, late_s: float) -> bool:
        """Looks whether the coordinator is still there, and does what is due; whether to make a new connection."""
        if line.broke() and line.refused():
            raise CoordinatorLost(f"{self._name} has ended")
        if line.key_rejected:
            raise CoordinatorLost(f"{self._name} does not know this job's key")
        now = time.monotonic()
        with self._lock:
            if late_s > PAUSE_S:  # this process stood still
                self._session.paused(late_s, now)
            return self._session.tick(now)

    def _flush(self, line: Connection) -> None:
        with self._lock:
            if self._rung:
                os.read(self._wake_end, 4096)
                self._rung = False  # whoever asks from here on rings again
            payloads = self._session.payloads()
        for payload in payloads:
            line.send(payload)


def _settle(future: Future[Any] | None, settled: Resolved) -> None:
    if future is not None:
        with suppress(InvalidStateError):  # its asker cancelled it
            if settled.error is None:
                future.set_result(settled.value)
            else:
                future.set_exception(settled.error)


def _closed() -> Exception:
    return CoordinatorLost("this client of the coordinator is closed")


def _with_cause(cause: BaseException) -> CoordinatorLost:
    error = CoordinatorLost(f"the client of the coordinator failed: {cause!r}")
    error.__cause__ = cause
    return error
