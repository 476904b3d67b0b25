"""How the ranks of a Trainer's job exchange values and batches."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.api.lockstep import checksum
from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import World
from pipeline.core.io.safe_parse import parse_json
from pipeline.models.replay.structure import Described, Known, rebuild
from pipeline.train.evaluation.last_stages import transfer

MAX_METRIC_CHARACTERS = 1 << 16  # of one metric as JSON; the coordinator's messages are limited


def sendable(metrics: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the metrics that JSON keeps as they are, with scalars of NumPy and torch as Python's numbers."""
    kept = {}
    for name, value in metrics.items():
        if isinstance(value, Tensor | np.ndarray | np.generic) and value.ndim == 0:
            value = value.item()
        try:
            text = json.dumps(value)
        except (TypeError, ValueError):
            continue
        is_kept = isinstance(value, float) or json.loads(text) == value
        if isinstance(name, str) and is_kept and len(text) <= MAX_METRIC_CHARACTERS:
            kept[name] = value
    return kept


def digest(value: Any) -> int:
    """Return a checksum of a batch or a sample: of its structure, its Python values and its tensors."""
    if isinstance(value, Mapping):  # the order of its keys may be that of a set
        value = {key: value[key] for key in sorted(value, key=str)}
    described = Described(value, Known())
    dense = [tensor for tensor in described.tensors if tensor.layout is torch.strided and not tensor.is_nested]
    return zlib.crc32(json.dumps(described.tree).encode(), checksum(dense))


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
