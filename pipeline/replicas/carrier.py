"""The data plane of elastic replicas: the interface that moves tensors between the members of a round.

Peer-to-peer TCP (`p2p/communicator.py`) is the default carrier, and shared memory (`shm/`) replaces it between the
replicas of one host. NCCL (`nccl/`) is optional. Control messages, requests and state for joining replicas never pass
through a carrier.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.sync.comm_ops import Payload
from pipeline.sync.protocol import BaseSynchroniser


class Carrier(Protocol):
    """Moves the tensors of one replica's rounds. All members of a round make the same call, with ascending rounds.

    `generations` are the members' generations when their group was formed. Every method raises `GroupBroken` if a
    member was lost since, and `PeerLost` if a member does not answer before the deadline. No method writes its input.
    """

    def average(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Return the mean of the members' x, (n,), as a new tensor on x's device.

        It is summed in at least float32, divided, and rounded to x's dtype once, and all members get the same bits. TCP
        and shared memory sum within each host first; NCCL sums in the order of `members`. `part` tells apart several
        tensors of one round.
        """

    def average_slices(
        self,
        vector: SlicedVector,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> None:
        """Write what `average` returns to `vector`, with buffers for only a few slices; for two or more members.

        TCP and shared memory apply the vector's `rounding`. NCCL cannot, so the options refuse it with a codec.
        """

    def broadcast_from(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        root: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Return the x of `root` as a new tensor on x's device."""

    def exchange(
        self,
        payloads: Mapping[Peer, Payload],
        stream: str,
        number: int | None = None,
        *,
        generations: Mapping[int, int] | None = None,
    ) -> Mapping[Peer, Payload | None]:
        """Give each peer its payload and return theirs, in new memory on the host or on this replica's device."""


def mixes_on_device(transport: str, sync: BaseSynchroniser) -> bool:
    """Whether `--replica-transport` gives the rounds of `sync` to NCCL, which serves only blocking rounds.

    Such a round must not overlap a pipeline transfer. So its group is asked for right before the update
    (`PipelineSpec.first_come`), once the launched transfers are complete.
    """
    in_groups = "parameters" in sync.acts_on and sync.partners != "none" and not sync.uses_servers
    return transport == "nccl" and in_groups and sync.timing == "blocking"
