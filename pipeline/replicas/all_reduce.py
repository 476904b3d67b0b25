"""The data plane of static replicas: the interface that averages buckets in place, and its torch.distributed version.

A static job ends when it loses a member. Unlike a `Carrier` of elastic rounds, an `AllReduce` may therefore overwrite
its input, and owns the memory of the buckets.
"""

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core.all_reduce_codecs import BF16
from pipeline.errors import PeerLost, PeerOverdue
from pipeline.transport.gloo_wait import GlooWait

# Returns once the mean is in place; on a GPU, once the current stream waits for the mean.
Wait = Callable[[], None]


class BucketSpec(NamedTuple):
    """The length and type of a flat bucket, and the codec in which it is sent; None means uncompressed."""

    numel: int
    dtype: torch.dtype
    codec: str | None = None


class Timeout(NamedTuple):
    """How long to wait for the slowest replica, and what to call the replicas in an error message."""

    timeout_s: float
    description: str

    def overdue(self, detail: object) -> PeerOverdue:
        return PeerOverdue(f"waited {self.timeout_s:g} s for the gradients of {self.description}: {detail}")

    def lost(self, detail: object) -> PeerLost:
        return PeerLost(f"the gradients of {self.description} will not arrive: {detail}")

    @contextmanager
    def naming_failures(self) -> Iterator[None]:
        """Raise the failure of a collective as `PeerLost`."""
        try:
            yield
        except RuntimeError as error:
            timed_out = "timed out" in str(error).lower()
            raise (self.overdue if timed_out else self.lost)(error) from error


class AllReduce(Protocol):
    """Averages flat buckets over a stage's replicas. In each update, every replica starts them in order, then finishes.

    Attributes:
        buckets: the buffers. A bucket must not be read or written between its `start` and `finish`.
    """

    buckets: list[Tensor]

    def start(self, index: int) -> None:
        """Begin to average a bucket, without waiting for the other replicas."""

    def finish(self) -> None:
        """Wait until all buckets hold the mean, with the same bits on all replicas.

        Raises:
            PeerLost: a replica is lost, or did not take part in time.
        """

    def close(self) -> None:
        """Release the buckets, and whatever connects the replicas."""


class Mean(Protocol):
    """The collectives of an `AllReduce`, which average its buckets, or one replica's chunks of them, in place."""

    def start(self, bucket: Tensor, codec: str | None) -> Wait:
        """Begin to replace a tensor by its sum over the group, divided by the number of all replicas."""

    def close(self) -> None:
        """Stop any background work."""


def has_nccl(group: dist.ProcessGroup, device: torch.device) -> bool:
    """Return whether NCCL carries a group's tensors on this device."""
    return device.type == "cuda" and "cuda:nccl" in dist.get_backend_config(group)


class FlatMean:
    """A `Mean` by one asynchronous all-reduce: exact, or in bfloat16 as under DDP's `bf16_compress_hook`."""

    def __init__(self, group: dist.ProcessGroup, replicas: int, timeout: Timeout, *, nccl: bool = False) -> None:
        # A weak reference: the group's threads must end with torch.distributed, before Python exits.
        self._group = weakref.ref(group)
        self._replicas = replicas
        self._timeout = timeout
        self._nccl = nccl
        self._casts: dict[int, Tensor] = {}  # bfloat16 buffers, keyed by the bucket's address

    def start(self, bucket: Tensor, codec: str | None) -> Wait:
        message = bucket
        if codec == BF16:
            if bucket.data_ptr() not in self._casts:
                self._casts[bucket.data_ptr()] = torch.empty_like(bucket, dtype=torch.bfloat16)
            message = torch.div(bucket, self._replicas, out=self._casts[bucket.data_ptr()])
        with self._gloo_wait():
            work: Any = dist.all_reduce(message, group=self._group(), async_op=True)

        def wait() -> None:
            with self._timeout.naming_failures(), self._gloo_wait(of_collectives=False) as timeout:
                if self._nccl:  # with a timeout, `wait` would block the host; NCCL's watchdog has its own timeout
                    work.wait()
                else:
                    work.wait(timeout)
            if codec == BF16:
                bucket.copy_(message)
            else:
                bucket.div_(self._replicas)

        return wait

    def _gloo_wait(self, *, of_collectives: bool = True) -> GlooWait:
        group = None if self._nccl else self._group()
        return GlooWait(group, self._timeout.timeout_s, of_collectives=of_collectives)

    def close(self) -> None:
        self._casts = {}


class TorchAllReduce:
    """An `AllReduce` over Gloo or NCCL."""

    def __init__(self, specs: Sequence[BucketSpec], mean: Mean, device: torch.device) -> None:
        self.buckets = [torch.zeros(spec.numel, dtype=spec.dtype, device=device) for spec in specs]
        self._specs = specs
        self._mean = mean
        self._waits: list[Wait] = []

    def start(self, index: int) -> None:
        self._waits.append(self._mean.start(self.buckets[index], self._specs[index].codec))

    def finish(self) -> None:
        waits = self._waits
        self._waits = []
        for wait in waits:
            wait()

    def close(self) -> None:
        self._mean.close()
        self.buckets = []
