"""The coordinator process: a socket and a timer around `CoordinatorStateMachine`.

    worker ──DEALER, CURVE──► ROUTER ──► handle() ──► replies and notifications ──► ROUTER ──► workers
                                         tick() at `next_wake`
    launcher ──control channel─────────► lost()

    python -m pipeline.coordination.server --address 10.0.0.1     binds a port there, prints "coordinator 10.0.0.1:4711"

The job key is in HETURUN_KEY (hexadecimal). Under heturun the address is published as "coordinator". A message is one
frame of compact JSON; an oversized, malformed or unknown one is dropped, with one warning on stderr. A worker that does
not read its messages loses them and blocks nobody. Does not import torch.

Under heturun the coordinator keeps a journal (`state/journal.py`). If the coordinator is killed or falls silent, a
replacement continues from that journal.
"""

import argparse
import os
import select
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import psutil
import zmq
from zmq.utils.monitor import parse_monitor_message
from zmq.utils.z85 import encode as z85_encode

from pipeline.cluster.addresses import resolve
from pipeline.cluster.launcher_client import (
    COORDINATOR,
    COORDINATOR_ALIVE,
    COORDINATOR_SERVING,
    JOURNAL_VARIABLE,
    SERVER_LOST,
    SERVER_RETURNED,
    STOPPED,
    LauncherClient,
)
from pipeline.cluster.relay import client as relay
from pipeline.cluster.secure.channel import join_address, split_address
from pipeline.cluster.secure.pending_connections import raise_file_limit
from pipeline.cluster.signals import HelperSignals
from pipeline.cluster.spawn import spawn
from pipeline.coordination.journal_file import JournalFile
from pipeline.coordination.rpc.codec import Malformed
from pipeline.coordination.rpc.curve_keys import curve_keys
from pipeline.coordination.rpc.messages import FRAME_BYTES
from pipeline.coordination.state.journal import JournalledStateMachine
from pipeline.coordination.state.machine import CoordinatorStateMachine
from pipeline.coordination.state.reply_cache import Outgoing
from pipeline.core.log import get_logger
from pipeline.errors import CoordinatorLost, PeerLost, UserError

logger = get_logger(__name__)

BATCH = 256  # messages handled between two timer checks
QUEUED = 1000  # unread messages per worker; more are dropped
SLEEP_S = 1.0  # the longest wait of the event loop
PAUSE_S = 0.5  # a longer oversleep means that this process was frozen, not its workers
SERVING_S = 0.5  # a replacement that has handled messages for this long has taken over
ORPHAN_S = 30.0  # silence after which a coordinator ends if the worker that started it has exited
UNCONNECTED_S = 3.0  # replaces ORPHAN_S if no worker is connected
LINGER_MS = 500  # time for the last replies to leave
_MAX_WARNINGS = 64  # distinct warnings that are printed

_REJECTED = zmq.Event.HANDSHAKE_FAILED_PROTOCOL | zmq.Event.HANDSHAKE_FAILED_AUTH


class Coordinator:
    """The coordinator's server. The constructor binds the socket; `run` serves until the job is over.

    Args:
        key: the job key.
        address: the only address of this host to listen on.
        state_machine: by default a new one without a journal.

    Raises:
        UserError: this host does not have the address.
    """

    def __init__(self, key: bytes, address: str, state_machine: CoordinatorStateMachine | None = None) -> None:
        self._state_machine = state_machine or CoordinatorStateMachine(time.monotonic())
        self.on_serving: Callable[[], object] | None = None  # called once, after `SERVING_S` of messages
        self._heard_at: tuple[float, float] | None = None  # the times of the first and the last message
        self.on_probe: Callable[[], object] = lambda: None
        self._probed = False
        self.on_stopped: Callable[[str], object] | None = None  # called once, when too few pipelines are left
        self.on_server: Callable[[str, int], object] = lambda what, number: None  # called when a server is lost or back
        self._lost_servers: frozenset[int] = frozenset()
        self._context = zmq.Context()
        self._admitted = curve_keys(key, "client").public
        self._zap = self._context.socket(zmq.REP)
        self._zap.bind("inproc://zeromq.zap.01")
        self._router = self._context.socket(zmq.ROUTER)
        self._monitor = self._router.get_monitor_socket(_REJECTED)
        self.address = self._bind(key, address)
        self._notices: deque[tuple[int, str, int | None]] = deque()
        self._warnings: set[str] = set()
        self._wake_end, self._wake = os.pipe()
        self._stdin: int | None = None
        self._parentless = False  # the parent process has exited
        self._ended = False
        self.exit_status: int | None = None  # set by a signal's handler
        self._fds = [int(sock.get(zmq.FD)) for sock in (self._router, self._zap, self._monitor)]

    def _bind(self, key: bytes, address: str) -> str:
        router = self._router
        router.curve_server = True
        router.curve_publickey, router.curve_secretkey = curve_keys(key, "server")
        router.zap_domain = b"coordinator"
        router.router_handover = True  # a worker that reconnects keeps its identity
        router.maxmsgsize = 2 * FRAME_BYTES  # longer messages close the connection; shorter ones get a warning
        router.sndhwm = QUEUED
        router.backlog = 1024
        resolved = resolve(address)
        if resolved is None:
            raise UserError(f"the coordinator cannot resolve {address}; use an address of its host")
        place = str(resolved)
        router.ipv6 = ":" in place
        try:
            router.bind(f"tcp://{join_address(place, 0)}")
        except zmq.ZMQError as error:
            raise UserError(
                f"the coordinator cannot listen on {address}: {error}; use an address of its host"
            ) from error
        endpoint = router.get_string(zmq.LAST_ENDPOINT).rstrip("\0")
        _, port = split_address(endpoint.removeprefix("tcp://"))
        return join_address(place, port)

    def lost(self, pipeline: int, reason: str, incarnation: int | None = None) -> None:
        """Queue the launcher's notice that a pipeline's process has exited. Thread-safe."""
        self._notices.append((pipeline, reason, incarnation))
        os.write(self._wake, b"!")

    def probe(self) -> None:
        """Have the event loop call `on_probe`, which shows that the loop is running. Thread-safe."""
        self._probed = True
        os.write(self._wake, b"!")

    @property
    def needed(self) -> bool:
        """Whether any worker still depends on the coordinator."""
        return self._state_machine.met and not self._state_machine.over

    def end(self) -> None:
        """Make `run` return. Thread-safe."""
        self._ended = True
        os.write(self._wake, b"!")

    def end_with_stdin(self) -> None:
        """End when stdin has closed, and no worker has arrived or all are silent."""
        self._stdin = sys.stdin.fileno()

    def end_with_workers(self) -> None:
        """End once the workers have gone, since no launcher is left to end the coordinator. Thread-safe."""
        self._parentless = True

    def run(self, *, for_ever: bool = False) -> None:
        """Serve until every worker has left or is lost and silent; with `for_ever`, until `end` or a signal."""
        state_machine = self._state_machine
        expected = time.monotonic()
        self._admit()  # a ZeroMQ descriptor is edge-triggered, so drain the sockets first
        self._report_rejected_clients()
        while not (self._ended or (state_machine.over and not for_ever)):
            if self.exit_status is not None:  # the handler's own SystemExit is sometimes swallowed in library code
                raise SystemExit(self.exit_status)
            now = time.monotonic()
            if now > expected + PAUSE_S:
                state_machine.paused(now - expected, now)
            drained = self._receive()
            while self._notices:
                pipeline, reason, incarnation = self._notices.popleft()
                self._send(state_machine.lost(pipeline, reason, time.monotonic(), incarnation=incarnation))
            self._send(state_machine.tick(time.monotonic()))
            self._report_events()
            expected = time.monotonic()
            if drained and (for_ever or not state_machine.over):
                expected += self._sleep()
            self._ended = self._ended or self._is_orphaned()

    def _is_orphaned(self) -> bool:
        """Return whether the job has probably been killed, which no launcher is there to report."""
        if not self._parentless:
            return False
        if not self._state_machine.met or self._heard_at is None:
            return True
        silent_s = time.monotonic() - self._heard_at[1]
        return silent_s > ORPHAN_S or (silent_s > UNCONNECTED_S and not self._has_connections())

    def _has_connections(self) -> bool:
        """Return whether a worker may be connected. A stalled worker stays connected, and a killed one does not."""
        _, port = split_address(self.address)
        connections = psutil.net_connections("tcp")
        return any(each.status == psutil.CONN_ESTABLISHED and each.laddr.port == port for each in connections)

    def close(self) -> None:
        """Send the last replies and close the sockets."""
        self._router.disable_monitor()
        for sock in (self._monitor, self._zap):
            sock.close(linger=0)
        self._router.close(linger=LINGER_MS)
        self._context.term()
        os.close(self._wake)
        os.close(self._wake_end)

    def _receive(self) -> bool:
        """Handle up to `BATCH` messages; return whether the socket is drained."""
        receive = self._router.recv_multipart
        handle = self._state_machine.handle
        clock = time.monotonic
        for _ in range(BATCH):
            try:
                frames = receive(zmq.NOBLOCK)
            except zmq.Again:
                return True
            now = clock()
            self._heard_at = (now if self._heard_at is None else self._heard_at[0], now)
            try:
                self._send(handle(frames[0], _text_of(frames), now))
            except Malformed as error:
                self._warn_once(f"dropped a message: {error}")
        return False

    def _send(self, outgoing: Outgoing) -> None:
        send = self._router.send_multipart
        for frames in outgoing:
            try:  # noqa: SIM105  # contextlib.suppress takes as long as writing the message
                send(frames, zmq.NOBLOCK)
            except zmq.ZMQError:  # EHOSTUNREACH: the worker is gone, which the heartbeats will detect
                pass

    def _sleep(self) -> float:
        """Wait for an event, and return the timeout of the wait.

        The sockets' descriptors are edge-triggered, so pending messages are checked first.
        """
        wake = self._state_machine.next_wake
        planned = SLEEP_S if wake is None else min(max(wake - time.monotonic(), 0.0), SLEEP_S)
        if int(self._router.get(zmq.EVENTS)) & zmq.POLLIN:
            return 0.0
        watched = [*self._fds, self._wake_end, *([] if self._stdin is None else [self._stdin])]
        ready, _, _ = select.select(watched, [], [], planned)
        if self._fds[1] in ready:
            self._admit()
        if self._fds[2] in ready:
            self._report_rejected_clients()
        if self._wake_end in ready:
            os.read(self._wake_end, 4096)
        if self._stdin in ready and not os.read(self._stdin or 0, 4096):
            self._stdin = None
            self._parentless = True
        return planned

    def _admit(self) -> None:
        """Answer ZAP authentication requests (RFC 27), admitting only this job's client key."""
        while True:
            try:
                version, request, _, _, _, mechanism, *credentials = self._zap.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            ours = mechanism == b"CURVE" and [z85_encode(key) for key in credentials] == [self._admitted]
            status, text = (b"200", b"OK") if ours else (b"400", b"not a client of this job")
            self._zap.send_multipart((version, request, status, text, b"", b""))

    def _report_rejected_clients(self) -> None:
        while True:
            try:
                event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))
            except zmq.Again:
                return
            if event["event"] & _REJECTED:
                self._warn_once("rejected a client without this job's key")

    def _warn_once(self, text: str) -> None:
        """Print each distinct warning once."""
        if text not in self._warnings and len(self._warnings) < _MAX_WARNINGS:
            self._warnings.add(text)
            logger.warning(f"coordinator: {text}")

    def _report_events(self) -> None:
        if self._probed:
            self._probed = False
            self.on_probe()
        if self.on_serving is not None and self._heard_at and self._heard_at[1] - self._heard_at[0] >= SERVING_S:
            self.on_serving()
            self.on_serving = None
        if self._state_machine.stopped is not None and self.on_stopped is not None:
            self.on_stopped(self._state_machine.stopped)
            self.on_stopped = None
        before = self._lost_servers
        self._lost_servers = self._state_machine.lost_servers
        for number in before ^ self._lost_servers:
            self.on_server(SERVER_LOST if number in self._lost_servers else SERVER_RETURNED, number)
        for note in self._state_machine.take_notes():
            logger.warning(f"coordinator: {note}")


def _text_of(frames: list[bytes]) -> bytes:
    """Return the payload of a two-frame message (identity, payload)."""
    if len(frames) != 2:
        raise Malformed("it has more than one frame")
    if len(frames[1]) > FRAME_BYTES:
        raise Malformed(f"it is longer than {FRAME_BYTES} bytes")
    return frames[1]


def spawn_coordinator(key: bytes, address: str) -> tuple[subprocess.Popen[bytes], str]:
    """Start a coordinator on this host, for a job without heturun; return its process and "host:port".

    The coordinator exits when all workers have left or are silent.

    Raises:
        CoordinatorLost: the coordinator did not start, or did not report its address in time.
    """
    try:
        return spawn("pipeline.coordination.server", "the coordinator", key, address)
    except PeerLost as error:
        raise CoordinatorLost(str(error)) from None


def _end_on_signals(coordinator: Coordinator) -> HelperSignals:
    """Exit on SIGTERM and SIGINT, with a failure status if workers still need the coordinator."""

    def end(number: int, frame: FrameType | None) -> None:
        coordinator.exit_status = 128 + number if coordinator.needed else 0
        raise SystemExit(coordinator.exit_status)

    return HelperSignals(end)


def _journalled() -> CoordinatorStateMachine | None:
    """Return a state machine with a journal, if heturun names one; a replacement recovers its state from it."""
    directory = os.environ.get(JOURNAL_VARIABLE)
    replaces = os.environ.get("HETURUN_INCARNATION", "0") != "0"
    if not directory:
        return None
    try:
        storage = JournalFile(Path(directory))
        return JournalledStateMachine(time.monotonic(), storage, recover=replaces)
    except (OSError, ValueError) as error:
        raise SystemExit(f"the state of the lost coordinator cannot be recovered from {directory}: {error}") from None


def _watch(coordinator: Coordinator, signals: HelperSignals, message: dict[str, Any]) -> None:
    """Handle a message from the launcher, ignoring unknown ones."""
    signals.on_push(message)
    if message.get("type") == "probe":
        coordinator.probe()
    pipeline = message.get("pipeline")
    incarnation = message.get("incarnation")
    if message.get("type") == "lost" and isinstance(pipeline, int) and isinstance(incarnation, int | None):
        coordinator.lost(pipeline, str(message.get("message")), incarnation)


def _tell_launcher(control: LauncherClient, key: str, value: str) -> None:
    with suppress(ConnectionError):  # the workers still need the coordinator to save a checkpoint
        control.publish(key, value)


def main() -> None:
    parser = argparse.ArgumentParser(description="Coordinate the workers of one job; the job's key is in HETURUN_KEY.")
    parser.add_argument(
        "--address", default=os.environ.get("HETURUN_ADDRESS") or "127.0.0.1", help="address to listen on"
    )
    parser.add_argument(
        "--until-eof", action="store_true", help="exit once stdin is closed and the workers have disconnected"
    )
    options = parser.parse_args()
    raise_file_limit()
    coordinator = Coordinator(bytes.fromhex(os.environ["HETURUN_KEY"]), options.address, _journalled())
    signals = _end_on_signals(coordinator)
    if options.until_eof:
        coordinator.end_with_stdin()
    exposed = relay.expose(coordinator.address)
    control = LauncherClient.from_environment(on_push=lambda message: _watch(coordinator, signals, message))
    if control is not None:
        control.on_lost = coordinator.end_with_workers
        tell = partial(_tell_launcher, control)
        coordinator.on_probe = partial(tell, COORDINATOR_ALIVE, "")
        coordinator.on_serving = partial(tell, COORDINATOR_SERVING, "")
        control.publish(COORDINATOR, exposed.address)
        coordinator.on_stopped = partial(tell, STOPPED)
        coordinator.on_server = lambda what, number: tell(what, f"server{number}")
    else:
        print(f"coordinator {coordinator.address}", flush=True)
    # The launcher ends the coordinator, so that a worker that returns late still learns that the job is over.
    coordinator.run(for_ever=control is not None)
    exposed.close()
    coordinator.close()
    if control is not None:
        control.close()


if __name__ == "__main__":
    main()
