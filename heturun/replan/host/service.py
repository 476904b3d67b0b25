"""The resident service of a host: it dials the launcher, runs an agent for each attempt, and answers requests.

    service ── hello ─────────────────────────► launcher       stays open, so each end knows that the other is alive
            ◄─ listen: with or without relay ──
            ◄─ probe (if new); refused ────────
            ◄─ roster; the relay's token ──────                see `network.py`
            ◄─ job: attempt and member list ───                stored on the host's disk
            ◄─ status (joined hosts only) ─────                see `status.py`
            ── leaving, after SIGTERM ────────►
            ── warning, about its disk ───────►
            ◄─ end ────────────────────────────

    the launcher and other hosts ── requests ──► its own port, with the same key

If the launcher disappears without an "end", the service dials the stored members in turn, since a new launcher may
start on any of them; under --relay it knows only the launcher's address.
The service obeys only the launcher with the highest attempt number that it has seen.
"""

import json
import os
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import NamedTuple

from heturun.agent.main import CONNECT_S, advertised_address
from heturun.launch.supervisor.job_view import JobView
from heturun.replan.host import exports, requests
from heturun.replan.host.agents import EXIT_S, Agents
from heturun.replan.host.assignment import Assignment, HostConfig, number
from heturun.replan.host.link_speed import FILLER, measure_link, send_filler
from heturun.replan.host.network import NETWORK_MESSAGES, HostNetwork, machine_id
from heturun.replan.host.probe import probe
from heturun.replan.host.state import SNAPSHOTS, StateDirectory, newest_snapshot, saved_states
from heturun.replan.host.status import JobStatus
from heturun.replan.host.stored_job import StoredJob, job_to_continue
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.relay.protocol import is_service_name
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.snapshots.handlers import snapshot_handlers
from pipeline.cluster.standby.owner import Standby
from pipeline.cluster.version_check import version_info
from pipeline.errors import UserError

WAIT_S = 600.0  # default time to wait for a launcher
LEAVE_S = 300.0  # time from SIGTERM for the launcher to confirm that this host's snapshots are safe
DIAL_S = 2.0
REDIAL_S = 0.5
REMIND_S = 60.0  # interval between messages about a launcher that does not answer
RETRY_WRITE_S = 5.0  # interval between tries to write the job's record while the disk is full


@dataclass(frozen=True, kw_only=True)
class ServiceOptions:
    """How a service finds its launcher.

    Attributes:
        wait_s: how long to wait for a launcher, at the start and after losing one.
        waits_for_name: also wait while the launcher's host name is unknown, which is more often a typing error.
        starter: the name of the launcher that has started the service; "" for `heturun join`.
        local_only: listen on the loopback interface only.
        root, earlier_root, run: as for `StateDirectory`.
        export: the directory that receives the job's final weights.
    """

    launcher: str
    wait_s: float = WAIT_S
    waits_for_name: bool = False
    starter: str = ""
    local_only: bool = False
    root: str | None = None
    earlier_root: str | None = None
    run: str | None = None
    export: str | None = None


class Exit(NamedTuple):
    """Why the service ends. `finished`: the job has written its final weights."""

    status: int
    text: str
    finished: bool = False


class HostService:
    """One host's part in a job; `note` prints a line for the host's user.

    Attributes:
        handlers: the handler of each type of request. Each connection has a thread of its own.
        status: the job's status, as the launcher last sent it.
        export_problem: why `ServiceOptions.export` has not received the weights; None once it has.
    """

    def __init__(self, config: HostConfig, options: ServiceOptions, key: bytes, note: Callable[[str], None]) -> None:
        self._options = options
        self._key = key
        self._note = note
        self._warnings: SimpleQueue[str] = SimpleQueue()  # warnings not yet sent to the launcher
        root = None if options.root is None else Path(options.root)
        earlier_root = None if options.earlier_root is None else Path(options.earlier_root)
        self._state = StateDirectory(key, root, earlier_root=earlier_root, run=options.run, warn=self._warn)
        self.directory = self._state.path
        self._id = secrets.token_hex(8)
        self._version = version_info()
        self._network = HostNetwork(self._id, key, self._serve_requests, local_only=options.local_only)
        self._standby = Standby({**os.environ, **config.env})
        self._config = replace(config, env={**config.env, **self._standby.variables})
        self._agents = Agents(self._config, self.directory, self._network)
        self._events: SimpleQueue[Exit | int] = SimpleQueue()  # an int is a signal number
        self._lock = threading.RLock()
        self._channel: wire.Channel | None = None
        self._called: str | None = None  # the address of a new launcher
        self._devices: list[list[float]] = []
        self._admitted = self._obeying = self._leaving = self._closed = False
        self._name = config.name  # the launcher's name for this host
        self.status = JobStatus(note)
        self.export_problem: str | None = "the job exported no weights; only heturun.fit and Trainer export them"
        self.handlers: dict[str, requests.Handler] = {
            "ping": lambda message, channel: {"id": self._id},
            "disk": lambda message, channel: {"problem": self._state.disk_problem()},
            "reach": self._reach,
            "link": self._link,
            FILLER: send_filler,
            "run": self._run_agent,
            "redial": self._redial,
            exports.RECEIVE: self._receive_export,
            **exports.export_handlers(self.directory),
            **snapshot_handlers(self.directory / SNAPSHOTS, self._network.peers),
        }

    @property
    def attempt(self) -> int:
        """The highest attempt number that this host has seen."""
        return 0 if self._state.job is None else self._state.job.attempt

    def handle_signals(self) -> None:
        """Leave after a snapshot on SIGTERM and SIGHUP, and at once on SIGINT. Call it on the main thread."""
        for signal_number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal_number == signal.SIGTERM or signal.getsignal(signal_number) is not signal.SIG_IGN:
                signal.signal(signal_number, lambda received, _: self.signalled(received))

    def signalled(self, received: int) -> None:
        self._events.put(received)

    def run(self) -> Exit:
        """Serve until the job ends, or this host leaves it or is refused."""
        threading.Thread(target=self._dial, daemon=True).start()
        end = self._wait()
        self._network.close()
        with self._lock:
            self._closed = True
            channel = self._channel
        self._agents.end(before=inf, within_s=EXIT_S if end.status == 0 else 0.0)
        self._standby.close()
        self._state.close(finished=end.finished)
        if channel is not None:
            channel.close()  # last, since the launcher takes the closed connection to mean that all is done
        return end

    def _wait(self) -> Exit:
        deadline = inf
        while time.monotonic() < deadline:
            try:
                event = self._events.get(timeout=RETRY_WRITE_S)
            except Empty:
                with self._lock:
                    self._state.retry_write()
                continue
            if isinstance(event, Exit):
                return event
            channel = self._channel
            signal_name = signal.Signals(event).name
            if event == signal.SIGINT or channel is None or not self._obeying:
                return Exit(128 + event, f"ended by {signal_name}")
            if not self._leaving:
                self._leaving = True
                deadline = time.monotonic() + LEAVE_S
                self._note(f"{signal_name}: leaving the job after a snapshot")
                with suppress(OSError):  # `_dial` notices the broken connection
                    channel.send({"type": "leaving"})
        return Exit(128 + signal.SIGTERM, f"the launcher did not release this host within {LEAVE_S:g} s")

    def _warn(self, text: str) -> None:
        self._note(f"warning: {text}")
        self._warnings.put(text)

    # --- the connection to the launcher

    def _dial(self) -> None:
        try:
            first = self._first_connection()
            self._note(f"the launcher at {self._options.launcher} is responding; waiting to be admitted")
            end = self._obey(first)
            remind_at = 0.0
            while end is None:
                if self._leaving or not self._options.wait_s or (self._options.starter and not self._admitted):
                    end = Exit(1, "lost the launcher")
                elif not self._admitted:
                    if time.monotonic() >= remind_at:
                        remind_at = time.monotonic() + REMIND_S
                        self._note("the connection broke before this host was admitted; reconnecting")
                    time.sleep(REDIAL_S)
                    end = self._obey(self._first_connection())
                elif (channel := self._next_connection()) is None:
                    end = Exit(1, f"lost the launcher, and found no new one within {self._options.wait_s:g} s")
                else:
                    end = self._obey(channel)
        except UserError as error:
            end = Exit(USER_STATUS, str(error))
        except (KeyError, TypeError, ValueError) as error:
            end = Exit(1, f"the launcher sent a malformed message: {error!r}")
        self._events.put(end)

    def _first_connection(self) -> wire.Channel:
        """Dial the given address until a launcher answers; raise `UserError` if none does in time."""
        address = self._options.launcher
        wait_s = self._options.wait_s
        if self._options.starter or not wait_s:  # the launcher is expected to be there
            wait_s = CONNECT_S
        deadline = time.monotonic() + wait_s
        remind_at = 0.0
        while True:
            try:
                return wire.connect(address, self._key, timeout_s=requests.CONNECT_S, lost_s=requests.SILENT_S)
            except wire.OtherProtocol as error:
                raise UserError(str(error)) from None
            except PermissionError as error:
                raise UserError(f"{error}; copy the launcher's --key-file or --invite file to this host") from None
            except OSError as error:
                reason = error.strerror or error
                problem = f"{socket.gethostname()} cannot reach a launcher at {address}: {reason}"
                if isinstance(error, socket.gaierror) and not self._options.waits_for_name:
                    raise UserError(f"{problem}; check the host name, or retry with --wait-for-launcher S") from None
            if time.monotonic() >= deadline:
                raise UserError(f"{problem}; check that it runs with --listen, and that no firewall blocks the port")
            if time.monotonic() >= remind_at:
                left_s = wait_s if not remind_at else round(deadline - time.monotonic())
                self._note(f"no launcher is responding at {address} yet ({reason}); waiting {left_s:g} s for one")
                remind_at = time.monotonic() + REMIND_S
            time.sleep(REDIAL_S)

    def _next_connection(self) -> wire.Channel | None:
        """Dial a launcher that has called, else the members in turn; return None if none answers in time."""
        deadline = time.monotonic() + self._options.wait_s
        job = self._state.job
        assert job is not None
        member_ips = [wire.split_address(member)[0] for member in job.members if not is_service_name(member)]
        addresses = list(
            dict.fromkeys([self._options.launcher, *(wire.join_address(ip, job.port) for ip in member_ips)])
        )
        if self._called is None and not self._closed:
            where = "on any of the job's hosts"
            if self._network.is_relayed:
                where = f"at {self._options.launcher}"
            self._note(f"lost the launcher; waiting {self._options.wait_s:g} s for a new one {where}")
        turn = 0
        while not self._closed and time.monotonic() < deadline:
            with self._lock:
                address = self._called or addresses[turn % len(addresses)]
                self._called = None
            with suppress(OSError):  # no launcher is there yet
                return wire.connect(address, self._key, timeout_s=DIAL_S, lost_s=requests.SILENT_S)
            turn += 1
            time.sleep(REDIAL_S / len(addresses))
        return None

    def _obey(self, channel: wire.Channel) -> Exit | None:
        """Follow one launcher; return None if it is lost or has been superseded."""
        self._channel = channel
        with suppress(OSError):  # the connection has broken
            channel.send(self._hello(channel))
            while (message := channel.receive()) is not None:
                if message["type"] == "refused":
                    return Exit(USER_STATUS, f"the launcher refused this host: {message['reason']}")
                if message["type"] in NETWORK_MESSAGES:
                    self._network.obey(message, channel)
                elif message["type"] == "probe":
                    channel.send(self._probe(message))
                elif message["type"] == "status":
                    self.status.update(JobView.from_values(message["view"]), self._name, time.monotonic())
                elif message["type"] == "end" and (not self._admitted or message["attempt"] >= self.attempt):
                    return Exit(number(message["status"], 255), str(message["text"]), message["finished"] is True)
                elif message["type"] != "job" or not self._store(StoredJob.from_values(message["job"])):
                    channel.send({"type": "superseded"})
                    time.sleep(REDIAL_S)
                    break
                elif not self._obeying:
                    self._admitted = True
                    self._obeying = True
                    self._called = None
                    self._name = str(message["name"])
                    joined = f"joined the job of {channel.peer_address} as {message['name']}"
                    if self._network.is_relayed:
                        joined += ", through its relay"
                    self._note(joined)
                while self._obeying and not self._warnings.empty():
                    channel.send({"type": "warning", "text": self._warnings.get()})
        self._channel = None
        self._obeying = False
        self.status.set_state("waiting for the launcher")
        self._network.forget_launcher()
        channel.close()
        return None

    def _known_job(self) -> StoredJob | None:
        """Return the newest record of this host's job. Another service of this host may have seen a higher attempt."""
        job = self._state.job
        if self._admitted:
            return job
        records = [state.job for state in saved_states(self._key, self.directory.parent) if state.job is not None]
        if job is not None:
            records = [job, *(record for record in records if record.run == job.run)]
        return job_to_continue(records)

    def _hello(self, channel: wire.Channel) -> wire.ControlMessage:
        config = self._config
        job = self._known_job()
        snapshot = newest_snapshot(self.directory)
        if job is not None and snapshot is not None:
            job = replace(job, saved=True)
        try:
            address = advertised_address(config.address, config.interface, channel.local_address)
        except ValueError as error:
            raise UserError(str(error)) from None
        return {
            **self._version,
            "type": "host",
            "id": self._id,
            "name": config.name,
            "starter": self._options.starter,
            "address": address,
            "machine": machine_id(),
            "workers": config.workers,
            "gpus": config.gpus,
            "tunnel": config.tunnel,
            "devices": self._devices,
            "directory": str(self.directory),
            "admitted": self._admitted,
            "wants_export": self._options.export is not None,
            "job": None if job is None else job.to_values(),
            "saved_step": None if snapshot is None else snapshot.step,
        }

    def _probe(self, message: wire.ControlMessage) -> wire.ControlMessage:
        self._note("comparing this host's model, data and options with the job's")
        self.status.set_state("comparing this host with the job")
        try:
            self._devices = probe(self._config, message["reference"], self.directory, relay=self._network.is_relayed)
        except UserError as error:
            return {"type": "probed", "problem": str(error)}
        except OSError as error:
            return {
                "type": "probed",
                "problem": f"it cannot write a temporary file ({error.strerror}); free some disk space",
            }
        if self._standby.is_pending():  # now, while the job still trains
            self._note("preloading the libraries, so that adding this host pauses the job only briefly")
            self._standby.warm_up()
        return {"type": "probed", "problem": None, "devices": self._devices}

    def _store(self, job: StoredJob) -> bool:
        """Store a job and kill the agents of its earlier attempts; return False if the stored attempt is higher."""
        with self._lock:
            stored = self._state.job
            if self._closed or (stored is not None and stored.run == job.run and job.attempt < stored.attempt):
                return False
            if job != stored:
                self._state.store(job)
            self._network.begin_attempt(job.attempt)
        self._agents.end(before=job.attempt)
        return True

    # --- requests

    def _serve_requests(self, channel: wire.Channel) -> None:
        requests.serve(channel, self.handlers, self._check_attempt)

    def _check_attempt(self, message: wire.ControlMessage) -> None:
        if "attempt" in message and number(message["attempt"]) < self.attempt:
            raise requests.Superseded(f"launch {message['attempt']} was superseded by launch {self.attempt}")

    def _reach(self, message: wire.ControlMessage, _: wire.Channel) -> wire.ControlMessage:
        """Report whether this host can reach the service of a member or candidate."""
        try:
            with closing(self._network.connect(message)) as channel:
                channel.set_timeout(requests.CONNECT_S)
                reached_id = requests.request(channel, {"type": "ping"})["id"]
        except OSError as error:
            return {"problem": error.strerror or str(error)}
        if reached_id != message["peer"]:
            return {"problem": "another host has that address"}
        return {"problem": None}

    def _link(self, message: wire.ControlMessage, _: wire.Channel) -> wire.ControlMessage:
        """Measure the link from the service of a member."""
        with closing(self._network.connect(message)) as channel:
            channel.set_timeout(requests.SILENT_S)
            latency_s, bytes_per_s = measure_link(channel)
        return {"latency_s": latency_s, "bytes_per_s": bytes_per_s}

    def _run_agent(self, message: wire.ControlMessage, channel: wire.Channel) -> wire.ControlMessage:
        assignment = Assignment.from_values(message)
        job = self._state.job
        if job is None or not self._store(replace(job, attempt=assignment.attempt)):
            raise OSError(f"{assignment.host} is not part of launch {assignment.attempt}")
        self._agents.run(assignment, channel)
        return {}

    def _receive_export(self, message: wire.ControlMessage, _: wire.Channel) -> wire.ControlMessage:
        """Fetch the final weights from the member that has them. No retry can fix a "problem" in the reply."""
        if self._options.export is None:
            raise ValueError("this host did not request the weights with --export")
        if self.export_problem is None:  # already received, but the launcher has missed the reply
            return {}
        target = Path(self._options.export)
        attempt = number(message["attempt"])
        try:
            if message["peer"] == self._id:
                exports.receive_export(target, attempt, self.directory)
            else:
                with closing(self._network.connect(message)) as channel:
                    channel.set_timeout(wire.OUTAGE_S)
                    exports.receive_export(target, attempt, channel)
        except OSError as error:
            self.export_problem = str(error)
            raise
        except (KeyError, TypeError, ValueError) as error:
            self.export_problem = str(error)
            return {"problem": self.export_problem}
        self.export_problem = None
        return {}

    def _redial(self, message: wire.ControlMessage, channel: wire.Channel) -> wire.ControlMessage:
        """Switch to the launcher that makes this request, if its attempt number is higher than this host's."""
        if self._network.is_relayed:  # the request seems to come from this host itself
            raise OSError("a host cannot switch to another launcher's address under --relay")
        with self._lock:
            if number(message["attempt"]) > self.attempt:
                self._called = wire.join_address(channel.peer_address, number(message["port"], 65535))
                if (current := self._channel) is not None and self._obeying:
                    with suppress(OSError):  # the old launcher is dead
                        current.send({"type": "superseded"})
                    current.close()
        return {"id": self._id}


def main() -> int:
    """Run the service that a launcher starts on a host of its cluster file; its arguments come on stdin."""
    request = json.loads(sys.stdin.readline())
    config = HostConfig(**request["config"])
    if "umask" in request:  # the launcher's umask, so that all hosts create shared files with the same modes
        os.umask(request["umask"])
    try:
        os.chdir(config.directory)
        service = HostService(
            config, ServiceOptions(**request["options"]), bytes.fromhex(request["key"]), lambda _: None
        )
    except FileNotFoundError:
        sys.exit(f"it has no directory {config.directory}; make the working directory the same on every host")
    except UserError as error:
        sys.exit(str(error))
    service.handle_signals()
    end = service.run()
    if end.status:
        with suppress(OSError):  # the launcher, which reads this, is lost
            os.write(2, f"{end.text}\n".encode())
    return end.status
