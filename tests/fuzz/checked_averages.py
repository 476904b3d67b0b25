"""Check every average of a simulated job against the vectors that its members have put in."""

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import override

import torch
from torch import Tensor

from pipeline.errors import GroupBroken
from pipeline.replicas.background_mixer import LiveParts
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.simulation.events.engine import Machine
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork


@dataclass
class ObservedAverage:
    """The vectors of the members that have begun an average, and the mean that the first member to finish has got."""

    inputs: dict[int, Tensor] = field(default_factory=dict)
    mean: Tensor | None = None

    def check(self, mean: Tensor, members: Sequence[int], round: int) -> None:
        """Check the mean that one member has got."""
        if self.mean is None:
            self.mean = mean.clone()
            expected = torch.stack([self.inputs[member] for member in members]).mean(0)
            assert torch.allclose(mean, expected, atol=1e-6, equal_nan=True), f"round {round} gave no mean"
        assert _same_bits(mean, self.mean), f"the members of round {round} got different means"


Averages = dict[Hashable, ObservedAverage]  # one section's averages, shared by its replicas


class CheckedCommunicator(VirtualCommunicator):
    """A communicator whose averages raise `AssertionError` if they violate an invariant.

    Attributes:
        owed: for each weight, the sum of (mean - sent) over the parts that have returned in the background.
        times_averaged: for each weight, the number of these parts.
        has_sent_nan: whether a part was not finite.
    """

    def __init__(
        self,
        links: VirtualNetwork,
        machine: Machine,
        pipeline: int,
        address: str,
        averages: Averages,
        *,
        timeout_s: float,
    ) -> None:
        super().__init__(links, machine, pipeline, address, timeout_s=timeout_s)
        self.averages = averages
        self.has_sent_nan = False

    def watch(self, weights: FakeWeights) -> None:
        """Set the weights whose parts this communicator averages."""
        self.weights = weights
        self.owed = torch.zeros_like(weights.x)
        self.times_averaged = torch.zeros_like(weights.x)

    @override
    def average_slices(
        self,
        vector: SlicedVector,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> None:
        incarnations = tuple(generations.get(member, 0) for member in members) if generations else ()
        key = (round, part, tuple(members), incarnations)
        if isinstance(vector, LiveParts):
            checked = _CheckedParts(vector, self, key, members, round)
            super().average_slices(checked, members, round, part=part, generations=generations)
            return
        observed = self.averages.setdefault(key, ObservedAverage())
        before = vector.x.clone()
        observed.inputs[self.pipeline] = before
        try:
            super().average_slices(vector, members, round, part=part, generations=generations)
        except GroupBroken:
            assert vector.overwrites or _same_bits(vector.x, before), f"broken round {round} has changed a vector"
            raise
        if not len(before):  # a stage without weights waits for nobody
            return
        observed.check(vector.result, members, round)


class _CheckedParts(SlicedVector):
    """The vector of a round in the background, which checks each part when it leaves and when it returns."""

    def __init__(
        self, parts: LiveParts, p2p: CheckedCommunicator, key: Hashable, members: Sequence[int], round: int
    ) -> None:
        super().__init__(parts.x, p2p.memory, count=len(parts))
        self.inputs = parts.inputs
        self._parts = parts
        self._p2p = p2p
        self._key = key
        self._members = members
        self._round = round

    @override
    def read(self, number: int) -> Tensor:
        p2p = self._p2p
        sent = self._parts.read(number)
        live = (p2p.weights.x + p2p.owed - p2p.weights.corrected)[self._parts.spans[number]]
        assert torch.allclose(sent, live, atol=1e-9, equal_nan=True), f"round {self._round} sent an outdated part"
        p2p.has_sent_nan |= not sent.isfinite().all()
        p2p.averages.setdefault((self._key, number), ObservedAverage()).inputs[p2p.pipeline] = sent.clone()
        return sent

    @override
    def buffer(self, number: int) -> Tensor:
        return self._parts.buffer(number)

    @override
    def write(self, number: int, mean: Tensor) -> None:
        p2p = self._p2p
        observed = p2p.averages[self._key, number]
        observed.check(mean, self._members, self._round)
        span = self._parts.spans[number]
        p2p.owed[span] += (mean - observed.inputs[p2p.pipeline]).nan_to_num()
        p2p.times_averaged[span] += 1
        self._parts.write(number, mean)


def _same_bits(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one.view(torch.uint8), other.view(torch.uint8))
