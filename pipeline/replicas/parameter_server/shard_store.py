"""The state of a parameter server: shards of the stages' flat weights, and the requests that act on them.

    start         the first pipeline to arrive provides the weights
    read          return w and the optimiser's state
    add           w <- w + factor C(delta)
    step          w <- update(w, C(gradient), lr)
    offer, mean   store a pipeline's vector; return the mean over a group's vectors
    unused        the parameters for which no member of that group had a gradient
    copy, fill    export and import a whole shard, to restore a lost server

The client is `pipeline.sync.parameter_server.client`. No request waits for another pipeline. A pipeline's writes are
numbered within each of its generations, so a retried write is applied once, and writes of an older generation
are refused. Servers that replicate a shard do not talk to each other: clients send all of them the same writes, in
order.
"""

import json
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.parameter_server.health_check import PING
from pipeline.replicas.parameter_server.optimizer import ShardOptimizer
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression import make_compressor
from pipeline.sync.config import SyncConfig
from pipeline.sync.parameter_server.client import SliceHeading

CACHED_MEANS = 2  # a slow member may still ask for the previous round's mean


class LedgerEntry(NamedTuple):
    """The writes of one pipeline in one generation: the last sequence number, and their count."""

    last: int = 0
    changes: int = 0


class Shard:
    """One slice x, (n,), of a stage's weights. Every method must be called under `lock`.

    Args:
        config: the rules for compression and the optimiser, as JSON bytes.

    Attributes:
        made: the ledger of applied writes, by (pipeline, generation).
        lent: whether an unsent reply may refer to x, which must then be replaced instead of changed in place.
    """

    def __init__(self, config: Tensor, x: Tensor, *state: Tensor, start: int) -> None:
        self.lock = threading.Lock()
        self.x = x.clone()
        self._config_json = config.clone()
        self.lent = False
        rules: Mapping[str, Any] = json.loads(bytes(config.numpy()).decode())
        spec = rules.get("compressor")
        self._compressor = None if spec is None else make_compressor(spec, SyncConfig())
        self._optimizer = ShardOptimizer(rules, self.x, state, start=start) if "optimizer" in rules else None
        self.made: dict[tuple[Peer, int], LedgerEntry] = {}
        # Pushed deltas include the learning rate, so staleness-lr scales the deltas.
        self._scales_by_staleness = rules.get("async") == "staleness-lr"
        self._added = 0
        self._seen: dict[Peer, int] = {}  # `_added` at each pipeline's last pull
        self._generations: dict[Peer, int] = {}
        self._offered: dict[Peer, Tensor] = {}
        self._waves: dict[Peer, tuple[int, int, int]] = {}  # pipeline -> (generation, segment, wave)
        self._unused: dict[Peer, frozenset[int]] = {}  # offsets of the parameters without a gradient in each offer
        self._means: dict[int, tuple[Tensor, frozenset[int]]] = {}  # round -> (mean, offsets that no member used)

    def is_outdated(self, peer: Peer, generation: int) -> bool:
        """Record the pipeline's generation, and return whether a newer generation is known."""
        self._generations[peer] = max(generation, self._generations.get(peer, 0))
        return generation < self._generations[peer]

    def is_new(self, peer: Peer, heading: SliceHeading) -> bool:
        """Record a write in the ledger, and return False if it was applied before."""
        made = self.made.get((peer, heading.generation), LedgerEntry())
        if heading.number <= made.last:
            return False
        self.made[peer, heading.generation] = LedgerEntry(heading.number, made.changes + 1)
        return True

    def record_generations(self, generations: Tensor) -> None:
        """Record the pipelines' generations, given as (pipeline, generation) rows."""
        for pipeline, generation in generations.view(-1, 2).tolist():
            self.is_outdated(pipeline, generation)

    def pull(self, peer: Peer) -> Payload:
        """Return the weights, and record that this pipeline has pulled them."""
        self._seen[peer] = self._added
        if self._optimizer is not None:
            self._optimizer.record_pull(peer, self.x)
        return (self.x,)

    # --- request handlers

    def read(self, peer: Peer, heading: SliceHeading, generations: Tensor) -> Payload:
        self.record_generations(generations)
        return (*self.pull(peer), *self._optimizer_state())

    def _optimizer_state(self) -> Payload:
        return () if self._optimizer is None else tuple(self._optimizer.state_vectors())

    def copy(self, peer: Peer, heading: SliceHeading) -> Payload:
        """Export the shard. Valid only while all pipelines have its current weights and no pipeline writes."""
        ledger = [[*whose, *made] for whose, made in self.made.items()]
        return (
            torch.tensor(ledger, dtype=torch.int64).view(-1, 4),
            self._config_json,
            self.x,
            *self._optimizer_state(),
        )

    def restore(self, ledger: Tensor, generations: Tensor) -> None:
        """Import a ledger and generations, and record that all pipelines have the current weights."""
        self.made = {
            (pipeline, generation): LedgerEntry(last, changes)
            for pipeline, generation, last, changes in ledger.tolist()
        }
        self.record_generations(generations)
        for pipeline in self._generations:
            self.pull(pipeline)

    def add(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        if self.is_new(peer, heading):
            factor = float(numbers[0]) / (
                max(1, self._added - self._seen.get(peer, 0)) if self._scales_by_staleness else 1
            )
            self.x = torch.add(self.x, self._decoded(payload), alpha=factor, out=None if self.lent else self.x)
            self.lent = False
            self._added += 1
        return self.pull(peer)

    def add_only(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        others = self._added - self._seen.get(peer, 0)  # updates that this pipeline has not seen
        self.add(peer, heading, numbers, *payload)
        self._seen[peer] = self._added - others
        return ()

    def step(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        assert self._optimizer is not None, "the shard was started with an optimiser"
        if self.is_new(peer, heading):
            gradient = self._decoded(payload) * float(numbers[0])
            self.x = self._optimizer.update(peer, self.x, gradient, rate=float(numbers[1]), unused=_starts(numbers))
        return self.pull(peer)

    def offer(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        if self.is_new(peer, heading):
            self._offered[peer] = self._decoded(payload) * float(numbers[0]) if self._compressor else payload[0]
            self._unused[peer] = _starts(numbers)
        return ()

    def mean(self, peer: Peer, heading: SliceHeading, numbers: Tensor) -> Payload:
        """Return a group's mean. Members offer before they join the group, and not again until they have the mean."""
        return (self._combined(numbers)[0],)

    def unused(self, peer: Peer, heading: SliceHeading, numbers: Tensor) -> Payload:
        """Return the offsets of the parameters that no member of the group used."""
        return (torch.tensor(sorted(self._combined(numbers)[1]), dtype=torch.int64),)

    def _combined(self, numbers: Tensor) -> tuple[Tensor, frozenset[int]]:
        round, *members = numbers.tolist()
        if round not in self._means:
            total = self._offered[members[0]].clone()
            for member in members[1:]:
                total += self._offered[member]
            unused = frozenset.intersection(*(self._unused[member] for member in members))
            self._means[round] = total.div_(len(members)), unused
            if len(self._means) > CACHED_MEANS:
                del self._means[next(iter(self._means))]
        return self._means[round]

    def note(self, peer: Peer, heading: SliceHeading, numbers: Tensor) -> Payload:
        """Record this pipeline's segment and wave, which other pipelines read through `waves`."""
        # A lower sequence number marks a delayed, obsolete message.
        if heading.number >= self.made.get((peer, heading.generation), LedgerEntry()).last:
            segment, wave = numbers.tolist()
            self._waves[peer] = (heading.generation, segment, wave)
        return ()

    def waves(self, peer: Peer, heading: SliceHeading) -> Payload:
        """Return the recorded progress as (pipeline, generation, segment, wave) rows."""
        return (torch.tensor([[other, *noted] for other, noted in self._waves.items()], dtype=torch.int64).view(-1, 4),)

    def _decoded(self, payload: Payload) -> Tensor:
        if self._compressor is None:
            return payload[0]
        # The payload may be in read-only memory, so it is cloned.
        return self._compressor.decode(tuple(tensor.clone() for tensor in payload), self.x)


def _starts(numbers: Tensor) -> frozenset[int]:
    """Return the offsets of the unused parameters, which follow a push's factor and learning rate."""
    return frozenset(map(int, numbers.tolist()[2:]))


STREAMS: Mapping[str, Callable[..., Payload]] = {
    "start": lambda shard, peer, heading, *config: shard.pull(peer),
    "read": Shard.read,
    "copy": Shard.copy,
    "add": Shard.add,
    "add only": Shard.add_only,
    "step": Shard.step,
    "offer": Shard.offer,
    "mean": Shard.mean,
    "unused": Shard.unused,
    "note": Shard.note,
    "waves": Shard.waves,
}


class ShardStore:
    """All shards of a server. Thread-safe.

    Attributes:
        shards: (stage, offset of the slice) -> shard.
    """

    streams = (*STREAMS, "fill")

    def __init__(self) -> None:
        self.shards: dict[tuple[int, int], Shard] = {}
        self._lock = threading.Lock()

    def answer(
        self, stream: str, peer: Peer, payload: Payload, *, in_place: Callable[[Payload], Payload] | None = None
    ) -> Payload | None:
        """Handle a client's request. Returns None to a pipeline of an obsolete generation.

        Args:
            in_place: for a push or pull whose payload is valid only during this call. It copies the reply away while
                the shard is locked, and its result is returned.

        Raises:
            LookupError: the shard is missing, because this server was restarted.
        """
        heading = SliceHeading(*payload[0].tolist())
        place = (heading.stage, heading.start)
        if stream == "fill":
            return self._fill(place, peer, heading, *payload[1:])
        if stream == "start":
            with self._lock:
                if place not in self.shards:
                    self.shards[place] = Shard(*payload[1:], start=heading.start)
        if stream == "offer" and in_place is not None:  # the shard keeps an offered vector
            payload = tuple(tensor.clone() for tensor in payload)
        shard = self.shards.get(place)
        if shard is None:
            raise LookupError(f"the weights of stage {heading.stage} are not stored on this server")
        with shard.lock:
            if shard.is_outdated(peer, heading.generation):
                return None
            answer = STREAMS[stream](shard, peer, heading, *payload[1:])
            answer = answer if heading.answered else ()
            if in_place is not None:
                return in_place(answer)
            shard.lent = shard.lent or any(tensor is shard.x for tensor in answer)
        return answer

    def ledger(self) -> list[tuple[int, ...]]:
        """Return the applied writes as (stage, offset of the slice, pipeline, generation, count) rows."""
        return [
            (*place, *whose, made.changes)
            for place, shard in sorted(self.shards.items())
            for whose, made in sorted(shard.made.items())
        ]

    def _fill(
        self,
        place: tuple[int, int],
        peer: Peer,
        heading: SliceHeading,
        generations: Tensor,
        ledger: Tensor,
        *config: Tensor,
    ) -> Payload | None:
        """Install a copied shard, replacing any that remains from before this server was lost."""
        filled = Shard(*config, start=heading.start)
        filled.restore(ledger, generations)
        with self._lock:
            before = self.shards.get(place)
            if before is not None:
                with before.lock:
                    if before.is_outdated(peer, heading.generation):
                        return None
            self.shards[place] = filled
        return ()


def serve(p2p: Communicator, store: ShardStore) -> None:
    """Register the store's request handlers, and the health check, with a communicator."""
    for stream in store.streams:
        p2p.serve(stream, partial(store.answer, stream))
    p2p.serve(PING, lambda peer, nothing: ())
