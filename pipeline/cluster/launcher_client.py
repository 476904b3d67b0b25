"""A training process's client for the launcher: key-value exchange, progress, status and failure reports.

    control = LauncherClient.from_environment()        # None if heturun did not start this process
    control.publish("store", "10.0.0.1:4711")          # on one rank
    control.lookup("store", timeout_s=60.0)            # on another: blocks until it is published

It uses `pipeline.cluster.secure.channel`; `heturun.launch.supervisor.control_server` is the other end. Does not import
torch.
"""

import atexit
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Empty, Queue
from typing import Any

from pipeline.cluster.relay.client import connect_channel, local_gateway
from pipeline.cluster.secure import channel
from pipeline.cluster.version_check import version_info
from pipeline.core.clock_offset import HostClock, estimate_offset
from pipeline.core.error_report import ErrorReport

CONNECT_S = 20.0
ACK_S = 5.0  # timeout for the launcher to acknowledge a failure
PROGRESS_EVERY_S = 0.1
STEP_EVERY_S = 0.25
CLOCK_SAMPLES = 8  # the sample with the shortest round trip is used

STOPPED = "stopped"  # key: why the job must stop (too few pipelines are left)
EMERGENCY_SAVE = "emergency save"  # key: a pipeline begins such a save; the seconds that it allows its disk
RECOVERY_IN_OUT = "recovery in out"  # key: the newest such checkpoint, and how to resume it
EXPORTING = "exporting"  # key: the seconds that the export which this process begins may take; "" once it has ended
FIRST_STEP = "first step"  # key: this process has made its first step, so its start has succeeded
VALIDATES = "validates"  # key: before its first step, this process begins the validation that its checkpoint lacks
STEP = "step"  # key: the step of the job that a pipeline has just made
OWN_LOOP = "own loop"  # key: the program has a loop of its own, so heturun cannot tell whether steps remain
FINISHED = "finished"  # key: a rank of an elastic job has trained to the end; its script may continue for any time
SERVER_LOST = "server lost"  # key: a parameter server whose shards other servers took over
SERVER_RETURNED = "server returned"  # key: a parameter server that has recovered its shards
COORDINATOR = "coordinator"  # key: the address of the newest coordinator
COORDINATOR_SILENT = "coordinator silent"  # key: the number of a coordinator that a worker no longer hears
COORDINATOR_ALIVE = "coordinator alive"  # key: the answer to the launcher's probe
COORDINATOR_SERVING = "coordinator serving"  # key: a replacement has taken over the workers
IDENTITY = "identity"  # key: the model, data and options that a joining host must have
EARLIER_IDENTITY = "earlier identity"  # key: `IDENTITY`, as the launcher knows it from an earlier attempt
SCALED_OPTIONS = "scaled options"  # key: rank 0's values of the options that may follow WORLD_SIZE in a relaunch
DIFFERS = "differs"  # key: why this worker no longer matches the job's identity or its first start
FIRST_START = "first start "  # key prefix, before a rank and a run number: what a restarted worker compares itself with
EXPORT_WANTED = "export wanted"  # key: a host has joined with --export
EXPORTED = "exported"  # key: this worker has written the final weights into its host's `export_folder`
FINDING = "finding "  # key prefix, before a digest: the result of a trial at start-up
EARLIER_FINDING = "earlier finding "  # key prefix: a `FINDING` from an earlier attempt
SPLIT_PROGRAM = "split program"  # key: the address at which the program awaits its stages; "" once it has ended
NO_SUCCESSOR = "none: "  # value prefix, before the reason why the workers must do without a coordinator that still runs
JOURNAL_VARIABLE = "HETURUN_JOURNAL"  # the directory of the coordinator's journal


def export_folder(attempt: int) -> str:
    """Return the folder of a state directory into which an attempt writes the final weights for other hosts."""
    return f"export-{attempt}"


def successor_key(number: int) -> str:
    """Return the key of the successor of coordinator `number`: its "number address", else "" or `NO_SUCCESSOR`."""
    return f"coordinator after {number}"


class LauncherClient:
    """Thread-safe connection to the launcher.

    Args:
        address: the launcher's "host:port".
        key: the job's key in hexadecimal.
        rank: this process's rank.
        on_push: called with every unsolicited message, on this client's receiver thread.
        incarnation: how often this process's pipeline has been restarted.
        lost_s: seconds without a response from the launcher's host after which the connection fails.

    Raises:
        ConnectionError: the launcher is unreachable or does not hold the job's key.
    """

    def __init__(
        self,
        address: str,
        key: str,
        rank: int,
        *,
        on_push: Callable[[channel.ControlMessage], None] | None = None,
        incarnation: int = 0,
        lost_s: int = channel.LOST_S,
    ) -> None:
        try:
            self._channel = connect_channel(
                address, bytes.fromhex(key), local_gateway(), timeout_s=CONNECT_S, lost_s=lost_s
            )
            self._channel.send({"type": "process", "rank": rank, "incarnation": incarnation, **version_info()})
        except OSError as error:
            raise ConnectionError(f"rank {rank} cannot reach the launcher at {address}: {error}") from error
        self._rank = rank
        self.on_push = on_push
        self.on_lost: Callable[[], None] = lambda: None  # called on the receiver thread if the launcher goes away
        self._lost_s = lost_s
        self._lock = threading.Lock()
        self._replies: dict[int, Queue[channel.ControlMessage | None]] = {}  # None: the launcher is gone
        self._last_request = 0
        self.open = True
        self.has_lost_launcher = False
        self._gone = False
        self._status_providers: list[Callable[[], dict[str, Any]]] = []
        self._updated_at: dict[str, float] = {}  # message type -> when it was last sent
        self._unacked_updates: dict[str, int] = {}  # message type -> request number; the launcher may be suspended
        threading.Thread(target=self._listen, name="control", daemon=True).start()

    @classmethod
    def from_environment(
        cls, *, on_push: Callable[[channel.ControlMessage], None] | None = None
    ) -> LauncherClient | None:
        """Connect to the launcher named by HETURUN_CONTROL; return None if heturun did not start this process."""
        address = os.environ.get("HETURUN_CONTROL")
        if not address:
            return None
        return cls(
            address,
            os.environ["HETURUN_KEY"],
            int(os.environ["RANK"]),
            on_push=on_push,
            incarnation=int(os.environ.get("HETURUN_INCARNATION", "0")),
            lost_s=int(os.environ.get("HETURUN_LOST_AFTER", channel.LOST_S)),
        )

    def publish(self, key: str, value: str) -> None:
        """Publish a value that every process of the job can `lookup`."""
        self._send({"type": "publish", "key": key, "value": value})

    def lookup(self, key: str, *, timeout_s: float) -> str:
        """Return the value of `key`, waiting until it is published.

        Raises:
            TimeoutError: the key was not published in time.
        """
        try:
            return str(self._request({"type": "lookup", "key": key}, timeout_s)["value"])
        except Empty:
            raise TimeoutError(
                f"rank {self._rank} waited {timeout_s:g} s for {key!r}, but no rank published it"
            ) from None

    def peek(self, keys: Sequence[str]) -> list[str]:
        """Return the current value of each key, or "" if it has none."""
        try:
            return [str(value) for value in self._request({"type": "peek", "keys": list(keys)}, ACK_S)["values"]]
        except Empty:
            raise ConnectionError(f"the launcher did not answer rank {self._rank} within {ACK_S:g} s") from None

    def progress(self, done: int, total: int, text: str) -> None:
        """Update the launcher's progress bar. Updates are rate-limited, but the final one is always sent."""
        message = {"type": "progress", "done": done, "total": total, "text": text}
        self._send_update(message, every_s=PROGRESS_EVERY_S, is_final=done >= total)

    def report_step(self, step: int) -> None:
        """Tell the launcher how far the job has trained. Reports are rate-limited."""
        self._send_update({"type": STEP, "step": step}, every_s=STEP_EVERY_S)

    def _send_update(self, message: channel.ControlMessage, *, every_s: float, is_final: bool = False) -> None:
        """Send a message, unless the last of its type is recent or unacknowledged."""
        kind = message["type"]
        now = time.monotonic()
        with self._lock:
            is_early = kind in self._unacked_updates or now < self._updated_at.get(kind, 0.0) + every_s
            if is_early and not is_final:
                return
            self._last_request += 1
            number = self._last_request
            self._unacked_updates[kind] = number
            self._updated_at[kind] = now
        with suppress(ConnectionError):  # a job that has lost its launcher still has to save
            self._send({**message, "number": number})

    def elastic(self, min_replicas: int) -> None:
        """Declare that the job now survives the loss of a pipeline as long as `min_replicas` pipelines remain.

        Blocks until the launcher acknowledges. The first process to call it decides.
        """
        try:
            self._request({"type": "elastic", "min_replicas": min_replicas}, self._lost_s)
        except Empty:
            raise ConnectionError(
                f"the launcher did not confirm within {self._lost_s:g} s that the job is elastic"
            ) from None

    def failed(
        self, message: str, *, secondary: bool, status: int | None = None, error: ErrorReport | None = None
    ) -> None:
        """Report why this process is about to exit; blocks until acknowledged, so the report precedes the exit.

        Args:
            secondary: the failure only follows from the loss of another process.
            status: the intended exit status, which counts even if the process hangs or is killed instead.
            error: the exception that `message` shows.
        """
        report = {"type": "failed", "message": message, "secondary": secondary, "status": status, "error": error}
        try:
            self._request(report, ACK_S)
        except Empty:
            raise ConnectionError(
                f"the launcher did not acknowledge rank {self._rank}'s error report within {ACK_S:g} s"
            ) from None

    def host_clock(self) -> HostClock:
        """Estimate the offset between this host's wall clock and the launcher's."""
        return min((self._compare_clocks() for _ in range(CLOCK_SAMPLES)), key=lambda clock: clock.within_s)

    def _compare_clocks(self) -> HostClock:
        sent_s = time.time()
        try:
            reply = self._request({"type": "time"}, self._lost_s)
        except Empty:
            raise ConnectionError(f"the launcher did not answer a clock request within {self._lost_s:g} s") from None
        return estimate_offset(sent_s, float(reply["now_s"]), time.time())

    def add_status_provider(self, provider: Callable[[], dict[str, Any]]) -> None:
        """Register a function that returns a worker's status as JSON values, for `heturun top` and hang reports.

        The function is called on the receiver thread, and only when the launcher asks.
        """
        self._status_providers.append(provider)
        atexit.register(self._status_providers.clear)  # what the receiver thread holds is never finalised

    def overdue(self) -> None:
        """Report a timeout in this process; blocks until the launcher has collected every worker's status."""
        with suppress(Empty):  # the launcher is suspended; the timeout still has to be raised
            self._request({"type": "overdue"}, ACK_S)

    def close(self) -> None:
        """Close the connection; the job continues."""
        self.open = False
        self._channel.close()

    def _request(self, message: channel.ControlMessage, timeout_s: float) -> channel.ControlMessage:
        """Send a numbered request and return its reply; raise `Empty` on timeout."""
        with self._lock:
            self._last_request += 1
            number = self._last_request
            replies = self._replies[number] = Queue[channel.ControlMessage | None]()
            if self._gone:
                replies.put(None)
        try:
            self._send({**message, "number": number})
            reply = replies.get(timeout=timeout_s)
        finally:
            with self._lock:
                del self._replies[number]
        if reply is None:
            raise ConnectionError(f"the launcher disconnected while rank {self._rank} waited for its answer")
        return reply

    def _send(self, message: channel.ControlMessage) -> None:
        try:
            self._channel.send(message)
        except OSError as error:
            raise ConnectionError(f"the launcher disconnected from rank {self._rank}: {error}") from error

    def _listen(self) -> None:
        """Dispatch incoming messages, and wake all waiting callers when the connection ends."""
        try:
            while (message := self._channel.receive()) is not None:
                self._dispatch(message)
        finally:
            with self._lock:
                self.has_lost_launcher = self.open  # still open, so this process did not close the connection
                self.open = False
                self._gone = True
                for waiting in self._replies.values():
                    waiting.put(None)
            if self.has_lost_launcher:
                self.on_lost()

    def _dispatch(self, message: channel.ControlMessage) -> None:
        if message.get("type") == "status_request":
            with suppress(ConnectionError):  # the receive loop detects a closed connection
                self._send({"type": "status_reply", "rows": [provider() for provider in self._status_providers]})
            return
        if "number" not in message:
            if self.on_push is not None:
                self.on_push(message)
            return
        number = message["number"]
        with self._lock:
            self._unacked_updates = {kind: sent for kind, sent in self._unacked_updates.items() if sent != number}
            waiting = self._replies.get(number) if isinstance(number, int) else None
        if waiting is not None:  # otherwise the request has timed out
            waiting.put(message)
