"""The communication requests that a synchroniser can make, and helpers that make them.

A synchroniser does no I/O. Its methods are generators (`CommGenerator`) that yield requests and are sent the replies:

    x = yield from average(group, x)       ->  Average(group, x)             <-  the mean over the group's pipelines
    theirs = yield from swap(2, x)         ->  Exchange({2: (x,)}, "swap")   <-  {2: (its x,)}

Processes, threads, the simulator and tests drive the same generators. If a member is lost, `GroupBroken` is thrown into
the generator in place of the reply.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

from pipeline.core.peers import Group, Peer
from pipeline.errors import GroupBroken

if TYPE_CHECKING:
    from torch import Tensor

type Payload = tuple[Tensor, ...]  # dense tensors of any shapes and types


class ReplicaContext(NamedTuple):
    """A replica's position in the job, and the job's current membership.

    Attributes:
        live: the live pipelines in ascending order, including this one.
        stage, stages: this replica's section number, and the number of sections (stages, if all partitions are equal).
        shares: the fraction of this stage that each parameter server stores.
        generations: how often each pipeline has been lost, as far as this replica knows.
        workers: [section][pipeline] -> the position of the section's worker; empty if all partitions are equal.
    """

    stage: int
    pipeline: int
    live: tuple[int, ...]
    stages: int = 1
    shares: tuple[float, ...] = ()
    generations: Mapping[int, int] = MappingProxyType({})
    workers: tuple[tuple[int, ...], ...] = ()


class Locate(NamedTuple):
    """Request for this replica's `ReplicaContext`."""


class Average(NamedTuple):
    """Request for the mean of the members' x, bit-identical on all members; `part` numbers the averages of one round.

    Exception: if --compressor rounds the values between hosts, the hosts' results differ by about one rounding step.
    """

    group: Group
    x: Tensor
    part: int = 0


class Broadcast(NamedTuple):
    """Request for the x of member `root`."""

    group: Group
    root: int
    x: Tensor


class Exchange(NamedTuple):
    """Request to send each peer its payload and receive theirs.

    `stream` names the kind of exchange. Without a `number`, each peer replies at once through its synchroniser's
    `answer`, whatever it is doing, or declines with None. With a `number`, the peers make the same request under that
    number; a stream's numbers must ascend. Within a group, pass the group's round as the number, and its `generations`.
    """

    payloads: Mapping[Peer, Payload]
    stream: str
    number: int | None = None
    generations: Mapping[int, int] | None = None


class AskServers(NamedTuple):
    """Requests to parameter servers; each server handles its requests in order, and replies come in request order.

    Each request names its slice's primary server, even if a replica of the slice answers. Requests are retried until
    they are answered, so they must be idempotent.

    Attributes:
        like: if given, the replies are slices of a vector like this one, (n,), and are returned as that vector.
        slice_bytes: if set, every reply is empty or a slice of `like` of at most this size, so that the requests and
            replies can go through shared memory.
    """

    questions: Sequence[tuple[Peer, Payload]]
    stream: str
    like: Tensor | None = None
    slice_bytes: int = 0


class Join(NamedTuple):
    """Request for the group of update `step`; each member has completed all its earlier requests."""

    step: int


class ReadClock(NamedTuple):
    """Request for the wave clock (`pipeline.coordination.state.wave_clock`), once it has reached `at_least`."""

    at_least: int


class WaveDone(NamedTuple):
    """Report that the servers have this wave of this replica's updates, and request the wave clock."""

    wave: int


type Request = Locate | Average | Broadcast | Exchange | AskServers | Join | ReadClock | WaveDone
type CommGenerator[T] = Generator[Request, Any, T]


def locate() -> CommGenerator[ReplicaContext]:
    """Return this replica's context."""
    context: ReplicaContext = yield Locate()
    return context


def average(group: Group, x: Tensor, part: int = 0) -> CommGenerator[Tensor]:
    """Return the group's mean as a new tensor, or x itself in a group of one. Each average of a round needs its `part`.

    Raises:
        GroupBroken: a member was lost meanwhile.
    """
    if len(group.members) == 1:
        return x
    mean: Tensor = yield Average(group, x, part)
    return mean


def weighted_average(group: Group, x: Tensor, weight: float, part: int = 0) -> CommGenerator[Tensor]:
    """Return sum(weight * x) / sum(weight) over the group, for x of shape (n,); otherwise like `average`.

    The weight travels as one more element, so the result is right for whichever replicas are in the group.
    """
    if len(group.members) == 1:
        return x
    sent = x.new_full((len(x) + 1,), weight)
    sent[:-1].mul_(x)
    mean = yield from average(group, sent, part)
    return mean[:-1].div_(mean[-1].clone())


def broadcast(group: Group, root: int, x: Tensor) -> CommGenerator[Tensor]:
    """Return the x of pipeline `root` as a new tensor, or x itself in a group of one.

    Raises:
        GroupBroken: the root was lost meanwhile.
    """
    if len(group.members) == 1:
        return x
    theirs: Tensor = yield Broadcast(group, root, x)
    return theirs


def exchange(
    payloads: Mapping[Peer, Payload],
    stream: str,
    number: int | None = None,
    *,
    generations: Mapping[int, int] | None = None,
) -> CommGenerator[Mapping[Peer, Payload | None]]:
    """Send each peer its payload and return theirs; None for a peer that declines.

    Raises:
        GroupBroken: a peer was lost meanwhile.
    """
    theirs: Mapping[Peer, Payload | None] = yield Exchange(payloads, stream, number, generations)
    return theirs


def all_gather(group: Group, payload: Payload, stream: str, *, mine: int) -> CommGenerator[list[Payload]]:
    """Return all members' payloads in member order: `payload` itself for pipeline `mine`, the others in host memory.

    A group's round may hold one `average`, and one all-gather per stream.

    Raises:
        GroupBroken: a member was lost meanwhile.
    """
    others = {member: payload for member in group.members if member != mine}
    by_member = {mine: payload, **(yield from exchange(others, stream, group.round, generations=group.generations))}
    gathered = [
        member_payload for member_payload in map(by_member.__getitem__, group.members) if member_payload is not None
    ]
    assert len(gathered) == len(group.members), "a numbered exchange cannot be declined"
    return gathered


def ask(
    questions: Sequence[tuple[Peer, Payload]], stream: str, *, slice_bytes: int = 0
) -> CommGenerator[Sequence[Payload]]:
    """Send requests to parameter servers, and return the replies in request order.

    Raises:
        Fenced: this pipeline was declared lost, and the servers reject it.
    """
    answers: Sequence[Payload] = yield AskServers(questions, stream, slice_bytes=slice_bytes)
    return answers


def ask_for_vector(
    questions: Sequence[tuple[Peer, Payload]], stream: str, like: Tensor, *, slice_bytes: int = 0
) -> CommGenerator[Tensor]:
    """Like `ask`, but join the replies into one new vector like `like`, (n,)."""
    vector: Tensor = yield AskServers(questions, stream, like, slice_bytes)
    return vector


def join(step: int) -> CommGenerator[Group]:
    """Return the group of update `step`, once all its members have requested it."""
    group: Group = yield Join(step)
    return group


def read_clock(at_least: int = 0) -> CommGenerator[int]:
    """Wait until the wave clock reaches `at_least`, and return it."""
    clock: int = yield ReadClock(at_least)
    return clock


def wave_done(wave: int) -> CommGenerator[int]:
    """Report that the servers have this wave of this replica's updates, and return the wave clock."""
    clock: int = yield WaveDone(wave)
    return clock


def swap(peer: Peer, x: Tensor) -> CommGenerator[Tensor | None]:
    """Send x to a peer that serves swaps, and return its x; None if it declines.

    Raises:
        GroupBroken: the peer was lost meanwhile.
    """
    theirs = (yield from exchange({peer: (x,)}, SWAP))[peer]
    return None if theirs is None else theirs[0]


SWAP = "swap"  # the stream of `swap`


def run_all[T](operations: Sequence[CommGenerator[T]]) -> CommGenerator[list[T]]:
    """Run the operations in order and return their results; a lost peer in one does not skip the later ones.

    A peer that has not noticed the loss continues to the later operations, and would wait there until its deadline.

    Raises:
        GroupBroken: the first such error, after all operations have run.
    """
    results = []
    errors = []
    for operation in operations:
        try:
            results.append((yield from operation))
        except GroupBroken as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return results


def unless_broken[T](generator: CommGenerator[T], otherwise: T) -> CommGenerator[T]:
    """Return the generator's result, or `otherwise` if a member of its group was lost meanwhile."""
    try:
        return (yield from generator)
    except GroupBroken:
        return otherwise
