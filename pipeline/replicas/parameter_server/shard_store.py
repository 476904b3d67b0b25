"""What a server keeps: slices of the stages' weights, each on a shelf of its own, and what is done to them.

    start   the first who comes brings the weights         add     w <- w + factor C(delta)
    read    w, and what the optimiser remembers            step    w <- update(w, C(gradient), rate)
    offer, mean    what pipelines have left, and the mean of some of it
    unused         the parameters for which none of the gradients in a mean had a value
    copy, fill     all that is to be known of a slice, for a server that was lost and is there again

The other end is `pipeline.sync.parameter_server.client`. Nothing here waits for anybody. A pipeline's changes are
numbered in each of
its lives, so one that is asked for again is not made again, and those of an earlier life are refused. Servers that have
copies of a slice do not know of each other: they are told the same, each pipeline's changes in their order.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.parameter_server.health_check import PING
from pipeline.replicas.parameter_server.optimizer import ShardOptimizer
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression import make_compressor
from pipeline.sync.parameter_server.client import SliceHeading

MEANS = 2  # that are remembered: who is slow may ask for the one before the newest


class LedgerEntry(NamedTuple):
    """The changes that a pipeline has made in one of its lives: the number of the last, and how many there were."""

    last: int = 0
    changes: int = 0


class Shard:
    """One slice, x: (n,); every method is called under `lock`.

    Args:
        told: rules, as JSON.

    Attributes:
        made: the ledger, (pipeline, life) -> its changes.
    """

    def __init__(self, told: Tensor, x: Tensor, *state: Tensor, start: int) -> None:
        self.lock = threading.Lock()
        self.x, self._config_json = x.clone(), told.clone()
        rules: Mapping[str, Any] = json.loads(bytes(told.numpy()).decode())
        given = rules.get("compressor")
        self._coder = None if given is None else make_compressor(given, SimpleNamespace())
        self._rule = ShardOptimizer(rules, self.x, state, start=start) if "optimizer" in rules else None
        self.made: dict[tuple[Peer, int], LedgerEntry] = {}
        self._slows = rules.get("async") == "staleness-lr"  # updates that come with their rates in them
        self._added, self._seen = 0, dict[Peer, int]()  # in all, and when each pipeline was last given w
        self._lives: dict[Peer, int] = {}
        self._offered: dict[Peer, Tensor] = {}
        self._waves: dict[Peer, tuple[int, int, int]] = {}  # life, segment, wave
        self._unused: dict[Peer, frozenset[int]] = {}  # starts of the parameters that its offer has no gradient for
        self._means: dict[int, tuple[Tensor, frozenset[int]]] = {}  # by round, with what all members left unused

    def is_outdated(self, peer: Peer, life: int) -> bool:
        """Whether this pipeline has been lost since; notes the life."""
        self._lives[peer] = max(life, self._lives.get(peer, 0))
        return life < self._lives[peer]

    def is_new(self, peer: Peer, heading: SliceHeading) -> bool:
        """Whether this change was not made yet; notes it."""
        made = self.made.get((peer, heading.life), LedgerEntry())
        if heading.number <= made.last:
            return False
        self.made[peer, heading.life] = LedgerEntry(heading.number, made.changes + 1)
        return True

    def hear(self, lives: Tensor) -> None:
        """How often each pipeline has been lost, (pipelines, 2)."""
        for pipeline, life in lives.view(-1, 2).tolist():
            self.is_outdated(pipeline, life)

    def give(self, peer: Peer) -> Payload:
        """The weights, which this pipeline has from now on."""
        self._seen[peer] = self._added
        if self._rule is not None:
            self._rule.given(peer, self.x)
        return (self.x,)

    # --- streams

    def read(self, peer: Peer, heading: SliceHeading, lives: Tensor) -> Payload:
        self.hear(lives)
        return (*self.give(peer), *self._remembered())

    def _remembered(self) -> Payload:
        return () if self._rule is None else tuple(self._rule.remembered())

    def copy(self, peer: Peer, heading: SliceHeading) -> Payload:
        """What another shelf is to be like, when all have read this one and nobody changes it."""
        ledger = [[*whose, *made] for whose, made in self.made.items()]
        return (torch.tensor(ledger, dtype=torch.int64).view(-1, 4), self._config_json, self.x, *self._remembered())

    def become(self, ledger: Tensor, lives: Tensor) -> None:
        """Takes over what pipelines have done and had, which all have these weights."""
        self.made = {(pipeline, life): LedgerEntry(last, changes) for pipeline, life, last, changes in ledger.tolist()}
        self.hear(lives)
        for pipeline in self._lives:
            self.give(pipeline)

    def add(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        if self.is_new(peer, heading):
            factor = float(numbers[0]) / (max(1, self._added - self._seen.get(peer, 0)) if self._slows else 1)
            self.x = torch.add(self.x, self._decoded(payload), alpha=factor)
            self._added += 1
        return self.give(peer)

    def add_only(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        others = self._added - self._seen.get(peer, 0)  # updates that this pipeline has not seen
        self.add(peer, heading, numbers, *payload)
        self._seen[peer] = self._added - others
        return ()

    def step(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        assert self._rule is not None, "the servers were told of an optimiser"
        if self.is_new(peer, heading):
            gradient = self._decoded(payload) * float(numbers[0])
            self.x = self._rule.update(peer, self.x, gradient, rate=float(numbers[1]), unused=_starts(numbers))
        return self.give(peer)

    def offer(self, peer: Peer, heading: SliceHeading, numbers: Tensor, *payload: Tensor) -> Payload:
        if self.is_new(peer, heading):
            self._offered[peer] = self._decoded(payload) * float(numbers[0]) if self._coder else payload[0]
            self._unused[peer] = _starts(numbers)
        return ()

    def mean(self, peer: Peer, heading: SliceHeading, numbers: Tensor) -> Payload:
        """All members have offered before they joined the group, and offer nothing new before they have this."""
        return (self._combined(numbers)[0],)

    def unused(self, peer: Peer, heading: SliceHeading, numbers: Tensor) -> Payload:
        """The starts of the parameters that no member of that group used."""
        return (torch.tensor(sorted(self._combined(numbers)[1]), dtype=torch.int64),)

    def _combined(self, numbers: Tensor) -> tuple[Tensor, frozenset[int]]:
        round, *members = numbers.tolist()
        if round not in self._means:
            total = self._offered[members[0]].clone()
            for member in members[1:]:
                total += self._offered[member]
            unused = frozenset.intersection(*(self._unused[member] for member in members))
            self._means[round] = total.div_(len(members)), unused
            if len(self._means) > MEANS:
                del self._means[next(iter(self._means))]
        return self._means[round]

    def note(self, peer: Peer, heading: SliceHeading, numbers: Tensor) -> Payload:
        """How far this pipeline is, for those who check it."""
        if heading.number >= self.made.get((peer, heading.life), LedgerEntry()).last:  # else it was long on its way
            segment, wave = numbers.tolist()
            self._waves[peer] = (heading.life, segment, wave)
        return ()

    def waves(self, peer: Peer, heading: SliceHeading) -> Payload:
        """What everybody has noted: (pipeline, life, segment, wave) each."""
        return (torch.tensor([[other, *noted] for other, noted in self._waves.items()], dtype=torch.int64).view(-1, 4),)

    def _decoded(self, payload: Payload) -> Tensor:
        return payload[0] if self._coder is None else self._coder.decode(payload, self.x)


def _starts(numbers: Tensor) -> frozenset[int]:
    """The starts of the unused parameters, which follow the factor and the rate of a push."""
    return frozenset(map(int, numbers.tolist()[2:]))


STREAMS: Mapping[str, Callable[..., Payload]] = {
    "start": lambda shelf, peer, heading, *told: shelf.give(peer),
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
    """All shelves of a server; called by many threads.

    Attributes:
        shards: (stage, first number of the slice) -> shelf.
    """

    streams = (*STREAMS, "fill")

    def __init__(self) -> None:
        self.shards: dict[tuple[int, int], Shard] = {}
        self._lock = threading.Lock()

    def answer(self, stream: str, peer: Peer, payload: Payload) -> Payload | None:
        """The answer to a question of `pipeline.sync.parameter_server.client`; None to a pipeline that has been lost
        since.

        Raises:
            LookupError: this server has no such weights: it was started again.
        """
        heading = SliceHeading(*payload[0].tolist())
        place = (heading.stage, heading.start)
        if stream == "fill":
            return self._fill(place, peer, heading, *payload[1:])
        if stream == "start":
            with self._lock:
                if place not in self.shards:
                    self.shards[place] = Shard(*payload[1:], start=heading.start)
        shelf = self.shards.get(place)
        if shelf is None:
            raise LookupError(f"the weights of stage {heading.stage} are not here (any more)")
        with shelf.lock:
            if shelf.is_outdated(peer, heading.life):
                return None
            answer = STREAMS[stream](shelf, peer, heading, *payload[1:])
        return answer if heading.answered else ()

    def ledger(self) -> list[tuple[int, ...]]:
        """Who has made how many changes where: (stage, first number of the slice, pipeline, life, changes)."""
        return [
            (*place, *whose, made.changes)
            for place, shelf in sorted(self.shards.items())
            for whose, made in sorted(shelf.made.items())
        ]

    def _fill(
        self, place: tuple[int, int], peer: Peer, heading: SliceHeading, lives: Tensor, ledger: Tensor, *told: Tensor
    ) -> Payload | None:
        """A shelf as it is elsewhere, in place of what may be here from before this server was lost."""
        filled = Shard(*told, start=heading.start)
        filled.become(ledger, lives)
        with self._lock:
            before = self.shards.get(place)
            if before is not None:
                with before.lock:
                    if before.is_outdated(peer, heading.life):
                        return None
            self.shards[place] = filled
        return ()


def serve(p2p: Communicator, store: ShardStore) -> None:
    """Lets the store answer whoever asks over the mesh."""
    for stream in store.streams:
        p2p.serve(stream, partial(store.answer, stream))
    p2p.serve(PING, lambda peer, nothing: ())
