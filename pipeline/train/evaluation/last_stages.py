"""Exchange the results of an evaluation between the last stages of a job's pipelines.

Sums go through the job's collectives. Tensors go from host to host: over torch.distributed in a static job, and over
peer-to-peer TCP in an elastic one, where a pipeline may be lost at any time.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from pipeline.errors import GroupBroken
from pipeline.models import boundary
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.p2p import packing

STREAM = "evaluation"


class StaticLastStages:
    """The exchange between the last stages of a static job. All last stages make the same calls."""

    def __init__(self, collectives: StaticCollectives) -> None:
        self._collectives = collectives
        self._offered: Any = None

    def offer(self, value: Any) -> None:
        """Offer this pipeline's nested host tensors; call it before the agreement that precedes `collect`."""
        self._offered = value

    def collect(self, pipelines: Sequence[int], *, everywhere: bool) -> list[Any] | None:
        """Return these pipelines' offers, on all of them or on the first; [] elsewhere, None if a pipeline was lost."""
        world = self._collectives.world
        if len(pipelines) == 1:
            return [self._offered]
        receiver = None if everywhere else pipelines[0]
        last_ranks = [world.last_rank_of(pipeline) for pipeline in pipelines]
        values = []
        with world.waiting("predictions", last_ranks):
            for source in pipelines:
                values.append(transfer(self._offered, self._collectives.last_row(), source=source, receiver=receiver))
        if everywhere or world.pipeline == receiver:
            return values
        return []


class ElasticLastStages:
    """As `StaticLastStages`, but no pipeline waits for a lost pipeline."""

    def __init__(self, collectives: ElasticCollectives) -> None:
        self._group = collectives.elastic_group
        self._offered: Any = None

    def offer(self, value: Any) -> None:
        self._offered = value
        self._group.p2p.serve(STREAM, lambda peer, request: boundary.pack(self._offered, STREAM))

    def collect(self, pipelines: Sequence[int], *, everywhere: bool) -> list[Any] | None:
        this_pipeline = self._group.pipeline
        if not everywhere and this_pipeline != pipelines[0]:
            return []
        peers = [pipeline for pipeline in pipelines if pipeline != this_pipeline]
        try:
            replies = self._group.p2p.ask([(pipeline, ()) for pipeline in peers], STREAM)
        except GroupBroken:
            return None
        values = {pipeline: boundary.unpack(tuple(reply or ())) for pipeline, reply in zip(peers, replies, strict=True)}
        return [values.get(pipeline, self._offered) for pipeline in pipelines]


def last_stages(collectives: Collectives) -> StaticLastStages | ElasticLastStages:
    """Return the exchange that suits a job."""
    if isinstance(collectives, ElasticCollectives):
        return ElasticLastStages(collectives)
    assert isinstance(collectives, StaticCollectives)
    return StaticLastStages(collectives)


def transfer(value: Any, group: dist.ProcessGroup | None, *, source: int, receiver: int | None = None) -> Any:
    """Send the nested host tensors of group rank `source` to `receiver`, or to all; other ranks keep their `value`."""
    if group is None or source == receiver:
        return value
    if receiver is not None and group.rank() not in (source, receiver):
        return value
    root = dist.get_global_rank(group, source)
    sends = group.rank() == source

    def move(tensor: torch.Tensor) -> torch.Tensor:
        if receiver is None:
            dist.broadcast(tensor, root, group=group)
        elif sends:
            dist.send(tensor, dist.get_global_rank(group, receiver), group=group)
        else:
            dist.recv(tensor, root, group=group)
        return tensor

    if sends:
        data = as_bytes(value)
        move(torch.tensor([len(data)], device="cpu"))
        move(data)
        return value
    size = int(move(torch.tensor([0], device="cpu")))
    return from_bytes(move(torch.empty(size, dtype=torch.uint8, device="cpu")))


def as_bytes(value: Any) -> torch.Tensor:
    """Return nested host tensors as one tensor of bytes.

    Raises:
        UserError: `value` contains an object that cannot be sent.
    """
    payload = bytearray().join(packing.pack(boundary.pack(value, STREAM)))
    return torch.frombuffer(payload, dtype=torch.uint8)


def from_bytes(data: torch.Tensor) -> Any:
    """The inverse of `as_bytes`."""
    return boundary.unpack(tuple(packing.unpack(data)))
