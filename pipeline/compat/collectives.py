"""Collectives over torch.distributed for the local SGD optimiser: flat all-reduce, broadcast and gather."""

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.cluster.json_collectives import gather_values
from pipeline.errors import PeerLost, UntrustedMessage, UserError
from pipeline.models.tensor_access import flat_bytes


class AveragingGroup:
    """The processes that average their models. A group of one has no `handle` and does not communicate.

    `ranks` are global ranks in ascending order, and the first is the leader. The process group is held by weak
    reference: an optimiser lives as long as the script, and Python can abort if it exits before the group's threads
    end.
    """

    def __init__(self, rank: int, ranks: tuple[int, ...], group: dist.ProcessGroup | None) -> None:
        self.rank = rank
        self.ranks = ranks
        self._group = None if group is None else weakref.ref(group)

    @property
    def handle(self) -> dist.ProcessGroup | None:
        if self._group is None:
            return None
        group = self._group()
        if group is None:
            raise UserError(
                f"the process group of ranks {list(self.ranks)} was destroyed; finish training before you destroy it"
            )
        return group

    def average(self, tensors: Sequence[Tensor], what: str) -> None:
        """Average the floating-point tensors in place, with one all-reduce per device and dtype.

        Half precision is summed in float32. `what` names the tensors in an error message.
        """
        if self.handle is None:
            return
        buckets: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
        for tensor in tensors:
            if tensor.is_floating_point() or tensor.is_complex():
                buckets.setdefault((tensor.device, torch.promote_types(tensor.dtype, torch.float32)), []).append(tensor)
        for (_, dtype), bucket in buckets.items():
            flat = torch.cat([tensor.detach().reshape(-1).to(dtype) for tensor in bucket])
            with self._reporting_lost_peers(what):
                dist.all_reduce(flat, group=self.handle)
            flat.div_(len(self.ranks))
            for tensor, piece in zip(bucket, torch.split(flat, [t.numel() for t in bucket]), strict=True):
                tensor.detach().copy_(piece.view(tensor.shape))

    def copy_from_leader(self, tensors: Sequence[Tensor], what: str) -> None:
        """Overwrite the tensors with the leader's, bit for bit, with one broadcast per device."""
        if self.handle is None:
            return
        buckets: dict[torch.device, list[Tensor]] = {}
        for tensor in tensors:
            buckets.setdefault(tensor.device, []).append(tensor.detach())
        for bucket in buckets.values():
            flat = torch.cat([flat_bytes(tensor) for tensor in bucket])
            with self._reporting_lost_peers(what):
                dist.broadcast(flat, src=self.ranks[0], group=self.handle)
            if self.rank != self.ranks[0]:
                for tensor, piece in zip(bucket, torch.split(flat, [t.nbytes for t in bucket]), strict=True):
                    tensor.copy_(piece.clone().view(tensor.dtype).view(tensor.shape))

    def gather(self, value: Any, device: torch.device) -> list[Any]:
        """All-gather a JSON-serialisable value in the order of `ranks`; it travels through `device` under NCCL."""
        by_gpu = self.handle is not None and "cpu:" not in dist.get_backend_config(self.handle)
        with self._reporting_lost_peers("the settings"):
            return gather_values(value, self.handle, device=device if by_gpu else torch.device("cpu"))

    def check_devices(self, tensors: Sequence[Tensor]) -> None:
        """Raise `UserError` if the process group has no backend for a tensor's device."""
        if self.handle is None:
            return
        for kind in {tensor.device.type for tensor in tensors}:
            backends = dist.get_backend_config(self.handle)
            if f"{kind}:" not in backends:
                raise UserError(
                    f"the parameters are on {kind}, but the process group only has {backends}; "
                    "move the model, or pass another backend to init_process_group (gloo for cpu, nccl for cuda)"
                )

    @contextmanager
    def _reporting_lost_peers(self, what: str) -> Iterator[None]:
        try:
            yield
        except UntrustedMessage:
            raise
        except RuntimeError as error:
            raise PeerLost(
                f"rank {self.rank} could not exchange {what} among ranks {list(self.ranks)}: {error}"
            ) from error


def make_averaging_group(rank: int, world_size: int, group: Sequence[int] | dist.ProcessGroup | None) -> AveragingGroup:
    """Build the group described by the arguments of `get_distributed_optimizer`.

    Raises:
        UserError: the arguments contradict the state of torch.distributed.
    """
    if not dist.is_initialized():
        if world_size != 1:
            raise UserError(f"world_size is {world_size} but there is no process group; call init_process_group first")
        return AveragingGroup(rank, (rank,), None)
    global_rank = dist.get_rank()
    ranks = _ranks(group)
    if global_rank not in ranks:
        raise UserError(
            f"group {list(ranks)} does not contain this process, rank {global_rank}; only its members may call this"
        )
    if world_size != len(ranks):
        raise UserError(f"world_size is {world_size}, but the group has {len(ranks)} processes: {list(ranks)}")
    if rank not in (global_rank, ranks.index(global_rank)):
        raise UserError(f"rank is {rank}, but this process's rank in torch.distributed is {global_rank}")
    return AveragingGroup(global_rank, ranks, group if isinstance(group, dist.ProcessGroup) else connect(ranks))


def _ranks(group: Sequence[int] | dist.ProcessGroup | None) -> tuple[int, ...]:
    size = dist.get_world_size()
    if group is None:
        return tuple(range(size))
    if isinstance(group, dist.ProcessGroup):
        return tuple(dist.get_process_group_ranks(group))
    if not isinstance(group, Sequence):
        raise UserError("this process does not belong to `group`; pass a list of ranks, a ProcessGroup, or None")
    if len(set(group)) != len(group) or not set(group) <= set(range(size)):
        raise UserError(f"invalid group {list(group)}; pass distinct ranks from 0 to {size - 1}")
    return tuple(sorted(group))


def connect(ranks: tuple[int, ...]) -> dist.ProcessGroup | None:
    """Create a process group of these ranks, which include this process. Only its members take part in the call."""
    if len(ranks) == 1:
        return None
    if len(ranks) == dist.get_world_size():
        return dist.group.WORLD
    made = dist.new_group(list(ranks), use_local_synchronization=True)
    assert isinstance(made, dist.ProcessGroup), "this process is among the ranks"
    return made
