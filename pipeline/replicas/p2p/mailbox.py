"""Buffers the received parts of rounds, and tracks which peers can still send.

    reader threads --put--> | (sender, round, part): buffer | --collect--> the thread that averages or exchanges
    coordinator --update, lose--> | generations, lost peers | --wakes--^  GroupBroken: a part's sender is lost

A pipeline's generation grows when it is declared lost, and parts from older generations are dropped (fencing). The
rounds of a stream ascend, so parts of rounds before the oldest open round are dropped too.
"""

import contextlib
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from time import monotonic
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from pipeline.core.peers import is_server, peer_name
from pipeline.errors import GroupBroken, PeerOverdue

PROBE_S = 0.05  # interval at which a wait checks the connections to the missing senders


class PartKey(NamedTuple):
    """Identifies a part: its sender, its round, its index in that round, and its stream (`frames.stream_id`)."""

    sender: int
    round: int
    part: int
    stream: int = 0


class Changed(Protocol):
    """The part of `threading.Condition` that the mailbox uses; the simulator has a virtual one."""

    def __enter__(self) -> Any: ...
    def __exit__(self, *error: Any) -> Any: ...
    def wait(self, timeout: float | None = None) -> bool: ...
    def notify_all(self) -> None: ...


class Mailbox:
    """The received parts of one replica. Thread-safe.

    Args:
        changed, now: the condition variable and the clock of its waits.
    """

    def __init__(self, pipeline: int, *, changed: Changed | None = None, now: Callable[[], float] = monotonic) -> None:
        self.pipeline = pipeline
        self._now = now
        self.generation = 0
        self._generations: Mapping[int, int] = {}
        self._known: AbstractSet[int] | None = None  # live pipelines; None before the first update
        self._gone: dict[int, tuple[int, int]] = {}  # pipeline -> (its, our) generation at the loss
        self._parts: dict[PartKey, Tensor] = {}
        self._posted: dict[PartKey, Tensor] = {}
        self._missing: list[set[PartKey]] = []  # one set per thread in `collect`
        self._gave_up: dict[tuple[int, int, int], int] = {}  # (sender, stream, round) -> the pipeline that was lost
        self._active: defaultdict[int, list[int]] = defaultdict(list)  # stream -> rounds
        self._floors: dict[int, int] = {}  # stream -> its oldest round that is not over
        self._closed = False
        self._error: Exception | None = None  # first unexpected error of a reader thread
        self._changed: Changed = changed or threading.Condition()

    # membership

    def update(self, live: AbstractSet[int], generations: Mapping[int, int], own_generation: int) -> None:
        """Replace the live pipelines and their generations; the caller must not modify either afterwards."""
        with self._changed:
            self._known = live
            self._generations = {**self._generations, **generations} if self._generations else generations
            self.generation = own_generation
            for pipeline, (theirs, mine) in list(self._gone.items()):
                if self._generations.get(pipeline, 0) > theirs or own_generation > mine:
                    del self._gone[pipeline]
            self._changed.notify_all()

    def generation_of(self, pipeline: int) -> int:
        with self._changed:
            return self._generations.get(pipeline, 0)

    def lose(self, pipeline: int, *, before: int | None = None) -> None:
        """Mark a pipeline as lost, on the coordinator's decision, until `update` lists it again.

        Args:
            before: the pipeline's new generation, if known; then a delayed `update` cannot revive an older generation.
        """
        with self._changed:
            if self._known is not None:
                self._known -= {pipeline}
            if before is not None or self._known is None or pipeline == self.pipeline:
                generation = self._generations.get(pipeline, 0) if before is None else before - 1
                self._mark(pipeline, generation, self.generation)
            self._changed.notify_all()

    def cut(self, pipeline: int, generation: int, own_generation: int) -> bool:
        """Record that a connection between these generations broke. Returns False if it was obsolete anyway.

        A server is never marked as lost here, since a connection to it can be reopened.
        """
        if is_server(pipeline):
            return False
        with self._changed:
            self._mark(pipeline, generation, own_generation)
            self._changed.notify_all()
            current = generation >= self._generations.get(pipeline, 0) and own_generation >= self.generation
            return current and (self._known is None or pipeline in self._known)

    def _mark(self, pipeline: int, generation: int, own_generation: int) -> None:
        theirs, mine = self._gone.get(pipeline, (-1, -1))
        self._gone[pipeline] = (max(theirs, generation), max(mine, own_generation))

    def is_gone(self, pipeline: int) -> bool:
        with self._changed:
            return self._is_gone(pipeline)

    def _is_gone(self, pipeline: int) -> bool:
        if pipeline in self._gone:
            theirs, mine = self._gone[pipeline]
            if self._generations.get(pipeline, 0) <= theirs and self.generation <= mine:
                return True
        return self._known is not None and pipeline != self.pipeline and pipeline not in self._known

    def pause(self, seconds: float) -> None:
        """Wait for this long, or until the mailbox changes."""
        with self._changed:
            self._changed.wait(seconds)

    def close(self) -> None:
        """End all current and future waits with `GroupBroken`."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def fail(self, error: Exception) -> None:
        """Record an unexpected error of a reader thread; all current and future waits raise it."""
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    # received parts

    def posted(self, key: PartKey, nbytes: int) -> Tensor | None:
        """Return the buffer that `post` registered for this part, if there is one of this size."""
        with self._changed:
            memory = self._posted.get(key)
            return memory if memory is not None and memory.nbytes == nbytes else None

    def put(self, key: PartKey, memory: Tensor, generation: int) -> None:
        """Store a part, unless its sender's generation or its round is obsolete."""
        with self._changed:
            if generation >= self._generations.get(key.sender, 0) and self._is_open(key.stream, key.round):
                self._parts[key] = memory
                for missing in self._missing:
                    missing.discard(key)
                if not all(self._missing):  # one waiting thread has all its parts
                    self._changed.notify_all()

    def put_abort(self, sender: int, round: int, lost: int, stream: int = 0) -> None:
        with self._changed:
            if self._is_open(stream, round):
                self._gave_up[sender, stream, round] = lost
                self._changed.notify_all()

    def _is_open(self, stream: int, round: int) -> bool:
        return round >= self._floors.get(stream, -1)

    # waiting

    @contextlib.contextmanager
    def round(self, number: int, stream: int = 0) -> Iterator[None]:
        """Keep a round open, and drop what belongs to earlier rounds of its stream."""
        with self._changed:
            active = self._active[stream]
            active.append(number)
            self._floors[stream] = max(self._floors.get(stream, -1), min(active))
            for table in (self._parts, self._posted):
                for key in [key for key in table if not self._is_open(key.stream, key.round)]:
                    del table[key]
            for at in [at for at in self._gave_up if not self._is_open(*at[1:])]:
                del self._gave_up[at]
        try:
            yield
        finally:
            with self._changed:
                active.remove(number)

    def post(self, key: PartKey, memory: Tensor) -> None:
        """Register `memory` as the receive buffer of this part, unless the part has arrived already."""
        with self._changed:
            if key not in self._parts:
                self._posted[key] = memory

    def collect(
        self,
        keys: Sequence[PartKey],
        members: Mapping[int, int],
        *,
        deadline: float,
        probe: Callable[[int], bool],
        renew: Callable[[], float] | None = None,
    ) -> list[Tensor]:
        """Wait for the parts `keys` and return them in that order.

        Args:
            members: the round's pipelines, with their generations at its start.
            deadline: a time of the mailbox's clock.
            probe: whether the connection to a pipeline is broken; polled every `PROBE_S`.
            renew: returns the current deadline; also polled every `PROBE_S`.

        Raises:
            GroupBroken: a missing part's sender is lost, or a member aborted the round.
            PeerOverdue: the deadline passed.
            RuntimeError: a reader thread failed.
        """
        started = self._now()
        while True:
            with self._changed:
                missing = {key for key in keys if key not in self._parts}
                if not missing:
                    for key in keys:
                        self._posted.pop(key, None)
                    return [self._parts.pop(key) for key in keys]
                self._check(missing, members)
                now = self._now()
                if now >= deadline:
                    raise PeerOverdue(self._timeout_message(missing, now - started))
                if self._wait(missing, min(PROBE_S, deadline - now)):
                    continue
            for sender in {key.sender for key in missing}:
                if probe(sender):  # outside the lock, since `probe` takes other locks
                    self.cut(sender, members[sender], members[self.pipeline])
            if renew is not None:
                deadline = renew()

    def peek(self, key: PartKey) -> Tensor | None:
        """Return the part if it has arrived, leaving it for `collect`."""
        with self._changed:
            return self._parts.get(key)

    def check(self, keys: Iterable[PartKey], members: Mapping[int, int]) -> None:
        """Raise what `collect` would if these parts were missing, without waiting."""
        with self._changed:
            self._check(keys, members)

    def _wait(self, missing: set[PartKey], seconds: float) -> bool:
        """Wait until all missing parts have arrived or the membership has changed. Returns False on timeout."""
        self._missing.append(missing)
        try:
            return self._changed.wait(seconds)
        finally:
            self._missing = [other for other in self._missing if other is not missing]

    def _check(self, missing: Iterable[PartKey], members: Mapping[int, int]) -> None:
        if self._error is not None:
            raise RuntimeError(
                f"pipeline {self.pipeline} could not read a message from another replica: {self._error!r}"
            ) from self._error
        if (
            self._closed
            or self._is_gone(self.pipeline)
            or members.get(self.pipeline, self.generation) != self.generation
        ):
            raise GroupBroken(self.pipeline)
        for sender, round, _, stream in missing:
            for member in members:
                if (member, stream, round) in self._gave_up:
                    raise GroupBroken(self._gave_up[member, stream, round])
            if self._is_gone(sender) or self._generations.get(sender, 0) != members[sender]:
                raise GroupBroken(sender)

    def _timeout_message(self, missing: Iterable[PartKey], waited_s: float) -> str:
        names = ", ".join(peer_name(sender) for sender in sorted({key.sender for key in missing}))
        return (
            f"pipeline {self.pipeline} waited {round(waited_s, 1):g} s for the weights of {names} "
            f"in round {min(key.round for key in missing)}"
        )
