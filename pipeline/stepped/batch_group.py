"""The ranks of a stepped job that use one rank's batches."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch import Tensor

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import World
from pipeline.core.io.safe_parse import parse_json
from pipeline.models.replay.structure import Described, Known, rebuild
from pipeline.train.evaluation.last_stages import transfer


@dataclass(frozen=True)
class BatchGroup:
    """The ranks that use one rank's batches. All of them call each method in the same order.

    Attributes:
        group: None for this rank alone.
        ranks: in the job, in the order of the group.
        source: the rank in the job whose batches they use.
    """

    world: World
    group: dist.ProcessGroup | None
    ranks: tuple[int, ...]
    source: int

    def gather(self, value: Any) -> dict[int, Any]:
        """Return each rank's JSON value."""
        with self.world.waiting("comparing batches", self.ranks):
            return dict(zip(self.ranks, gather_values(value, self.group), strict=True))

    def share(self, batch: Any) -> Any:
        """Return the source's batch. The classes of its objects are looked up in this rank's own."""
        known = Known()
        described = Described(batch, known)
        is_source = self.world.rank == self.source
        message = None
        if is_source:
            on_host = [tensor.device.type != self.world.device.type for tensor in described.tensors]
            host_tensors = [tensor.detach().cpu().contiguous() for tensor in described.tensors]
            message = [json.dumps(described.tree), on_host, host_tensors]
        with self.world.waiting("a batch", self.ranks):
            tree, on_host, host_tensors = transfer(message, self.group, source=self.ranks.index(self.source))
        if is_source:
            return batch

        def tensor_at(index: int) -> Tensor:
            tensor: Tensor = host_tensors[index]
            return tensor.to("cpu" if on_host[index] else self.world.device, copy=True)

        return rebuild(parse_json(tree), tensor_at, known)
