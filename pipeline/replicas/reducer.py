"""Gradient reduction over the static replicas of a stage, by bucketed all-reduce during the backward.

Buckets are filled from the last parameter to the first, the order in which a backward finishes them. Every replica
starts them in the same order, whichever of its gradients is ready first. Each section (`core/sections.py`) has buckets
of its own. A worker starts the buckets of its last section first, and the buckets of tied parameters, whose gradients
are complete only after the backward, last. It waits only when all buckets have started.

As in DDP, a parameter that some replicas used gets the mean over all replicas. A parameter that no replica used keeps a
gradient of None, so that the optimiser skips it. A section's last bucket ends with a usage flag per parameter.

A gradient moves into its bucket as soon as it exists, and later backwards accumulate there, as with DDP's
`gradient_as_bucket_view`. So the buckets take the place of the gradients, and cost no further copy of the weights.
A gradient that a user's hook may keep stays where it is instead, and the mean is copied into it, as by DDP's default.
"""

import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core.all_reduce_codecs import BUCKET_BYTES, CODEC_BUCKET_BYTES, INT8, codec_in_effect
from pipeline.core.replica_link import ReplicaLink
from pipeline.errors import UserError
from pipeline.replicas.all_reduce import AllReduce, FlatMean, Mean, Timeout, TorchAllReduce, has_nccl
from pipeline.replicas.buckets import Bucket, Traffic, flat_traffic, make_buckets, two_level_traffic
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.int8_mean import GlooInt8Mean, HostGroups, NcclInt8Mean, exchange_stream, largest_quantised
from pipeline.replicas.paced_mean import PacedMean
from pipeline.replicas.rounding_watch import Matrix, RoundingWatch
from pipeline.stage.profiler_ranges import profiler_range
from pipeline.stage.weights import Weights
from pipeline.transport.gloo_wait import GlooWait

DEFAULT_BUCKET_BYTES = BUCKET_BYTES


@dataclass
class _Entry:
    """A bucket, its number within its all-reduce, and the slots whose gradients it still lacks in this update."""

    bucket: Bucket
    all_reduce: AllReduce
    number: int
    group_name: str
    traffic: Traffic
    padding: Tensor | None
    watch: RoundingWatch | None
    missing: set[int] = field(default_factory=set)

    @property
    def buffer(self) -> Tensor:
        return self.all_reduce.buckets[self.number]

    def start(self) -> None:
        if self.padding is not None:  # an overflow leaves NaN in its whole block
            self.buffer.index_fill_(0, self.padding, 0)
        with profiler_range("all_reduce_bucket"):
            self.all_reduce.start(self.number)


class ReducedSection(NamedTuple):
    """Parameters that are averaged over one group.

    Attributes:
        slots: the parameters' numbers in `weights.slots`.
        group: the replicas; None on a rank that only takes part in the `rendezvous` of other workers' section.
        description, rendezvous: as in `GradientReducer`.
        hosts: the host of each replica, as the rendezvous names it; empty if all replicas share one host.
    """

    slots: Sequence[int]
    group: dist.ProcessGroup | None
    description: str
    rendezvous: HostRendezvous | None = None
    hosts: Sequence[str] = ()


class GradientReducer:
    """Averages `weights.gradients` over `group` by all-reduce, overlapped with the backward.

    Args:
        group: the replicas of this stage, all with the same parameters. A stage with several sections passes those in
            order, each with its own replicas, description and rendezvous.
        late: names of the (tied) parameters that receive more gradient after the backward, in any pipeline.
        codec: the job's compressor; `codec_in_effect` decides for each section whether it applies.
        exact_limit: under int8, matrices of up to this many elements travel exactly.
        timeout_s: how long to wait for the slowest replica.
        description: names the replicas in error messages.
        rendezvous: given on all ranks of the job or on none; lets the replicas of a host use shared memory.
        link: the emulated link of --hetero; likewise given on all ranks or on none.

    Attributes:
        updates_without_overlap: for this many further updates, no bucket starts before the backward's last gradient.
        before_collective: under NCCL, is called with the name of a group before a collective of a step is queued there.
    """

    def __init__(
        self,
        weights: Weights,
        group: dist.ProcessGroup | Sequence[ReducedSection],
        *,
        late: frozenset[str] = frozenset(),
        codec: str | None = None,
        exact_limit: int = 0,
        bucket_bytes: int = DEFAULT_BUCKET_BYTES,
        timeout_s: float = 300.0,
        description: str = "the replicas of this stage",
        rendezvous: HostRendezvous | None = None,
        link: ReplicaLink | None = None,
    ) -> None:
        everything = range(len(weights.slots))
        sections = (
            group if isinstance(group, Sequence) else [ReducedSection(everything, group, description, rendezvous)]
        )
        last = next(section.group for section in reversed(sections) if section.group is not None)
        self._weights = weights
        self._timeout_s = timeout_s
        # A weak reference, since the group's threads must end with torch.distributed, before Python exits.
        self._group = weakref.ref(last)
        self._replicas = dist.get_world_size(last)
        self._late = late
        self._link = link
        self._bucket_bytes = bucket_bytes
        self._codec = codec
        self._exact_limit = exact_limit
        self._nccl = has_nccl(last, weights.device)
        self._group_name = self._name_of(last)
        self.before_collective: Callable[[str], object] = lambda group_name: None
        self._side_stream: torch.cuda.Stream | None = None
        if self._nccl and codec == INT8:
            self._side_stream = exchange_stream(weights.device)
        self._all_reduces: list[AllReduce] = []
        # for each section: its usage flags, and slot -> position of that slot's flag
        self._flags: list[tuple[Tensor, dict[int, int]]] = []
        self._entries: list[_Entry] = []  # buckets in the order in which they start
        self.uses_shared_memory = False
        for section in reversed(sections):
            self._connect(section, Timeout(timeout_s, section.description))
        self._entries.sort(key=lambda entry: entry.bucket.is_late)
        self._location = {index: at for at, entry in enumerate(self._entries) for index in entry.bucket.offsets}
        if len(self._location) == len(weights.slots):
            weights.gradient_buffers = [self._view(index) for index in range(len(weights.slots))]
        self._unused: list[int] = []  # slots without a gradient on this replica, in the update under way
        self._hooked: set[int] = set()  # slots whose gradients stay outside the buckets, in that update
        self._open = False
        self._started = 0
        self.updates_without_overlap = 0
        self.bytes_sent = 0
        self.bytes_between_hosts = 0
        for index, slot in enumerate(weights.slots):
            if slot.name not in late:
                weights.on_gradient(index, partial(self._arrived, index))

    def _name_of(self, group: dist.ProcessGroup) -> str:
        """Return a name for a group that is equal on all its members; "" unless NCCL carries its collectives."""
        if not self._nccl:
            return ""
        return f"ranks {','.join(map(str, dist.get_process_group_ranks(group)))}"

    def _connect(self, section: ReducedSection, timeout: Timeout) -> None:
        device = self._weights.device
        hosts = section.hosts or [""] * self._replicas
        codec = codec_in_effect(self._codec, hosts=len(set(hosts)), nccl=self._nccl)
        bucket_bytes = CODEC_BUCKET_BYTES if codec and self._nccl else self._bucket_bytes
        slots = self._weights.slots
        buckets = make_buckets(
            slots, section.slots, self._late, bucket_bytes, codec=codec, hosts=hosts, exact_limit=self._exact_limit
        )
        specs = [bucket.spec for bucket in buckets]
        largest = largest_quantised(specs)

        shared = None
        host_groups = None
        if section.rendezvous is not None:
            shared = section.rendezvous.connect(specs, timeout, on_cpu=device.type == "cpu")
            if self._link is not None:
                host_groups = section.rendezvous.host_groups(is_wanted=bool(specs), nccl=False)
            elif self._codec == INT8:
                host_groups = section.rendezvous.host_groups(is_wanted=largest > 0 and not shared, nccl=self._nccl)
        if section.group is None or not specs:
            return

        all_reduce = shared or TorchAllReduce(specs, self._mean(section.group, host_groups, largest, timeout), device)
        self.uses_shared_memory |= shared is not None
        self._all_reduces.append(all_reduce)
        group_name = self._name_of(section.group)
        for number, bucket in enumerate(buckets):
            if shared or host_groups:
                traffic = two_level_traffic(bucket.spec, hosts, passes_messages_on=not shared)
            else:
                traffic = flat_traffic(bucket.spec, hosts, nccl=self._nccl)
            padding = torch.tensor(bucket.padding, device="cpu").to(device) if bucket.padding else None
            watch = None
            if bucket.spec.codec == INT8 and section.group.rank() == 0:
                matrices = [Matrix(slots[index].name, at, slots[index].size) for index, at in bucket.offsets.items()]
                watch = RoundingWatch(matrices, bucket.spec.dtype, device)
            self._entries.append(_Entry(bucket, all_reduce, number, group_name, traffic, padding, watch))
        positions = {index: position for position, index in enumerate(section.slots)}
        self._flags.append((all_reduce.buckets[-1][-len(positions) :], positions))

    def _mean(self, group: dist.ProcessGroup, host_groups: HostGroups | None, largest: int, timeout: Timeout) -> Mean:
        if host_groups is None:
            return FlatMean(group, self._replicas, timeout, nccl=self._nccl)
        if self._side_stream is not None:
            return NcclInt8Mean(host_groups, largest, self._side_stream)
        if self._link is None:
            return GlooInt8Mean(host_groups, largest, timeout)
        assert host_groups.between is not None, "every replica counts as a host"
        inner: Mean = FlatMean(host_groups.between, self._replicas, timeout)
        if largest:
            inner = GlooInt8Mean(host_groups, largest, timeout)
        return PacedMean(inner, self._link.outgoing, self._replicas, timeout)

    def warm_up(self) -> None:
        """Reduce the empty buckets, so that NCCL connects and kernels load now, and not amid a step's transfers."""
        for entry in self._entries:
            entry.start()
        for all_reduce in self._all_reduces:
            all_reduce.finish()

    def open(self) -> None:
        """Start reducing: the next backward is the last before the update, so its gradients are final."""
        self._open = True
        self._started = 0
        self._unused = []
        for used, _ in self._flags:
            used.fill_(1)
        for entry in self._entries:
            entry.missing = set(entry.bucket.offsets)

    def _arrived(self, index: int, leaf: Tensor) -> None:
        number = self._location[index]
        gradient = leaf.grad
        if self._open and number < self._started:
            raise UserError(
                f"{self._weights.slots[index].name} received a second gradient in one backward pass, after its "
                "all-reduce began; with activation checkpointing, pass use_reentrant=False to torch.utils.checkpoint"
            )
        if self._weights.has_users_post_hook(index):
            self._hooked.add(index)
        if self._all_reduces and gradient is not None and not gradient.is_sparse and index not in self._hooked:
            leaf.grad = self._fill(index, gradient)
        elif self._open:
            self._fill(index, gradient)
        if self._open:
            self._entries[number].missing.discard(index)
            if not self.updates_without_overlap or self._has_all_early_gradients():
                self._start_complete_buckets()

    def _has_all_early_gradients(self) -> bool:
        return not any(entry.missing for entry in self._entries if not entry.bucket.is_late)

    def _fill(self, index: int, gradient: Tensor | None) -> Tensor:
        """Put a gradient into its bucket, unless it is there already, and return the view of it."""
        view = self._view(index)
        if gradient is None:  # a section's last bucket starts after its others, so its flags can still be set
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
        entry = self._entries[self._location[index]]
        return entry.buffer.as_strided(slot.shape, slot.stride, entry.bucket.offsets[index])

    def _start_complete_buckets(self) -> None:
        while self._started < len(self._entries) and not self._entries[self._started].missing:
            entry = self._entries[self._started]
            if entry.watch is not None:
                entry.watch.before(entry.buffer)
            if self._nccl:
                self.before_collective(entry.group_name)
            entry.start()
            self.bytes_sent += entry.traffic.total
            self.bytes_between_hosts += entry.traffic.between_hosts
            self._started += 1

    def share(self, counts: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Average the loss normalisers (scalars) over the replicas, so that P batches of b weigh like one of P * b."""
        flat = torch.stack(counts)
        if self._nccl:
            self.before_collective(self._group_name)
        with GlooWait(None if self._nccl else self._group(), self._timeout_s):
            dist.all_reduce(flat, group=self._group())
        return tuple(flat.div_(self._replicas))

    def finish(self) -> None:
        """Wait for the all-reduces, and leave the means in `weights.gradients`, or None where no replica had one.

        Raises:
            PeerLost: a replica did not take part in time.
        """
        self._open = False
        self.updates_without_overlap = max(0, self.updates_without_overlap - 1)
        for entry in self._entries:
            for index in entry.bucket.offsets:
                if index in entry.missing:
                    self._fill(index, self._weights.gradients[index])
            entry.missing.clear()
            self._start_complete_buckets()
        for all_reduce in self._all_reduces:
            all_reduce.finish()
        for entry in self._entries:
            if entry.watch is not None:
                entry.watch.after(entry.buffer)
        for index in self._location:
            own = self._weights.gradients[index] if index in self._hooked else None
            self._weights.gradients[index] = self._view(index) if own is None else own.copy_(self._view(index))
        self._hooked.clear()
        if self._unused:  # if this replica used all parameters, the host need not wait for the device to read the flags
            used = {
                index: flag for flags, slots in self._flags for index, flag in zip(slots, flags.tolist(), strict=True)
            }
            for index in self._unused:
                if not used[index]:
                    self._weights.gradients[index] = None

    def close(self) -> None:
        """Release the buckets; later backwards through the model leave their gradients where they are."""
        self.uses_shared_memory = False
        self._weights.gradient_buffers = None
        self._flags = []
        self._entries = []
        while self._all_reduces:
            self._all_reduces.pop().close()
