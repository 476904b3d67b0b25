"""Gradient reduction over the static replicas of a stage, by bucketed all-reduce during the backward.

Buckets are filled from the last parameter to the first, the order in which a backward finishes them. Every replica
starts them in the same order, whichever of its gradients is ready first. Each section has buckets of its own. A worker
starts those of its last section first, those of late parameters after all others, and waits only when all have started.

As in DDP, a parameter that some replicas used gets the mean over all of them, and one that none used keeps a gradient
of None, so that the optimiser skips it. A section's last bucket ends with a usage flag per parameter.

A gradient moves into its bucket as soon as it exists, and later backwards accumulate there, as with DDP's
`gradient_as_bucket_view`. So the buckets take the place of the gradients, and cost no further copy of the weights.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.errors import UserError
from pipeline.replicas.all_reduce import AllReduce, BucketSpec, Timeout, TorchAllReduce
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.stage.weights import Slot, Weights

DEFAULT_BUCKET_BYTES = 4 << 20


@dataclass
class _Bucket:
    """The slots of a flat buffer of gradients, their offsets in it, and those that are still missing."""

    spec: BucketSpec
    indices: list[int]
    offsets: list[int]
    missing: set[int] = field(default_factory=set)


class ReducedSection(NamedTuple):
    """Parameters that are averaged over one group.

    Attributes:
        slots: their numbers in `weights.slots`.
        group: their replicas; None on a rank that only takes part in the `rendezvous` of other workers' section.
        description, rendezvous: as in `GradientReducer`.
    """

    slots: Sequence[int]
    group: dist.ProcessGroup | None
    description: str
    rendezvous: HostRendezvous | None = None


class GradientReducer:
    """Averages `weights.gradients` over `group` by all-reduce, overlapped with the backward.

    Args:
        group: the replicas of this stage, all with the same parameters; or else its sections in order, each with
            replicas, a description and a rendezvous of its own.
        late: names of the (tied) parameters that receive more gradient after the backward, in any pipeline.
        timeout_s: how long to wait for the slowest replica.
        description: names the replicas in error messages.
        rendezvous: given on all ranks of the job or on none; lets the replicas of a host use shared memory.
    """

    def __init__(
        self,
        weights: Weights,
        group: dist.ProcessGroup | Sequence[ReducedSection],
        *,
        late: frozenset[str] = frozenset(),
        bucket_bytes: int = DEFAULT_BUCKET_BYTES,
        timeout_s: float = 300.0,
        description: str = "the replicas of this stage",
        rendezvous: HostRendezvous | None = None,
    ) -> None:
        everything = range(len(weights.slots))
        sections = (
            group if isinstance(group, Sequence) else [ReducedSection(everything, group, description, rendezvous)]
        )
        last = next(section.group for section in reversed(sections) if section.group is not None)
        # A weak reference: the group's threads must end with torch.distributed, before Python exits.
        self._weights = weights
        self._group = weakref.ref(last)
        self._replicas = dist.get_world_size(last)
        self._late = {index for index, slot in enumerate(weights.slots) if slot.name in late}
        self._all_reduces: list[AllReduce] = []
        self._flags: list[tuple[Tensor, dict[int, int]]] = []  # of each section, and slot -> the position of its flag
        self._buckets: list[tuple[_Bucket, AllReduce, int]] = []  # in the order of starting; with its number there
        self.uses_shared_memory = False
        for section in reversed(sections):
            self._connect(section, _make_buckets(weights.slots, section.slots, late, bucket_bytes), timeout_s)
        self._buckets.sort(key=lambda entry: entry[0].indices[0] in self._late)
        self._location = {
            index: (number, offset)
            for number, (bucket, _, _) in enumerate(self._buckets)
            for index, offset in zip(bucket.indices, bucket.offsets, strict=True)
        }
        self._unused: list[int] = []  # slots without a gradient on this replica, in the update under way
        self._open = False
        self._started = 0
        self.bytes_sent = 0
        for index in sorted(set(everything) - self._late):
            weights.on_gradient(index, partial(self._arrived, index))

    def _connect(self, section: ReducedSection, buckets: Sequence[_Bucket], timeout_s: float) -> None:
        specs = [bucket.spec for bucket in buckets]
        device = self._weights.device
        timeout = Timeout(timeout_s, section.description)
        shared = section.rendezvous and section.rendezvous.connect(specs, timeout, on_cpu=device.type == "cpu")
        if section.group is None or not specs:
            return
        all_reduce: AllReduce = shared or TorchAllReduce(specs, section.group, device, timeout)
        self.uses_shared_memory |= shared is not None
        self._all_reduces.append(all_reduce)
        self._buckets += [(bucket, all_reduce, number) for number, bucket in enumerate(buckets)]
        positions = {index: position for position, index in enumerate(section.slots)}
        self._flags.append((all_reduce.buckets[-1][-len(positions) :], positions))

    def open(self) -> None:
        """Start reducing: the next backward is the last before the update, so its gradients are final."""
        self._open = True
        self._started = 0
        self._unused = []
        for used, _ in self._flags:
            used.fill_(1)
        for bucket, _, _ in self._buckets:
            bucket.missing = set(bucket.indices)

    def _arrived(self, index: int, leaf: Tensor) -> None:
        number = self._location[index][0]
        gradient = leaf.grad
        if self._open and number < self._started:
            raise UserError(
                f"{self._weights.slots[index].name} got a second gradient in one backward, after its all-reduce had "
                "begun; if the model checkpoints activations, give torch.utils.checkpoint use_reentrant=False"
            )
        if self._all_reduces and gradient is not None and not gradient.is_sparse:
            leaf.grad = self._fill(index, gradient)
        elif self._open:
            self._fill(index, gradient)
        if self._open:
            self._buckets[number][0].missing.discard(index)
            self._start_complete_buckets()

    def _fill(self, index: int, gradient: Tensor | None) -> Tensor:
        """Put a gradient into its bucket, unless it is there already, and return the view of it."""
        view = self._view(index)
        if gradient is None:  # a section's last bucket leaves after its others, so its flags are still here
            view.zero_()
            self._unused.append(index)
            used, positions = next(flags for flags in self._flags if index in flags[1])
            used[positions[index]] = 0
        elif gradient.is_sparse or not gradient.is_set_to(view):
            with torch.no_grad():
                view.copy_(gradient)
        return view

    def _view(self, index: int) -> Tensor:
        slot = self._weights.slots[index]
        (number, offset) = self._location[index]
        _, all_reduce, number = self._buckets[number]
        return all_reduce.buckets[number].as_strided(slot.shape, slot.stride, offset)

    def _start_complete_buckets(self) -> None:
        while self._started < len(self._buckets) and not self._buckets[self._started][0].missing:
            _, all_reduce, number = self._buckets[self._started]
            all_reduce.start(number)
            nbytes = all_reduce.buckets[number].nbytes
            self.bytes_sent += 2 * nbytes * (self._replicas - 1) // self._replicas
            self._started += 1

    def share(self, counts: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Average the loss normalisers (scalars) over the replicas, so that P batches of b weigh like one of P * b."""
        flat = torch.stack(counts)
        dist.all_reduce(flat, group=self._group())
        return tuple(flat.div_(self._replicas))

    def finish(self) -> None:
        """Wait for the all-reduces and leave the means in `weights.gradients`; None for parameters that no replica
        used.

        Raises:
            PeerLost: a replica did not take part in time.
        """
        self._open = False
        for bucket, _, _ in self._buckets:
            for index in bucket.indices:
                if index in bucket.missing:
                    self._fill(index, self._weights.gradients[index])
            bucket.missing.clear()
            self._start_complete_buckets()
        for all_reduce in self._all_reduces:
            all_reduce.finish()
        for index in self._location:
            self._weights.gradients[index] = self._view(index)
        if self._unused:  # else all were used, and the host need not wait for the device
            used = {
                index: flag for flags, slots in self._flags for index, flag in zip(slots, flags.tolist(), strict=True)
            }
            for index in self._unused:
                if not used[index]:
                    self._weights.gradients[index] = None

    def close(self) -> None:
        """Release the buckets; later backwards through the model leave their gradients where they are."""
        self.uses_shared_memory = False
        self._flags = []
        while self._all_reduces:
            self._all_reduces.pop().close()


def _make_buckets(
    slots: Sequence[Slot], indices: Sequence[int], late: frozenset[str], bucket_bytes: int
) -> list[_Bucket]:
    """Group the slots at `indices`, last first, into buckets of one dtype and about `bucket_bytes`.

    Late ones get a bucket each, at the end.
    """
    backwards = [i for i in reversed(indices) if slots[i].name not in late]
    pieces: list[list[int]] = []
    free_bytes = 0
    for index in backwards:
        if free_bytes <= 0 or slots[pieces[-1][-1]].dtype != slots[index].dtype:
            pieces.append([])
            free_bytes = bucket_bytes
        pieces[-1].append(index)
        free_bytes -= slots[index].size * slots[index].dtype.itemsize
    pieces += [[index] for index in indices if slots[index].name in late]
    return [_make_bucket(piece, slots, flags=len(indices) if piece is pieces[-1] else 0) for piece in pieces]


def _make_bucket(indices: list[int], slots: Sequence[Slot], *, flags: int) -> _Bucket:
    offsets = []
    size = 0
    for index in indices:
        offsets.append(size)
        size += slots[index].size
    return _Bucket(BucketSpec(size + flags, slots[indices[0]].dtype), indices, offsets)
