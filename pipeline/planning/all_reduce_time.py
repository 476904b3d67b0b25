"""What an all-reduce of gradients sends, and how long it takes, for the planner and the simulator.

    for N bytes on n replicas of H hosts     leaves each host
    ring                                     2 N (n - 1) / n
    NCCL's tree on two hosts                 N
    CPUs, which first add inside a host      2 N (H - 1) / H
    bf16                                     half of the bytes above
    int8                                     a quarter of 2 N (H - 1) / H, and the smallest matrices in full

A ring or a tree uses all its links at once, so the slowest link limits it. Under int8, a bucket's phases run in turn:

    [ add inside the host ][ encode ][ between the hosts ][ add, encode ][ gather inside the host ][ decode ]

Gradients are taken to be float32, since a profile does not record their type.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal, NamedTuple

from pipeline.core.all_reduce_codecs import (
    BF16,
    BLOCK,
    BUCKET_BYTES,
    CODEC_BUCKET_BYTES,
    INT8,
    ROW_BYTES,
    codec_in_effect,
    exact_limit,
)
from pipeline.core.launch_costs import KERNEL_LAUNCH_S
from pipeline.models.profile_file import BlockCost, TiedSize

Link = tuple[str, str]  # (source host, destination host)
LinkTime = Callable[[str, str], tuple[float, float]]  # (from, to) -> the seconds for the first byte, and per byte
Backend = Literal["nccl", "gloo", "shared memory"]

FLOAT32_BYTES = 4
MAX_BUCKETS_PER_BLOCK = 16  # more would not change a prediction
GPU_MEMORY_BYTES_PER_S = 900e9  # a V100's bandwidth; profiles do not record it
CPU_MEMORY_BYTES_PER_S = 20e9
STEP_PASSES = 5  # SGD with momentum reads three values per weight and writes two; Adam needs more
TREE_EFFICIENCY = 0.92 * 0.7  # the efficiency that NCCL's tuner assumes for its tree, at 4 and at 25 MiB
SENT_SHARES = {"": 1.0, BF16: 0.5, INT8: ROW_BYTES / (FLOAT32_BYTES * BLOCK)}  # bytes sent per float32 byte


class Work(NamedTuple):
    """A codec's number of kernels, and the bytes that they read or write as a multiple of the gradients' bytes."""

    kernels: int
    passes: float


CAST = Work(2, 3.0)  # the cast to bfloat16 and back
ENCODE = Work(9, 10.0)
DECODE = Work(1, 1.25)
DECODE_TWO = Work(3, 5.5)  # two hosts' messages, and their sum
DECODE_PIECES = Work(2, 2.5)  # every host's piece, and their sum
POWERSGD = Work(29, 32.0)  # at rank 4; the kernel count is per block, for both ResNet-50 and BERT-base


@dataclass(frozen=True, kw_only=True)
class AllReduceCost:
    """The cost of an all-reduce, per byte of gradients.

    Attributes:
        between: link -> the bytes that the link carries from one host to another.
        inside: host -> the bytes that all its replicas send to each other.
        inside_s: the time inside a host that overlaps the transfers between hosts.
        serial_s: the time before or after the transfers between hosts, which does not overlap them.
        launch_s: the time in which a GPU's host launches the codec's kernels.
        bucket_bytes: the size at which a bucket is closed.
    """

    between: Mapping[Link, float]
    inside: Mapping[str, float]
    inside_s: float = 0.0
    serial_s: float = 0.0
    launch_s: float = 0.0
    bucket_bytes: int = BUCKET_BYTES

    def byte_s(self, link_time: LinkTime) -> float:
        """Return the seconds per byte, if nothing else uses the links."""
        links_s = [share * link_time(*link)[1] for link, share in self.between.items()]
        return max([self.inside_s, *links_s]) + self.serial_s


def all_reduce_cost(
    hosts: Sequence[str], link_time: LinkTime, *, backend: Backend, codec: str = "", exact_share: float = 0.0
) -> AllReduceCost:
    """Return the cost of an all-reduce among replicas on these hosts, in this order.

    Args:
        exact_share: the share of the gradients that int8 does not round.
    """
    members = Counter(hosts)
    codec = codec_in_effect(codec, hosts=len(members), nccl=backend == "nccl") or ""
    share = coded_share(codec, exact_share if codec == INT8 else 0.0)
    if backend == "shared memory":
        return _through_shared_memory(members, link_time, codec, share)
    if codec == INT8:
        return _int8_phases(members, link_time, share, over_nccl=backend == "nccl")

    is_cast = codec == BF16 and len(hosts) > 1
    if not is_cast:
        share = 1.0
    if backend == "gloo":
        cost = _ring(hosts, link_time, share)
    elif _takes_tree(members, link_time):
        cost = _tree(members, link_time, share)
    else:  # NCCL's ring visits each host once, whatever the order of the ranks
        cost = _ring(list(members.elements()), link_time, share)
    if not is_cast:
        return cost
    bucket_bytes = CODEC_BUCKET_BYTES if backend == "nccl" else BUCKET_BYTES
    return replace(
        cost,
        serial_s=CAST.passes / GPU_MEMORY_BYTES_PER_S,
        launch_s=CAST.kernels * KERNEL_LAUNCH_S / bucket_bytes,
        bucket_bytes=bucket_bytes,
    )


def coded_share(codec: str, exact_share: float) -> float:
    """Return the bytes that a codec sends, per byte of float32 values of which `exact_share` are not rounded."""
    share = SENT_SHARES[codec]
    return share + exact_share * (1 - share)


def ring_share(members: int) -> float:
    """Return the bytes that each member of a ring sends, per byte of the all-reduce."""
    return 2 * (members - 1) / members


def _ring(hosts: Sequence[str], link_time: LinkTime, share: float) -> AllReduceCost:
    sent = share * ring_share(len(hosts))
    hops = Counter(pairwise([*hosts, hosts[0]]))
    between = {(source, to): count * sent for (source, to), count in hops.items() if source != to}
    inside = {source: count * sent for (source, to), count in hops.items() if source == to}
    inside_s = max((sent * link_time(host, host)[1] for host in inside), default=0.0)
    return AllReduceCost(between=between, inside=inside, inside_s=inside_s)


def _tree(members: Counter[str], link_time: LinkTime, share: float) -> AllReduceCost:
    """Return the cost of NCCL's tree, in which the sum travels up and then down a chain of each host's GPUs."""
    inside = {host: 2 * share * (count - 1) for host, count in members.items() if count > 1}
    inside_s = max((2 * share * link_time(host, host)[1] for host in inside), default=0.0)
    return replace(_ring(list(members), link_time, share), inside=inside, inside_s=inside_s)


def _takes_tree(members: Counter[str], link_time: LinkTime) -> bool:
    """Return whether NCCL's tuner prefers the tree: for five GPUs or more on two hosts, if their link is the limit.

    For four GPUs its choice varies with each bucket's size. Among more hosts, the tree sends as much as the ring.
    """
    if len(members) != 2:
        return False
    tree_s = _tree(members, link_time, 1.0).byte_s(link_time)
    ring_s = _ring(list(members.elements()), link_time, 1.0).byte_s(link_time)
    return tree_s / TREE_EFFICIENCY < ring_s


def _through_shared_memory(members: Counter[str], link_time: LinkTime, codec: str, share: float) -> AllReduceCost:
    """Return the cost when each replica of a host sums one chunk, and exchanges only that chunk with other hosts."""
    passes = 0.0
    if codec == BF16:
        passes = CAST.passes
    elif codec == INT8:
        passes = _owners_work(len(members)).passes + DECODE.passes
    return AllReduceCost(
        between=_ring(list(members), link_time, share).between,
        inside={host: count * ring_share(count) for host, count in members.items() if count > 1},
        inside_s=max(ring_share(count) * link_time(host, host)[1] for host, count in members.items()),
        serial_s=passes / min(members.values()) / CPU_MEMORY_BYTES_PER_S,
    )


def _owners_work(hosts: int) -> Work:
    """Return the work of encoding a host's sum, adding the hosts' messages, and encoding their mean."""
    if hosts == 2:
        return Work(2 * ENCODE.kernels + DECODE_TWO.kernels, 2 * ENCODE.passes + DECODE_TWO.passes)
    # Each host adds only one piece of all messages.
    passes = ENCODE.passes + DECODE_PIECES.passes + ENCODE.passes / hosts
    return Work(2 * ENCODE.kernels + DECODE_PIECES.kernels, passes)


def _int8_phases(members: Counter[str], link_time: LinkTime, share: float, *, over_nccl: bool) -> AllReduceCost:
    """Under NCCL, equal hosts divide a bucket among their replicas; otherwise a host's first replica owns it all."""
    hosts = list(members)
    are_equal = len(set(members.values())) == 1
    shards = members[hosts[0]] if over_nccl and are_equal else 1
    bucket_bytes = CODEC_BUCKET_BYTES if over_nccl else BUCKET_BYTES
    memory_bytes_per_s = GPU_MEMORY_BYTES_PER_S if over_nccl else CPU_MEMORY_BYTES_PER_S
    exchanges = 1 if len(hosts) == 2 else 2
    # A host's one network card carries its messages to all others, so they are charged to one link, as in a ring.
    between = _ring(hosts, link_time, share).between

    moved = 1 + share  # inside a host: the gradients, and later their encoded mean
    inside = {host: moved * (count - 1) for host, count in members.items() if count > 1}
    moved_by_one = moved * (shards - 1) / shards if shards > 1 else moved
    inside_s = max((moved_by_one * link_time(host, host)[1] for host in inside), default=0.0)

    owned = _owners_work(len(hosts))
    passes_s = (owned.passes / shards + DECODE.passes) / memory_bytes_per_s
    latency_s = exchanges * max(link_time(*link)[0] for link in between)
    latency_s += 2 * max((link_time(host, host)[0] for host in inside), default=0.0)
    kernels = owned.kernels + DECODE.kernels + exchanges + 2 * bool(inside)
    return AllReduceCost(
        between=between,
        inside=inside,
        serial_s=inside_s + passes_s + latency_s / bucket_bytes,
        launch_s=kernels * KERNEL_LAUNCH_S / bucket_bytes,
        bucket_bytes=bucket_bytes,
    )


class BlockGradients(NamedTuple):
    """The bytes of a block's gradients and of its largest gradient (0 if unknown), and the time of its backward.

    Attributes:
        float16_bytes: the part of `nbytes` that is in 16-bit floats.
    """

    nbytes: int
    largest_bytes: int = 0
    backward_s: float = 0.0
    float16_bytes: int = 0


def gradients_of(block: BlockCost, tied: Sequence[TiedSize]) -> BlockGradients:
    """Return the gradients that a block's replicas exchange; a tied parameter counts only for its owner."""
    trained = [tie for tie in tied if not tie.frozen]
    nbytes = block.trained_bytes - sum(tie.nbytes for tie in trained if tie.borrower == block.name)
    lent = [tie.nbytes for tie in trained if tie.owner == block.name]
    largest_bytes = min(nbytes, max([block.largest_bytes, *lent]))
    return BlockGradients(nbytes, largest_bytes, block.backward_s, round(nbytes * (block.trained_float16 or 0.0)))


def exact_share_of(blocks: Sequence[BlockGradients]) -> float:
    """Return the share of a whole model's gradients that int8 sends exactly.

    A profile has no shapes, so a block is taken to consist of matrices like its largest. If that size is unknown, all
    its matrices are taken to be rounded. Either way the bytes are wrong by no more than `exact_limit` allows.

    >>> exact_share_of([BlockGradients(40_000, 20_000), BlockGradients(3_960_000, 990_000)])
    0.01
    """
    sizes: list[int] = []
    for block in blocks:
        if block.largest_bytes:
            count = round(block.nbytes / block.largest_bytes)
            sizes += [block.nbytes // count // FLOAT32_BYTES] * count
    limit = exact_limit((numel, FLOAT32_BYTES) for numel in sizes)
    exact_bytes = FLOAT32_BYTES * sum(numel for numel in sizes if numel <= limit)
    return exact_bytes / max(1, sum(block.nbytes for block in blocks))


def widening_of(blocks: Sequence[BlockGradients]) -> float:
    """Return the bytes of the vector that elastic replicas exchange, per byte of weights; 16 bits widen to 32."""
    return 1 + sum(block.float16_bytes for block in blocks) / max(1, sum(block.nbytes for block in blocks))


def exact_share_in_rounds(blocks: Sequence[BlockGradients], codec: str) -> float:
    """Return `exact_share_of` for rounds of weights, as a share of the widened vector.

    16-bit weights travel in two bytes under either codec, so they count as the two-byte mix of exact and coded values.

    >>> halves = [BlockGradients(4_000_000, 1_000_000, float16_bytes=4_000_000)]
    >>> [round(4 * coded_share(codec, exact_share_in_rounds(halves, codec)), 6) for codec in (INT8, BF16)]
    [2.0, 2.0]
    """
    wide = [block._replace(nbytes=block.nbytes - block.float16_bytes) for block in blocks]
    wide = [block._replace(largest_bytes=min(block.largest_bytes, block.nbytes)) for block in wide]
    exact_share = exact_share_of(wide)
    if not codec:
        return exact_share
    # The share of the vector that holds 16-bit weights; widening has added half of those bytes.
    widened_share = 2 * (1 - 1 / widening_of(blocks))
    exact_in_two_bytes = (SENT_SHARES[BF16] - SENT_SHARES[codec]) / (1 - SENT_SHARES[codec])
    return (1 - widened_share) * exact_share + widened_share * exact_in_two_bytes


class Bucket(NamedTuple):
    """A bucket's bytes, and the share of the backward that has passed when the bucket is full."""

    nbytes: float
    ready: float


def buckets_of(blocks: Sequence[BlockGradients], bucket_bytes: int) -> list[Bucket]:
    """Return the buckets of these blocks, at least one, in the order in which a backward fills them.

    No parameter is divided, so the last bucket of a language model holds its whole embedding. A profile has no shapes;
    a block is taken to consist of parameters like its largest.

    >>> buckets_of([BlockGradients(90, 90, 0.0), BlockGradients(40, 10, 1.0)], 20)
    [Bucket(nbytes=20.0, ready=0.5), Bucket(nbytes=20.0, ready=1.0), Bucket(nbytes=90.0, ready=1.0)]
    """
    backward_s = sum(block.backward_s for block in blocks)
    buckets = [Bucket(0.0, 0.0)]
    passed_s = 0.0
    for block in reversed(blocks):
        parameters = round(block.nbytes / (block.largest_bytes or BUCKET_BYTES))
        parameters = min(max(1, parameters), MAX_BUCKETS_PER_BLOCK)
        for _ in range(parameters):
            passed_s += block.backward_s / parameters
            if not block.nbytes:
                continue
            filled = buckets.pop().nbytes if buckets[-1].nbytes < bucket_bytes else 0.0
            ready = passed_s / backward_s if backward_s else 0.0
            buckets.append(Bucket(filled + block.nbytes / parameters, ready))
    return buckets


def powersgd_s(block: BlockGradients, *, on_gpu: bool) -> float:
    """Return the time of PowerSGD's computation on a block's gradients, all of which follows the backward."""
    if not block.nbytes:
        return 0.0
    bytes_per_s = GPU_MEMORY_BYTES_PER_S if on_gpu else CPU_MEMORY_BYTES_PER_S
    return max(POWERSGD.kernels * KERNEL_LAUNCH_S, POWERSGD.passes * block.nbytes / bytes_per_s)


def ring_latency_s(hosts: Sequence[str], latency_s: Callable[[str, str], float]) -> float:
    """Return the time of an all-reduce of a few bytes among replicas on these hosts, in this order.

    A value makes 2 (n - 1) hops round a ring of n, after one hop in which the receivers say that they are ready. Hops
    inside a host run at once. Two hosts thus need one and a half round trips:

    >>> ring_latency_s("ab", lambda source, to: 1.0), ring_latency_s("aaaa", lambda source, to: 1.0)
    (3.0, 1.0)
    """
    hops = list(pairwise([*hosts, hosts[0]]))
    lap_s = sum(latency_s(source, to) for source, to in hops if source != to)
    laps = 2 * (len(hosts) - 1) / len(hosts)
    return max(latency_s(*hop) for hop in set(hops)) + laps * lap_s


def copy_seconds_per_byte(costs: Sequence[BlockCost]) -> float:
    """Return how long a GPU takes to read and write a byte, as far as its optimiser steps show its bandwidth."""
    timed = [cost for cost in costs if cost.update_s and cost.parameter_bytes]
    largest = max(timed, key=lambda cost: cost.update_s, default=None)
    bytes_per_s = 0.0 if largest is None else STEP_PASSES * largest.parameter_bytes / largest.update_s
    return 2 / max(bytes_per_s, GPU_MEMORY_BYTES_PER_S)
