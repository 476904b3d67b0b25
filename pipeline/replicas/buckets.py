"""The position of each gradient of a section in the buckets of its all-reduce, and the bytes that the buckets send.

    exact, bf16    | last parameters ... | ... first parameters | late | late, flags |
    int8           | last matrices ...   | ... first matrices   | vectors, small matrices | late | flags |

Under int8, each matrix is padded to whole blocks, and the usage flags follow a bucket that travels exactly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil
from typing import NamedTuple

import torch

from pipeline.core.all_reduce_codecs import BF16, BLOCK, INT8, ROW_BYTES
from pipeline.replicas.all_reduce import BucketSpec
from pipeline.stage.weights import Slot
from pipeline.sync.compression.int8_rows import is_quantised

MIN_TREE_GPUS = 5  # with at least this many GPUs on two hosts, NCCL uses its tree


@dataclass(frozen=True)
class Bucket:
    """A flat buffer of gradients.

    Attributes:
        offsets: the number of a slot -> where its gradient starts.
        padding: the positions that share a block with a gradient, but hold no gradient.
        is_late: whether the bucket is complete only after the backward.
    """

    spec: BucketSpec
    offsets: dict[int, int]
    padding: tuple[int, ...] = ()
    is_late: bool = False


class Traffic(NamedTuple):
    """The bytes that replicas send to each other, and how many of these bytes go to another host."""

    total: int = 0
    between_hosts: int = 0


def make_buckets(
    slots: Sequence[Slot],
    indices: Sequence[int],
    late: frozenset[str],
    bucket_bytes: int,
    *,
    codec: str | None,
    hosts: Sequence[str],
    exact_limit: int = 0,
) -> list[Bucket]:
    """Group the slots at `indices`, last first, into buckets of one dtype and codec, and about `bucket_bytes`.

    The slots named in `late` get a bucket each, at the end. The last bucket ends with room for a flag per slot.

    Args:
        hosts: the host of each replica.
        exact_limit: under int8, matrices of up to this many elements travel exactly.
    """
    if not indices:
        return []
    codecs = {index: _codec_of(slots[index], codec, exact_limit) for index in indices}
    backwards = [index for index in reversed(indices) if slots[index].name not in late]
    backwards.sort(key=lambda index: codecs[index] != INT8)
    pieces: list[list[int]] = []
    free_bytes = 0
    last_kind = None
    for index in backwards:
        kind = (slots[index].dtype, codecs[index])
        if free_bytes <= 0 or kind != last_kind:
            pieces.append([])
            free_bytes = bucket_bytes
            last_kind = kind
        pieces[-1].append(index)
        free_bytes -= slots[index].size * slots[index].dtype.itemsize

    buckets = [_lay_out(piece, slots, codecs[piece[0]], hosts) for piece in pieces]
    for index in indices:
        if slots[index].name in late:
            buckets.append(replace(_lay_out([index], slots, codecs[index], hosts), is_late=True))
    if buckets[-1].spec.codec == INT8:
        buckets.append(Bucket(BucketSpec(0, torch.float32), {}, is_late=buckets[-1].is_late))
    last = buckets.pop()
    with_flags = last.spec._replace(numel=last.spec.numel + len(indices))
    return [*buckets, replace(last, spec=with_flags)]


def _codec_of(slot: Slot, codec: str | None, exact_limit: int) -> str | None:
    if codec == INT8 and is_quantised(slot.shape, slot.dtype, exact_limit):
        return INT8
    if codec == BF16 and slot.dtype in (torch.float32, torch.float64):
        return BF16
    return None


def _lay_out(indices: Sequence[int], slots: Sequence[Slot], codec: str | None, hosts: Sequence[str]) -> Bucket:
    first = slots[indices[0]]
    alignment = BLOCK if codec == INT8 else 1
    offsets = {}
    padding: list[int] = []
    size = 0
    for index in indices:
        offsets[index] = size
        end = size + slots[index].size
        size = round_up(end, alignment)
        padding += range(end, size)
    if codec == INT8:
        size = round_up(size, int8_unit(hosts))
    return Bucket(BucketSpec(size, first.dtype, codec), offsets, tuple(padding))


def int8_unit(hosts: Sequence[str]) -> int:
    """Return the unit of an int8 bucket's length, so that each of a host's owners has whole blocks for every host."""
    most_owners = min(hosts.count(host) for host in hosts)
    return BLOCK * most_owners * len(set(hosts))


def round_up(number: int, unit: int) -> int:
    return ceil(number / unit) * unit


def _message_bytes(spec: BucketSpec) -> int:
    if spec.codec == INT8:
        return spec.numel // BLOCK * ROW_BYTES
    dtype = torch.bfloat16 if spec.codec == BF16 else spec.dtype
    return spec.numel * dtype.itemsize


def flat_traffic(spec: BucketSpec, hosts: Sequence[str], *, nccl: bool) -> Traffic:
    """Return the mean bytes per replica of one all-reduce over replicas on these hosts, in this order.

    Gloo makes a ring in that order. NCCL does not report its algorithm, so this assumes its choice for a slow link.
    """
    replicas = len(hosts)
    per_hop = 2 * _message_bytes(spec) * (replicas - 1) // replicas
    if nccl and len(set(hosts)) == 2 and replicas >= MIN_TREE_GPUS:
        return Traffic(per_hop, 2 * _message_bytes(spec) // replicas)
    if nccl:  # NCCL's ring visits each host once
        hosts = sorted(hosts)
    crossing_hops = sum(hosts[replica] != hosts[replica - 1] for replica in range(replicas))
    return Traffic(per_hop, per_hop * crossing_hops // replicas)


def two_level_traffic(spec: BucketSpec, hosts: Sequence[str], *, passes_messages_on: bool) -> Traffic:
    """Return the mean bytes per replica where each host adds up its gradients first.

    Args:
        passes_messages_on: whether the last phase inside a host carries the messages, and not the decoded mean.
    """
    num_hosts = len(set(hosts))
    exact_bytes = spec.numel * spec.dtype.itemsize
    result_bytes = _message_bytes(spec) if passes_messages_on else exact_bytes
    inside_hosts = (len(hosts) - num_hosts) * (exact_bytes + result_bytes)
    between_hosts = 2 * (num_hosts - 1) * _message_bytes(spec)
    return Traffic((inside_hosts + between_hosts) // len(hosts), between_hosts // len(hosts))
