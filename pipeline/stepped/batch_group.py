"""The ranks of a stepped job that use one rank's batches."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import World
from pipeline.core.io.safe_parse import parse_json
from pipeline.models.replay.structure import Described, Known, rebuild
from pipeline.train.evaluation.last_stages import as_bytes, from_bytes, transfer
from pipeline.transport.gloo_wait import GlooWait


@dataclass(frozen=True)
class BatchGroup:
    """The ranks that use one rank's batches. All of them call each method in the same order.

    Attributes:
        group: their process group; None if this rank is the only member.
        ranks: their ranks in the job, in the order of the group.
        source: the rank in the job whose batches they use.
    """

    world: World
    group: dist.ProcessGroup | None
    ranks: tuple[int, ...]
    source: int

    def gather(self, value: Any) -> dict[int, Any]:
        """Return each rank's JSON value."""
        with self.world.waiting("comparing batches", self.ranks), GlooWait(self.group, self.world.timeout_s):
            return dict(zip(self.ranks, gather_values(value, self.group), strict=True))

    def share(self, batch: Any) -> Any:
        """Return the source's batch. The classes of its objects are looked up in this rank's own `batch`."""
        is_source = self.world.rank == self.source
        message = self._as_message(batch) if is_source else None
        with self.world.waiting("a batch", self.ranks), GlooWait(self.group, self.world.timeout_s):
            message = transfer(message, self.group, source=self.ranks.index(self.source))
        return batch if is_source else self._from_message(message, like=batch)

    def scatter(self, batch_of: Callable[[int], Any]) -> Any:
        """Return the batch that the source has for this rank's pipeline. Other ranks make only their own batch."""
        world = self.world
        own_batch = batch_of(world.pipeline)
        if self.group is None:
            return own_batch
        is_source = world.rank == self.source
        by_rank: dict[int, Any] = {}
        if is_source:
            for pipeline in range(world.num_pipelines):
                batch = own_batch if pipeline == world.pipeline else batch_of(pipeline)
                by_rank |= dict.fromkeys(world.placement.ranks_of(pipeline), as_bytes(self._as_message(batch)))
        lengths = torch.tensor([len(by_rank.get(rank, ())) for rank in self.ranks], device="cpu")
        with world.waiting("a batch", self.ranks), GlooWait(self.group, world.timeout_s):
            dist.broadcast(lengths, self.source, group=self.group)
            received = torch.empty(int(lengths.max()), dtype=torch.uint8, device="cpu")
            if is_source:
                padded = [F.pad(by_rank[rank], (0, len(received) - len(by_rank[rank]))) for rank in self.ranks]
                dist.scatter(received, padded, self.source, group=self.group)
                return own_batch
            dist.scatter(received, None, self.source, group=self.group)
        length = int(lengths[self.ranks.index(world.rank)])
        return self._from_message(from_bytes(received[:length]), like=own_batch)

    def _as_message(self, batch: Any) -> list[Any]:
        described = Described(batch, Known())
        on_host = [tensor.device.type != self.world.device.type for tensor in described.tensors]
        host_tensors = [tensor.detach().cpu().contiguous() for tensor in described.tensors]
        return [json.dumps(described.tree), on_host, host_tensors]

    def _from_message(self, message: list[Any], *, like: Any) -> Any:
        tree, on_host, host_tensors = message
        known = Known()
        Described(like, known)

        def tensor_at(index: int) -> Tensor:
            tensor: Tensor = host_tensors[index]
            return tensor.to("cpu" if on_host[index] else self.world.device, copy=True)

        return rebuild(parse_json(tree), tensor_at, known)
