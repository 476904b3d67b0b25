"""The data plane of static replicas: the interface that averages buckets in place, and its torch.distributed version.

A static job ends when it loses a member. Unlike a `Carrier` of elastic rounds, an `AllReduce` may therefore overwrite
its input, and owns the memory of the buckets.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.errors import PeerLost, PeerOverdue


class BucketSpec(NamedTuple):
    """The length and type of a flat bucket."""

    numel: int
    dtype: torch.dtype


class Timeout(NamedTuple):
    """How long to wait for the slowest replica, and what to call the replicas in an error message."""

    timeout_s: float
    description: str

    def overdue(self, detail: object) -> PeerOverdue:
        return PeerOverdue(f"waited {self.timeout_s:g} s for the gradients of {self.description}: {detail}")

    def lost(self, detail: object) -> PeerLost:
        return PeerLost(f"the gradients of {self.description} will not come: {detail}")


class AllReduce(Protocol):
    """Averages flat buckets over the replicas of a stage. In every update, all start all buckets in order and finish.

    Attributes:
        buckets: the buffers. One must not be read or written between its `start` and `finish`.
    """

    buckets: list[Tensor]

    def start(self, index: int) -> None:
        """Begin to average a bucket, without waiting for the other replicas."""

    def finish(self) -> None:
        """Wait until all buckets hold the mean, with the same bits on all replicas.

        Raises:
            PeerLost: a replica has gone, or did not take part in time.
        """

    def close(self) -> None:
        """Release the buckets, and whatever connects the replicas."""


class GroupSum:
    """Asynchronous in-place sums over a process group, whose failures are raised as `PeerLost`."""

    def __init__(self, group: dist.ProcessGroup, timeout: Timeout, *, nccl: bool = False) -> None:
        # A weak reference: the group's threads must end with torch.distributed, before Python exits.
        self._group = weakref.ref(group)
        self._timeout = timeout
        # Given a timeout, NCCL would block the host; its watchdog has one.
        self._wait_arguments = () if nccl else (timedelta(seconds=timeout.timeout_s),)

    def start(self, tensor: Tensor) -> Any:
        """Return the work to pass to `wait`."""
        return dist.all_reduce(tensor, group=self._group(), async_op=True)

    def wait(self, work: Any) -> None:
        try:
            work.wait(*self._wait_arguments)
        except RuntimeError as error:
            timed_out = "timed out" in str(error).lower()
            raise (self._timeout.overdue if timed_out else self._timeout.lost)(error) from error


class TorchAllReduce:
    """An `AllReduce` over Gloo or NCCL."""

    def __init__(
        self, specs: Sequence[BucketSpec], group: dist.ProcessGroup, device: torch.device, timeout: Timeout
    ) -> None:
        self.buckets = [torch.zeros(spec.numel, dtype=spec.dtype, device=device) for spec in specs]
        self._sum = GroupSum(group, timeout, nccl=f"{device.type}:nccl" in dist.get_backend_config(group))
        self._replicas = dist.get_world_size(group)
        self._works: list[Any] = []

    def start(self, index: int) -> None:
        self._works.append(self._sum.start(self.buckets[index]))

    def finish(self) -> None:
        works = self._works
        self._works = []
        for bucket, work in zip(self.buckets, works, strict=True):
            self._sum.wait(work)
            bucket.div_(self._replicas)

    def close(self) -> None:
        self.buckets = []
