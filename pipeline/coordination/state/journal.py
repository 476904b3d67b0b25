"""The coordinator's write-ahead log, from which a replacement recovers the exact state of its predecessor.

    input ──► state machine ──► append (input, time, checksum of the output) ──► only then send the output

    journal:  | dump | message | message | tick | lost | message | ...     a new dump starts it afresh

The state machine is deterministic, so replaying the inputs on the dump rebuilds the membership, generations, round
numbers, batch assignments and cached replies. No worker can have seen an output whose input is missing. To the workers,
a replacement therefore looks like a broken connection: they resend their open requests, and each is executed once.
"""

import io
import json
import pickle
import struct
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, NamedTuple, Protocol, override

from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.codec import Malformed
from pipeline.coordination.rpc.serializer import Payload
from pipeline.coordination.state.machine import CoordinatorStateMachine
from pipeline.coordination.state.reply_cache import Outgoing

DUMP_EVERY = 5000  # records between two dumps; replaying them takes a fraction of a second
DUMP_BYTES_PER_RECORD = 50  # a larger state is saved less often, which bounds the cost per record
MAX_LOG_BYTES = 32 << 20  # most bytes of records after a dump

_HEADER = struct.Struct("!BdIHI")  # kind, time, checksum, length of the sender, length of the body


_STATE_MODULES = (
    "pipeline.coordination.groups.",
    "pipeline.coordination.state.",
    "pipeline.coordination.rpc.messages",
    "pipeline.core.server_ring",
    "pipeline.core.topologies.",
)
_CONTAINERS = {
    "array": ("array", "_array_reconstructor"),
    "builtins": ("dict", "int", "list", "range", "set"),
    "collections": ("Counter", "defaultdict", "deque"),
}


class JournalStorage(Protocol):
    """Where the journal is kept. What a call has written must outlive the process."""

    def read(self) -> bytes: ...
    def append(self, data: bytes) -> None: ...
    def replace(self, data: bytes) -> None:
        """Replace the whole content, atomically."""


class Kind(IntEnum):
    DUMP = 0
    MESSAGE = 1
    TICK = 2
    LOST = 3
    PAUSED = 4


class Record(NamedTuple):
    """One input of the state machine, with the checksum of its output; or a dump."""

    kind: int
    now: float
    checksum: int
    sender: bytes
    body: bytes

    def encode(self) -> bytes:
        kind, now, checksum, sender, body = self
        return _HEADER.pack(kind, now, checksum, len(sender), len(body)) + sender + body


def read_records(data: bytes) -> Iterator[Record]:
    """Yield the complete records. The last one may be cut short, and then its output was never sent."""
    at = 0
    while at + _HEADER.size <= len(data):
        kind, now, checksum, sender_bytes, body_bytes = _HEADER.unpack_from(data, at)
        sender = at + _HEADER.size
        body = sender + sender_bytes
        at = body + body_bytes
        if at <= len(data):
            yield Record(kind, now, checksum, data[sender:body], data[body:at])


def _checksum(outgoing: Outgoing) -> int:
    total = 0
    for receiver, payload in outgoing:
        total = zlib.crc32(payload, zlib.crc32(receiver, total))
    return total


class JournalledStateMachine(CoordinatorStateMachine):
    """A `CoordinatorStateMachine` that logs each input before it returns the output.

    Args:
        now: the time, on a clock that the predecessor used too.
        recover: continue from the journal in `storage`, instead of starting a new one.

    Raises:
        ValueError: the journal is missing or damaged, or its replay differs from what the predecessor sent.
    """

    def __init__(
        self,
        now: float,
        storage: JournalStorage,
        make_scheduler: Callable[..., GroupScheduler] = GroupScheduler,
        *,
        recover: bool = False,
        dump_every: int = DUMP_EVERY,
    ) -> None:
        super().__init__(now, make_scheduler)
        self._storage = storage
        self._dump_every = dump_every
        self._external = (self._make_scheduler, self._serializer)
        self._records_left = self._bytes_left = 0  # records and bytes until the next dump
        if recover:
            super().paused(now - self._replay(), now)  # downtime does not count as worker silence
            self.take_notes()  # the predecessor has printed these notes
        self._write_dump(now)

    @override
    def handle(self, worker_id: bytes, payload: Payload, now: float) -> Outgoing:
        try:
            outgoing = super().handle(worker_id, payload, now)
        except Malformed:  # the message may still have counted as a heartbeat
            self._log(Kind.MESSAGE, now, [], worker_id, payload)
            raise
        return self._log(Kind.MESSAGE, now, outgoing, worker_id, payload)

    @override
    def tick(self, now: float) -> Outgoing:
        wake = self.next_wake
        return [] if wake is None or now < wake else self._log(Kind.TICK, now, super().tick(now))

    @override
    def lost(self, pipeline: int, reason: str, now: float, *, incarnation: int | None = None) -> Outgoing:
        outgoing = super().lost(pipeline, reason, now, incarnation=incarnation)
        return self._log(Kind.LOST, now, outgoing, body=json.dumps([pipeline, reason, incarnation]).encode())

    @override
    def paused(self, seconds: float, now: float) -> None:
        super().paused(seconds, now)
        self._log(Kind.PAUSED, now, [], body=json.dumps(seconds).encode())

    def _log(self, kind: Kind, now: float, outgoing: Outgoing, sender: bytes = b"", body: bytes = b"") -> Outgoing:
        self._storage.append(Record(kind, now, _checksum(outgoing), sender, body).encode())
        self._records_left -= 1
        self._bytes_left -= len(body)
        if self._records_left <= 0 or self._bytes_left <= 0:
            self._write_dump(now)
        return outgoing

    def _write_dump(self, now: float) -> None:
        """Start the journal afresh, and continue from the loaded copy, whose sets iterate as a successor's will."""
        self._records_left = self._dump_every
        self._bytes_left = MAX_LOG_BYTES
        try:
            data = dump_state((self._began, self._early, self._job), self._external)
        except RecursionError:  # a worker's value is nested too deeply; the log remains complete
            return
        self._storage.replace(Record(Kind.DUMP, now, zlib.crc32(data), b"", data).encode())
        self._began, self._early, self._job = load_state(data, self._external)
        self._records_left = max(self._dump_every, len(data) // DUMP_BYTES_PER_RECORD)

    def _replay(self) -> float:
        """Rebuild the state from the journal; return the time of its last record."""
        records = list(read_records(self._storage.read()))
        if not records or records[0].kind != Kind.DUMP or zlib.crc32(records[0].body) != records[0].checksum:
            raise ValueError("the coordinator's journal does not start with a state dump")
        self._began, self._early, self._job = load_state(records[0].body, self._external)
        for number, record in enumerate(records[1:], 1):
            if _checksum(self._apply(record)) != record.checksum:
                raise ValueError(
                    f"replaying record {number} of the coordinator's journal does not reproduce the original replies"
                )
        return records[-1].now

    def _apply(self, record: Record) -> Outgoing:
        if record.kind == Kind.TICK:
            return super().tick(record.now)
        if record.kind == Kind.LOST:
            pipeline, reason, incarnation = json.loads(record.body)
            return super().lost(pipeline, reason, record.now, incarnation=incarnation)
        if record.kind == Kind.PAUSED:
            super().paused(json.loads(record.body), record.now)
            return []
        with suppress(Malformed):
            return super().handle(record.sender, record.body, record.now)
        return []


# Serialise the coordinator's state, for the dump at the head of its journal.
#
# A dump never leaves its host: it is written to, and read from, a directory that only the job's user can access.
# Even so, the loader builds nothing but containers and the coordinator's own state classes.


def dump_state(state: object, external: Sequence[object]) -> bytes:
    """Serialise `state`. The objects in `external` are stored as references; `load_state` needs their equivalents."""
    indices = {id(outside): index for index, outside in enumerate(external)}
    file = io.BytesIO()

    class Writer(pickle.Pickler):
        @override
        def persistent_id(self, value: Any) -> int | None:
            return indices.get(id(value))

    Writer(file, pickle.HIGHEST_PROTOCOL).dump(state)
    return file.getvalue()


def load_state(data: bytes, external: Sequence[object]) -> Any:
    """Rebuild what `dump_state` serialised.

    Raises:
        ValueError: the data is damaged, or names anything but a state class.
    """

    class Reader(pickle.Unpickler):
        @override
        def persistent_load(self, index: Any) -> object:
            return external[index]

        @override
        def find_class(self, module: str, name: str) -> Any:
            return _state_class(module, name)

    try:
        return Reader(io.BytesIO(data)).load()
    except (pickle.UnpicklingError, EOFError) as error:
        raise ValueError(f"the coordinator's state dump is damaged: {error}") from error


def _state_class(module: str, name: str) -> Any:
    named = getattr(sys.modules.get(module), name, None)
    if name in _CONTAINERS.get(module, ()):
        return named
    if isinstance(named, type) and (named.__module__.startswith(_STATE_MODULES) or issubclass(named, GroupScheduler)):
        return named
    raise ValueError(f"the state dump refers to {module}.{name}, which is not part of the coordinator's state")
