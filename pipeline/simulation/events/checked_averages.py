"""Check every average of a simulated job against the vectors that its members have put in."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor
from typing_extensions import override

from pipeline.errors import GroupBroken
from pipeline.replicas.background_mixer import LiveParts
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.simulation.events.engine import Machine
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork


@dataclass
class ObservedAverage:
    """The vectors of the members that have begun an average, and the mean of the first that has ended it."""

    inputs: dict[int, Tensor] = field(default_factory=dict)
    mean: Tensor | None = None

    def check(self, mean: Tensor, members: Sequence[int], round: int) -> None:
        """Check the mean that one member has got."""
        if self.mean is None:
            self.mean = mean.clone()
            expected = torch.stack([self.inputs[member] for member in members]).mean(0)
            assert torch.allclose(mean, expected, atol=1e-6, equal_nan=True), f"round {round} gave no mean"
        assert _same_bits(mean, self.mean), f"the members of round {round} got different means"


Averages = dict[Hashable, ObservedAverage]  # of one section, shared by its replicas


class CheckedCommunicator(VirtualCommunicator):
    """A communicator whose averages raise `AssertionError` if they violate an invariant.

    Attributes:
        owed: for each weight, the sum of (mean - sent) over the parts that have returned in the background.
        times_averaged: the number of these parts.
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
        self._averages = averages
        self.has_sent_nan = False

    def watch(self, weights: FakeWeights) -> None:
        """Name the weights whose parts it averages."""
        self._weights = weights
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
            self._check_parts(vector, key, members, round)
            super().average_slices(vector, members, round, part=part, generations=generations)
            return
        observed = self._averages.setdefault(key, ObservedAverage())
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

    def _check_parts(self, vector: LiveParts, key: Hashable, members: Sequence[int], round: int) -> None:
        """Make a round in the background check each part when it leaves, and when it returns."""
        read = vector.read
        write = vector.write
        weights = self._weights

        def checked_read(number: int) -> Tensor:
            sent = read(number)
            live = (weights.x + self.owed - weights.corrected)[vector.spans[number]]
            assert torch.allclose(sent, live, atol=1e-9, equal_nan=True), f"round {round} sent an outdated part"
            self.has_sent_nan |= not sent.isfinite().all()
            self._averages.setdefault((key, number), ObservedAverage()).inputs[self.pipeline] = sent.clone()
            return sent

        def checked_write(number: int, mean: Tensor) -> None:
            observed = self._averages[key, number]
            observed.check(mean, members, round)
            span = vector.spans[number]
            self.owed[span] += (mean - observed.inputs[self.pipeline]).nan_to_num()
            self.times_averaged[span] += 1
            write(number, mean)

        vector.read = checked_read  # type: ignore[method-assign]
        vector.write = checked_write  # type: ignore[method-assign]


def _same_bits(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one.view(torch.uint8), other.view(torch.uint8))
