"""Check every average of a simulated job against the vectors that its members have put in."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor
from typing_extensions import override

from pipeline.errors import GroupBroken
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.simulation.events.engine import Machine
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork


@dataclass
class ObservedAverage:
    """The vectors of the members that have begun an average, and the mean of the first that has ended it."""

    inputs: dict[int, Tensor] = field(default_factory=dict)
    mean: Tensor | None = None


Averages = dict[Hashable, ObservedAverage]  # of one section, shared by its replicas


class CheckedCommunicator(VirtualCommunicator):
    """A communicator whose averages raise `AssertionError` if they violate an invariant."""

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
        observed = self._averages.setdefault((round, part, tuple(members), incarnations), ObservedAverage())
        before = vector.x.clone()
        observed.inputs[self.pipeline] = before
        try:
            super().average_slices(vector, members, round, part=part, generations=generations)
        except GroupBroken:
            assert vector.overwrites or _same_bits(vector.x, before), f"broken round {round} has changed a vector"
            raise
        if not len(before):  # a stage without weights waits for nobody
            return
        if observed.mean is None:
            observed.mean = vector.result.clone()
            expected = torch.stack([observed.inputs[member] for member in members]).mean(0)
            assert torch.allclose(observed.mean, expected, atol=1e-6, equal_nan=True), f"round {round} gave no mean"
        assert _same_bits(vector.result, observed.mean), f"the members of round {round} got different means"


def _same_bits(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one.view(torch.uint8), other.view(torch.uint8))
