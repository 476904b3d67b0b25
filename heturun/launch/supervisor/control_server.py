"""The launcher's end of the control channel: assigns work to agents, stores published values and emits events.

A job has about two connections per rank, each served by its own thread. Events from one connection reach `deliver` in
the order in which they arrived.
"""

import socket
import sys
import threading
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

from heturun.launch.events import (
    AgentJoined,
    Closed,
    Elastic,
    Exited,
    Failed,
    HostUnresponsive,
    JobEvent,
    KeyRequested,
    Lost,
    ProgressUpdate,
    Published,
    RankOutput,
    Started,
)
from heturun.launch.supervisor.hang_report import HangReporter
from heturun.launch.supervisor.root_cause import USER_ERROR_STATUS
from heturun.launch.supervisor.status_poll import StatusPoller
from pipeline.cluster.launcher_client import STEP
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.pending_connections import PendingConnections, raise_file_limit
from pipeline.cluster.signals import END, HOLD, SIGNALLED
from pipeline.cluster.version_check import VersionChecker, version_info
from pipeline.core.deadlines import DEADLINES
from pipeline.core.error_report import ErrorReport
from pipeline.core.io.encoding import describe_parse_error

SILENT_S = DEADLINES.host_unresponsive_s
MONITOR_EVERY_S = 0.5
WENT_AWAY = "the agent that ran it disconnected: it was killed, or its host is unreachable"


class KeyValueStore:
    """Thread-safe store of published values, with callbacks for keys that are not published yet."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: dict[str, str] = {}
        self._waiting: dict[str, list[Callable[[str], None]]] = {}

    def publish(self, key: str, value: str) -> None:
        with self._lock:
            self._values[key] = value
            waiting = self._waiting.pop(key, [])
        for reply in waiting:
            reply(value)

    def peek(self, keys: Sequence[str]) -> list[str]:
        with self._lock:
            return [self._values.get(key, "") for key in keys]

    def lookup(self, key: str, reply: Callable[[str], None]) -> bool:
        """Call `reply` with the value, now or once it is published; return whether it was already there."""
        with self._lock:
            if key not in self._values:
                self._waiting.setdefault(key, []).append(reply)
                return False
            value = self._values[key]
        reply(value)
        return True


class PushQueues:
    """Delivers unsolicited messages to processes by rank, queueing them until the process connects."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._channels: dict[int, wire.Channel] = {}
        self._waiting: dict[int, list[wire.ControlMessage]] = {}

    def connected(self, rank: int, channel: wire.Channel) -> None:
        """Route the rank's messages to `channel` from now on, and send those that are queued."""
        with self._lock:
            self._channels[rank] = channel
            for message in self._waiting.pop(rank, []):
                _send(channel, message)

    def send(self, rank: int, message: wire.ControlMessage) -> None:
        with self._lock:
            if rank in self._channels:
                _send(self._channels[rank], message)
            else:
                self._waiting.setdefault(rank, []).append(message)

    def silent_s(self, rank: int) -> float:
        with self._lock:
            return self._channels[rank].silent_s if rank in self._channels else 0.0


class Announcements:
    """Messages for all agents and processes. A peer that connects later gets the newest message of each type."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._channels: set[wire.Channel] = set()
        self.newest: dict[str, wire.ControlMessage] = {}

    def subscribe(self, channel: wire.Channel) -> None:
        with self._lock:
            self._channels.add(channel)
            for message in self.newest.values():
                _send(channel, message)

    def unsubscribe(self, channel: wire.Channel) -> None:
        with self._lock:
            self._channels.discard(channel)

    def send(self, message: wire.ControlMessage) -> None:
        with self._lock:
            self.newest[message["type"]] = message
            for channel in self._channels:
                _send(channel, message)


class AgentRanks(NamedTuple):
    """The ranks that an agent runs."""

    ranks: tuple[int, ...]
    incarnation: int


class ControlServer:
    """Server for the agents and training processes of one job.

    Args:
        key: the job's key.
        local_only: listen only on the loopback interface.
        lost_s: seconds without a response after which a host's connections fail. If this exceeds `SILENT_S`, a
            `HostUnresponsive` event comes first.
        start: builds the start message for an agent's ranks and incarnation.
        deliver: called with every event, from several threads.
    """

    def __init__(
        self,
        key: bytes,
        *,
        local_only: bool,
        lost_s: int = wire.LOST_S,
        start: Callable[[Sequence[int], int], wire.ControlMessage],
        deliver: Callable[[JobEvent], None],
    ) -> None:
        self._key = key
        self._start = start
        self._deliver = deliver
        self._lost_s = lost_s
        self._values_store = KeyValueStore()
        self._pushes = PushQueues()
        self._announcements = Announcements()
        self.poller = StatusPoller()
        self._hang_reporter = HangReporter(self.poller, deliver)
        self._agents: dict[wire.Channel, AgentRanks] = {}
        self._silent: set[wire.Channel] = set()  # agents reported as unresponsive
        self._closed = threading.Event()
        self._stop_request: str | None = None  # "stop" or "kill"; also sent to agents that connect later
        self._abandoned: set[tuple[int, int]] = set()  # (rank, incarnation) pairs that must not start
        self._lock = threading.Lock()
        self._versions = VersionChecker(version_info())
        listener = wire.listen(local_only=local_only)
        self.port = int(listener.getsockname()[1])
        self._pending = PendingConnections(listener)

    def serve(self) -> None:
        """Start accepting connections in background threads."""
        raise_file_limit()
        threading.Thread(target=self._accept, name="control-server", daemon=True).start()
        if self._lost_s > SILENT_S:
            threading.Thread(target=self._watch, name="host-monitor", daemon=True).start()

    def serve_connection(self, sock: socket.socket) -> None:
        """Serve a connection that has come through the relay's port, until it ends."""
        keys = wire.admit(sock, self._key)
        if keys is not None and not self._closed.is_set():
            self._handle_connection(wire.accepted(sock, keys, lost_s=self._lost_s))

    def broadcast_stop(self, what: str) -> None:
        """Send "stop" (SIGTERM, then SIGKILL) or "kill" to every agent, including those that connect later."""
        if HOLD in self._announcements.newest:  # processes would take SIGTERM for a pre-emption
            self.announce({"type": END})
        with self._lock:
            self._stop_request = what
            agents = list(self._agents)
        for agent in agents:
            _send(agent, {"type": what})

    def abandon(self, ranks: Collection[int], incarnation: int, what: str = "stop") -> None:
        """Stop or "kill" only these ranks, and keep agents that connect later from starting them."""
        if HOLD in self._announcements.newest:
            for rank in ranks:
                self.push(rank, {"type": END, "incarnation": incarnation})
        with self._lock:
            self._abandoned.update((rank, incarnation) for rank in ranks)
            agents = [agent for agent, theirs in self._agents.items() if set(theirs.ranks) & set(ranks)]
        for agent in agents:
            _send(agent, {"type": what, "ranks": sorted(ranks)})

    def push(self, rank: int, message: wire.ControlMessage) -> None:
        """Send an unsolicited message to a process as soon as it is connected."""
        self._pushes.send(rank, message)

    def announce(self, message: wire.ControlMessage) -> None:
        """Send a message to all agents and processes, including those that connect later."""
        self._announcements.send(message)

    def publish(self, key: str, value: str) -> None:
        """Publish a value of the launcher's own, for processes to look up."""
        self._values_store.publish(key, value)

    def silent_s(self, rank: int) -> float:
        """Return the seconds since the host of a process last acknowledged data on that process's connection."""
        return self._pushes.silent_s(rank)

    def has_agents(self) -> bool:
        """Whether any agent is still connected."""
        with self._lock:
            return bool(self._agents)

    def close(self) -> None:
        """Stop listening and disconnect the agents, which then end their processes."""
        self._closed.set()
        self._pending.close()
        with self._lock:
            agents = list(self._agents)
        for agent in agents:
            agent.close()

    def _accept(self) -> None:
        self._pending.serve(self._key, self._handle_connection, lost_s=self._lost_s)

    def _watch(self) -> None:
        """Emit `HostUnresponsive` when an agent's host stops or resumes responding."""
        while not self._closed.wait(MONITOR_EVERY_S):
            with self._lock:
                agents = dict(self._agents)
            now = {channel for channel in agents if channel.silent_s >= SILENT_S}
            changed = (now ^ self._silent) & set(agents)
            self._silent = now
            for channel in changed:
                ranks, incarnation = agents[channel]
                self._deliver(HostUnresponsive(ranks, channel in now, incarnation))

    def _handle_connection(self, channel: wire.Channel) -> None:
        hello = channel.receive()
        if hello is None:
            return
        try:
            self._serve(channel, hello)
        except (KeyError, TypeError, ValueError) as error:  # authenticated, but malformed
            why = f"which sent a malformed message: {describe_parse_error(error)}"
            print(f"heturun: disconnected {channel.peer_address}, {why}", file=sys.stderr)
        channel.close()

    def _serve(self, channel: wire.Channel, hello: wire.ControlMessage) -> None:
        """Check the peer's version, then serve it until the connection ends."""
        incarnation = int(hello.get("incarnation", 0))
        ranks = tuple(int(rank) for rank in (hello["ranks"] if hello["type"] == "agent" else [hello["rank"]]))
        with self._lock:
            mismatch = self._versions.mismatch(hello)
        if mismatch is not None and incarnation == 0:
            self._deliver(Failed(ranks[0], mismatch, secondary=False, status=USER_ERROR_STATUS))
            self._deliver(Lost(ranks, mismatch))
            return
        if mismatch is not None:
            self._deliver(RankOutput(ranks[0], "stderr", [f"WARNING: {mismatch}"]))
        if hello["type"] == "agent":
            self._serve_agent(channel, ranks, incarnation)
        else:
            self._serve_process(channel, ranks[0], incarnation)

    def _serve_agent(self, channel: wire.Channel, ranks: tuple[int, ...], incarnation: int) -> None:
        self._deliver(AgentJoined(ranks, incarnation))  # precedes all other events of this agent
        with self._lock:
            self._agents[channel] = AgentRanks(ranks, incarnation)
            wanted = [rank for rank in ranks if (rank, incarnation) not in self._abandoned]
            broadcast_stop = self._stop_request if wanted else "stop"
        _send(channel, self._start(wanted, incarnation) if broadcast_stop is None else {"type": broadcast_stop})
        self._announcements.subscribe(channel)
        why = None
        try:
            while (message := channel.receive()) is not None:
                if message["type"] == "broken":
                    why = str(message["message"])
                else:
                    self._deliver(_event(message, incarnation))
                    if message["type"] == "output":
                        _send(channel, {"type": "output_ack"})  # flow control: see `SendQueue`
        finally:
            self._announcements.unsubscribe(channel)
            with self._lock:
                del self._agents[channel]
            self._deliver(Lost(ranks, why or WENT_AWAY, incarnation, explained=why is not None))

    def _serve_process(self, channel: wire.Channel, rank: int, incarnation: int) -> None:
        self._pushes.connected(rank, channel)
        self._announcements.subscribe(channel)
        self.poller.connected(rank, channel)
        try:
            while (message := channel.receive()) is not None:
                self._handle_message(channel, message, rank, incarnation)
        finally:
            self._announcements.unsubscribe(channel)
            self.poller.disconnected(rank, channel)

    def _handle_message(self, channel: wire.Channel, message: wire.ControlMessage, rank: int, incarnation: int) -> None:
        """Handle one message from a training process."""
        kind = message["type"]
        if kind == "publish":
            self._values_store.publish(message["key"], message["value"])
            self._deliver(Published(rank, str(message["key"]), str(message["value"])))
        elif kind == "lookup":
            if not self._values_store.lookup(message["key"], _reply_with_value(channel, int(message["number"]))):
                self._deliver(KeyRequested(rank, str(message["key"])))
        elif kind == "peek":
            values = self._values_store.peek(message["keys"])
            _send(channel, {"type": "values", "number": message["number"], "values": values})
        elif kind == "time":
            _send(channel, {"type": "time", "number": message["number"], "now_s": time.time()})
        elif kind == "elastic":
            self._deliver(Elastic(rank, int(message["min_replicas"])))
            _send(channel, {"type": "ack", "number": message["number"]})
        elif kind == "progress":
            self._deliver(ProgressUpdate(rank, int(message["done"]), int(message["total"]), str(message["text"])))
            _send(channel, {"type": "ack", "number": message["number"]})
        elif kind == STEP:
            self._deliver(Published(rank, STEP, str(int(message["step"]))))
            _send(channel, {"type": "ack", "number": message["number"]})
        elif kind == "failed":
            self._deliver(_failed(message, rank, incarnation))
            _send(channel, {"type": "ack", "number": message["number"]})
        elif kind == "status_reply":
            self.poller.record_reply(rank, list(message["rows"]))
        elif kind == "overdue":
            ack = {"type": "ack", "number": message["number"]}
            self._hang_reporter.begin(rank, then=partial(_send, channel, ack))


def _reply_with_value(channel: wire.Channel, number: int) -> Callable[[str], None]:
    return lambda value: _send(channel, {"type": "value", "number": number, "value": value})


def _send(channel: wire.Channel, message: wire.ControlMessage) -> None:
    """Send a message, ignoring errors: the receive loop detects a closed connection."""
    try:
        channel.send(message)
    except OSError:
        return


def _failed(message: wire.ControlMessage, rank: int, incarnation: int) -> Failed:
    status = message.get("status")
    known = None if status is None else int(status)
    error = None
    if message.get("error") is not None:
        line, classes = message["error"]
        error = ErrorReport(str(line), tuple(map(str, classes)))
    return Failed(rank, str(message["message"]), bool(message["secondary"]), incarnation, known, error)


def _event(message: wire.ControlMessage, incarnation: int) -> JobEvent:
    kind = message["type"]
    rank = int(message["rank"])
    if kind == "started":
        return Started(rank, incarnation)
    if kind == "output":
        return RankOutput(rank, str(message["stream"]), [str(line) for line in message["lines"]])
    if kind == "exit":
        return Exited(rank, int(message["status"]), bool(message["killed"]), incarnation)
    if kind == "signalled":
        return Published(rank, SIGNALLED, str(int(message["signal"])))
    if kind == "closed":
        return Closed(rank, incarnation)
    raise ValueError(f"unknown message type {kind!r}")
