"""What a synchroniser may ask of the world, as values, and the verbs that ask.

A synchroniser is a dialogue: a generator that yields requests and is sent the answers, so it does no I/O of its own.

    x = yield from average(group, x)       ->  Average(group, x)             <-  the mean over the group's pipelines
    theirs = yield from swap(2, x)         ->  Exchange({2: (x,)}, "swap")   <-  {2: (its x,)}

Processes, threads and tests carry out the same dialogues. A lost member is `GroupBroken`, thrown in where the answer
was expected.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, TypeVar

from pipeline.core.peers import Group, Peer
from pipeline.errors import GroupBroken

if TYPE_CHECKING:
    from torch import Tensor

T = TypeVar("T")
Payload: TypeAlias = "tuple[Tensor, ...]"  # dense tensors of any shapes and types


class ReplicaContext(NamedTuple):
    """Which replica a dialogue speaks for, and which pipelines are alive (ascending, its own among them).

    stages: workers of a pipeline. shares: the part of this stage that each server keeps. generations: how often each
    pipeline has been lost, as far as is known here.
    """

    stage: int
    pipeline: int
    live: tuple[int, ...]
    stages: int = 1
    shares: tuple[float, ...] = ()
    generations: Mapping[int, int] = MappingProxyType({})


class Locate(NamedTuple):
    """Asks for this replica's `ReplicaContext`."""


class Average(NamedTuple):
    """Asks for the mean of the members' x, equal bit for bit on all of them; `part`: of several that a group wants."""

    group: Group
    x: Tensor
    part: int = 0


class Broadcast(NamedTuple):
    """Asks for the x of member `root`."""

    group: Group
    root: int
    x: Tensor


class Exchange(NamedTuple):
    """Gives every peer its payload and asks for theirs.

    Without a `number` they serve the stream (`Synchroniser.serves`; servers do): each answers at once, whatever
    it is doing, or declines: None. With one they exchange too, with the same number; numbers of a stream ascend.
    Among the members of a group that is its round, and its `generations` go with it.
    """

    payloads: Mapping[Peer, Payload]
    stream: str
    number: int | None = None
    generations: Mapping[int, int] | None = None


class AskServers(NamedTuple):
    """Puts questions to servers, those to one server in their order, and asks for all answers in the order of these.

    Each names the server that its slice belongs to, whoever else has a copy, or has it alone by now. They are asked
    again until they answer, so a question must not do twice what it does once.

    like: where the answers are the slices of a vector, (n,), one like it: then that is what is asked for.
    """

    questions: Sequence[tuple[Peer, Payload]]
    stream: str
    like: Tensor | None = None


class Join(NamedTuple):
    """Asks for a group to make update `step` with: who is in it has said before what it had to say."""

    step: int


class ReadClock(NamedTuple):
    """Asks for the clock of waves (`pipeline.coordination.state.wave_clock`), as soon as it says at least so much."""

    at_least: int


class WaveDone(NamedTuple):
    """Says that servers have this wave of this replica's updates, and asks for the clock as it is then."""

    wave: int


Request: TypeAlias = Locate | Average | Broadcast | Exchange | AskServers | Join | ReadClock | WaveDone
CommGenerator: TypeAlias = Generator[Request, Any, T]


def locate() -> CommGenerator[ReplicaContext]:
    """Where this replica stands."""
    standing: ReplicaContext = yield Locate()
    return standing


def average(group: Group, x: Tensor, part: int = 0) -> CommGenerator[Tensor]:
    """The mean over the group, in new memory; x itself in a group of one. Another `part` where it wants several.

    Raises:
        GroupBroken: a member was lost meanwhile.
    """
    if len(group.members) == 1:
        return x
    mean: Tensor = yield Average(group, x, part)
    return mean


def broadcast(group: Group, root: int, x: Tensor) -> CommGenerator[Tensor]:
    """The x of pipeline `root`, in new memory; x itself in a group of one.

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
    """What the peers give for what they are given; None from one that declines.

    Raises:
        GroupBroken: a peer was lost meanwhile.
    """
    theirs: Mapping[Peer, Payload | None] = yield Exchange(payloads, stream, number, generations)
    return theirs


def ask(questions: Sequence[tuple[Peer, Payload]], stream: str) -> CommGenerator[Sequence[Payload]]:
    """What servers answer, in the order of the questions.

    Raises:
        Fenced: this pipeline was declared lost, and they do not listen to it.
    """
    answers: Sequence[Payload] = yield AskServers(questions, stream)
    return answers


def ask_for_vector(questions: Sequence[tuple[Peer, Payload]], stream: str, like: Tensor) -> CommGenerator[Tensor]:
    """What servers answer, slice after slice, as one vector like this, (n,), in new memory; raises as `ask`."""
    vector: Tensor = yield AskServers(questions, stream, like)
    return vector


def join(step: int) -> CommGenerator[Group]:
    """The group to make update `step` with; all of its members have asked for it."""
    group: Group = yield Join(step)
    return group


def read_clock(at_least: int = 0) -> CommGenerator[int]:
    """The clock of waves, when it says at least so much."""
    clock: int = yield ReadClock(at_least)
    return clock


def wave_done(wave: int) -> CommGenerator[int]:
    """The clock of waves, now that servers have this wave of this replica's."""
    clock: int = yield WaveDone(wave)
    return clock


def swap(peer: Peer, x: Tensor) -> CommGenerator[Tensor | None]:
    """The x of a peer that serves swaps, which gets this one; None when it does not swap now.

    Raises:
        GroupBroken: the peer was lost meanwhile.
    """
    theirs = (yield from exchange({peer: (x,)}, SWAP))[peer]
    return None if theirs is None else theirs[0]


SWAP = "swap"  # the stream of `swap`


def run_all(operations: Sequence[CommGenerator[T]]) -> CommGenerator[list[T]]:
    """Run the operations in order and return their results; a lost peer in one does not skip the later ones.

    A peer that has not noticed the loss goes on to the later operations, and would wait there until its deadline.

    Raises:
        GroupBroken: the first such error, after all operations have run.
    """
    results, errors = [], []
    for operation in operations:
        try:
            results.append((yield from operation))
        except GroupBroken as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return results


def unless_broken(dialogue: CommGenerator[T], otherwise: T) -> CommGenerator[T]:
    """What the dialogue comes to, or `otherwise` when a member of its group was lost meanwhile."""
    try:
        return (yield from dialogue)
    except GroupBroken:
        return otherwise
