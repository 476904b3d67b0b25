"""Copy buffers and extra state from one replica, the leader, to the others, as DDP broadcasts rank 0's buffers.

Only the statistics of norm layers have a meaningful mean: the entries of a codebook have a different order on each
replica. Replicas first compare descriptions of their values, and then send only the values that differ.
"""

import json
import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.cluster.json_collectives import gather_values
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.peers import Group
from pipeline.models.checksums import checksum, fast_checksum
from pipeline.models.dtypes import dtype_name, dtype_named
from pipeline.models.tensor_access import flat_bytes
from pipeline.replicas.sync_driver import CommContext, drive_generator
from pipeline.stage.sections import StageSection
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import Home, read_homes
from pipeline.sync.comm_ops import CommGenerator, Exchange

Values = Mapping[str, Tensor | None]
Description = Mapping[str, Any]  # name -> [dtype, shape, checksum or None if unknown], or None for a buffer of None

UNCHECKED_BYTES = 1 << 20  # on a GPU, sending a buffer up to this size costs less than waiting for its checksum
ALIGNMENT = 16  # alignment of the values in a message, in bytes


class _State(NamedTuple):
    """A replica's buffers and extra state at one time."""

    homes: Mapping[str, Home]
    values: Values
    description: Description


class SharedBuffers:
    """The buffers and extra state of a stage, or of one `section` of it, that follow the leader.

    All replicas of the stage or section call each method.
    """

    def __init__(self, stage: Stage, section: StageSection | None = None) -> None:
        self._stage = stage
        self._part = section or stage
        # Hand-written blocks, such as the LSTM's, keep the state of their own pipeline in non-persistent buffers.
        self._is_cut = any(chunk.segment is not None for chunk in stage.chunks)
        self.has_any = bool(self._homes())
        self._common: Description | None = None  # the description that all replicas had at the last broadcast
        self._looked_at: _State | None = None  # the state that `has_changed` has read, kept for the next broadcast

    def has_changed(self) -> bool:
        """Return whether this replica's description differs from the last common one; needs no other replica."""
        if not self.has_any:
            return False
        self._looked_at = self._read()
        return self._looked_at.description != self._common

    def broadcast(self, group: dist.ProcessGroup, *, are_alike: bool = False) -> None:
        """Take the values of a static group's first rank; this costs one small all-reduce if all replicas are equal.

        Args:
            are_alike: whether the replicas have just agreed that none `has_changed`, which spares that all-reduce.
        """
        if not self.has_any:
            return
        state = self._looked_at if are_alike and self._looked_at is not None else self._read()
        self._looked_at = None
        everyone = [state.description] if are_alike else _compare(state.description, group)
        self._common = state.description if len(everyone) == 1 else None
        names = _to_send(state.homes, everyone)
        if not names:
            return
        leads = dist.get_rank(group) == 0
        if leads:
            message = self._join(state.values, names)
        else:
            message = torch.empty(sum(_sizes(everyone[0], names)), dtype=torch.uint8, device=self._stage.device)
        if message.numel():
            dist.broadcast(message, src=dist.get_global_rank(group, 0), group=group)
        if not leads:
            self._write(message, everyone[0], names)

    def exchange(self, group: Group, context: CommContext) -> bool:
        """Take the values of the first member of an elastic group; return False if a partner was lost meanwhile."""
        if not self.has_any or len(group.members) == 1:
            return True
        leader, *followers = group.members
        state = self._read()
        leads = context.pipeline == leader
        peers = followers if leads else [leader]
        pairs = [self._with_peer(peer, group, state) for peer in peers]
        # One by one, so that a lost follower holds up no other follower.
        done = [drive_generator(pair, context) for pair in pairs]
        return all(done)

    def _with_peer(self, peer: int, group: Group, state: _State) -> CommGenerator[bool]:
        homes, values, mine = state
        text = torch.frombuffer(bytearray(json.dumps(mine).encode()), dtype=torch.uint8)
        replies = yield Exchange({peer: (text,)}, "buffer descriptions", group.round, group.generations)
        theirs = parse_json(replies[peer][0].numpy().tobytes())
        leads = peer != group.members[0]
        names = _to_send(homes, [mine, theirs] if leads else [theirs, mine])
        if names:
            payload = (self._join(values, names),) if leads else ()
            replies = yield Exchange({peer: payload}, "buffers", group.round, group.generations)
            if not leads:
                self._write(replies[peer][0], theirs, names)
        return True

    def _homes(self) -> dict[str, Home]:
        holder = self._part.state if isinstance(self._part, Stage) else self._part
        return {
            name: home
            for name, home in holder.homes().items()
            if not home.is_statistic and (home.is_persistent or self._is_cut)
        }

    def _read(self) -> _State:
        homes = self._homes()
        found = read_homes(homes).items()
        values = {name: value for name, value in found if value is None or value.layout is torch.strided}
        return _State(homes, values, _describe(values))

    def _join(self, values: Values, names: Sequence[str]) -> Tensor:
        device = self._stage.device
        parts = [flat_bytes(value).to(device) for name in names if (value := values[name]) is not None]
        padding = torch.zeros(ALIGNMENT, dtype=torch.uint8, device=device)
        pieces = [padding[:0]]
        for part in parts:
            pieces += [part, padding[: -len(part) % ALIGNMENT]]
        return torch.cat(pieces)

    def _write(self, message: Tensor, leader: Description, names: Sequence[str]) -> None:
        values: dict[str, Tensor | None] = dict.fromkeys(names)
        parts = torch.split(message, _sizes(leader, names)) if names else ()
        for name, part in zip(names, parts, strict=True):
            if leader[name] is not None:
                dtype, shape, _ = leader[name]
                values[name] = part.view(dtype_named(dtype))[: math.prod(shape)].view(shape)
        self._stage.state.restore(values)


def _compare(mine: Description, group: dist.ProcessGroup) -> list[Description]:
    """Return the descriptions of all replicas of a static group, or a single description if all are equal."""
    digest = zlib.crc32(json.dumps(mine).encode())
    extremes = torch.tensor([digest, -digest], device="cpu")
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group=group)
    return [mine] if extremes.sum() == 0 else gather_values(mine, group)


def _to_send(homes: Mapping[str, Home], everyone: Sequence[Description]) -> list[str]:
    """Return the names whose values may differ, given the descriptions of all replicas, the leader's first.

    A non-persistent buffer whose shapes differ is a per-replica cache, such as a table of positions, and is not sent.
    """
    names = []
    for name, first in everyone[0].items():
        if all(name in description for description in everyone):
            layouts = [description[name] for description in everyone]
            lacks_checksum = first is not None and first[2] is None
            differs = lacks_checksum or any(layout != first for layout in layouts)
            if differs and (homes[name].is_persistent or _is_alike(layouts)):
                names.append(name)
    return names


def _is_alike(layouts: Sequence[Any]) -> bool:
    return all(layout is not None and layout[:2] == layouts[0][:2] for layout in layouts)


def _sizes(description: Description, names: Sequence[str]) -> list[int]:
    """Return the bytes that each value takes in a message."""
    layouts = (description[name] for name in names)
    sizes = (0 if layout is None else dtype_named(layout[0]).itemsize * math.prod(layout[1]) for layout in layouts)
    return [size + -size % ALIGNMENT for size in sizes]


def _describe(values: Values) -> Description:
    return {
        name: None if value is None else [dtype_name(value.dtype), list(value.shape), _checksum(value)]
        for name, value in values.items()
    }


def _checksum(tensor: Tensor) -> int | None:
    """Return a checksum of the contents, since a write through `.data` leaves no other trace."""
    if tensor.is_cpu:
        return checksum({"": flat_bytes(tensor)})
    return fast_checksum(flat_bytes(tensor)) if tensor.nbytes > UNCHECKED_BYTES else None
