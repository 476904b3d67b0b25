"""Weights that servers keep: how a stage's vector is cut, and the dialogues by which its replicas use them.

    the weights of a stage, (n,)    | 0 | 1 | 2 | 3 | 4 | 5 |     slices: what is asked, and answered, in one piece
    the server that keeps it          0   1   0   1   0   1       each has its share (`ReplicaContext.shares`)

A question is (heading, factor, tensors ...), an answer one tensor; its stream says what is to be done with them
(`pipeline.replicas.parameter_server.shard_store` does it). What a question changes it changes once, however often it
arrives. Where
others have copies of a slice, they are asked the same (`fan_out`).
"""

from __future__ import annotations

import json
from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from math import inf, isfinite
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.peers import SERVERS, Group, Peer, server
from pipeline.core.server_ring import ServerRing
from pipeline.core.stateless_rng import draw
from pipeline.sync.comm_ops import CommGenerator, Payload, ReplicaContext, ask, ask_for_vector, locate
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.per_parameter import check_finite
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.protocol import ERROR, Part, Slice

ALIGNED = 16  # numbers: no word of a packed payload, and no vector of a fused rule, lies on two slices
MOST_SLICE_BYTES, LEAST_SLICE_BYTES, SLICES = 4 << 20, 128 << 10, 16
SMALLER, SMALLEST_BYTES = 8, 64 << 10  # times are the first ones, but not smaller than this; nor are the last ones


class SliceHeading(NamedTuple):
    """What every question says: of which slice, and in which life of its pipeline, counting what changes something.

    answered: 0 where another copy answers, and this one only does the same.
    """

    stage: int
    start: int
    life: int
    number: int
    answered: int = 1


def cut(
    count: int, shares: Sequence[float], most: int, *, first: int | None = None, last: int | None = None
) -> tuple[Slice, ...]:
    """A vector of `count` numbers in slices of about `most`.

    Every server has its share of each stretch, so that all are at work on whatever part is pushed or pulled.

    Args:
        first: so long are about those of the first stretch. last: at the end each stretch is half of what is left, down
            to slices of this length: the answer to the last one alone comes when everything has been pushed.

    >>> cut(100, (0.5, 0.5), 32)
    (Slice(server=0, start=0, stop=32), Slice(server=1, start=32, stop=64), Slice(server=0, start=64, stop=80), \
Slice(server=1, start=80, stop=100))
    >>> [each.stop - each.start for each in cut(400, (1,), 128, last=32)]
    [128, 128, 64, 32, 48]
    """
    stretch, small, least = (
        max(ALIGNED, int(each / max(shares)) // ALIGNED * ALIGNED) for each in (most, first or most, last or most)
    )
    found: list[Slice] = []
    start = 0
    while start < count:
        left = count - start
        length = min(small if start < stretch else stretch, left)
        if last is not None and length > left // 2:
            length = left if left < 2 * least else max(least, left // 2 // ALIGNED * ALIGNED)
        ends = [
            length if end > 1 - 1e-9 else min(length, round(length * end / ALIGNED) * ALIGNED)
            for end in accumulate(shares)
        ]
        pieces = enumerate(zip([0, *ends], ends, strict=False))
        found += [Slice(number, start + begin, start + end) for number, (begin, end) in pieces if begin < end]
        start += length
    return tuple(found)


def dealt(slices: Sequence[Slice], shares: Sequence[float]) -> tuple[Slice, ...]:
    """The same slices, the largest first, each with the server that is furthest below its share then."""
    lacks = [share * sum(each.stop - each.start for each in slices) for share in shares]
    servers = dict[Slice, int]()
    for each in sorted(slices, key=lambda each: each.start - each.stop):
        servers[each] = lacks.index(max(lacks))
        lacks[servers[each]] -= each.stop - each.start
    return tuple(each._replace(server=servers[each]) for each in slices)


def align_to_parameters(slices: Sequence[Slice], parts: Sequence[Part], count: int) -> tuple[Slice, ...]:
    """The same with every end where a parameter begins that is near: none lies on two slices."""
    starts = [part.start for part in parts] + [count]
    found, begin = [], 0
    for each in slices:
        after = bisect(starts, each.stop)
        end = min(starts[max(0, after - 1) : after + 1], key=lambda start: abs(start - each.stop))
        if end > begin:
            found.append(Slice(each.server, begin, end))
            begin = end
    return tuple(found)


def fan_out(
    questions: Sequence[tuple[Peer, Payload]], ring: ServerRing
) -> tuple[list[tuple[Peer, Payload]], list[int]]:
    """Questions to the servers that slices belong to, as they go to all copies; and which of these bring the answers.

    Also what only reads goes to all: it tells them who was lost, and what this pipeline has seen.
    """
    told: list[tuple[Peer, Payload]] = []
    first = []
    for peer, question in questions:
        answering, *others = ring.keepers(peer - SERVERS)
        first.append(len(told))
        told += [(server(answering), question), *((server(other), _unanswered(question)) for other in others)]
    return told, first


def _unanswered(question: Payload) -> Payload:
    heading = SliceHeading(*question[0].tolist())._replace(answered=0)
    return (torch.tensor(heading), *question[1:])


class ParameterServerClient:
    """The weights of one stage on the servers, for one replica; every method but `begin` is a dialogue.

    What is pushed belongs to an update, whose number decides what a compressor draws.

    Args:
        compressor: makes small what is pushed; what it leaves out is pushed with the next. seed: of one that draws.
        slice_bytes: at most; a 16th of what a server keeps by default, between 128 KiB and 4 MiB.
        rules: what servers must know, as JSON.
        keys: what the servers' optimiser remembers of every weight. whole: it measures whole parameters, so that none
            may lie on two slices.

    Attributes:
        slices: of the whole vector, once anything was asked.
    """

    def __init__(
        self,
        *,
        compressor: Compressor | None = None,
        seed: int = 0,
        slice_bytes: int | None = None,
        rules: Mapping[str, Any] | None = None,
        keys: Sequence[str] = (),
        whole: bool = False,
    ) -> None:
        self._compressor, self._seed, self._slice_bytes = compressor, seed, slice_bytes
        self._keys = tuple(sorted(keys))
        self._rules, self._whole = {**(rules or {}), "whole": whole}, whole
        self._parts: Sequence[Part] = ()
        self.slices: tuple[Slice, ...] = ()
        self._cut_for: object = None
        self._number = 0
        self._gone_from: float = inf  # of the gradient that is being pushed, the servers have the rest
        self._coders: dict[Slice, ErrorFeedbackCodec] = {}
        self._error: Tensor | None = None  # what was left out, in units of what was pushed, (n,), before there are any
        self._theirs: Mapping[str, Tensor] = {}  # what the optimiser remembers, as it was at the last `read`

    def begin(self, parts: Sequence[Part]) -> None:
        """Hears which parameters lie in the vector; forgets what has been pushed."""
        self._parts, self._coders, self._error, self._cut_for = parts, {}, None, None

    def start(self, x: Tensor) -> CommGenerator[Tensor]:
        """The servers' weights; x, where they have none yet."""
        known = [self._theirs.get(key, torch.zeros_like(x)) for key in self._keys] if self._theirs else []
        rules = {**self._rules, "parts": [[part.start, *part.shape] for part in self._parts]}
        told = torch.frombuffer(bytearray(json.dumps(rules).encode()), dtype=torch.uint8)
        answer = yield from self._asked("start", x, lambda each: (told, each.of(x), *map(each.of, known)))
        return answer[0]

    def read(self, like: Tensor) -> CommGenerator[Tensor]:
        """The servers' weights; from now on they do not listen to those who have been lost."""
        lives = (yield from locate()).generations
        known = torch.tensor([number for pair in lives.items() for number in pair], dtype=torch.int64)
        weights, *theirs = yield from self._asked("read", like, lambda each: (known,))
        self._theirs = dict(zip(self._keys, theirs, strict=False))
        return weights

    def note(self, like: Tensor, segment: int, wave: int) -> CommGenerator[None]:
        """Says that servers have all of this pipeline's waves up to this one; for `waves`."""
        numbers = torch.tensor([segment, wave])
        yield from self._asked("note", like, lambda each: (numbers,))

    def waves(self, like: Tensor) -> CommGenerator[Mapping[int, tuple[int, int, int]]]:
        """What each pipeline has noted last about every slice, (life, segment, wave); the weights contain it."""
        (rows,) = yield from self._asked("waves", like, lambda each: ())
        noted: dict[int, list[tuple[int, int, int]]] = {}
        for pipeline, life, segment, wave in rows.tolist():
            noted.setdefault(pipeline, []).append((life, segment, wave))
        most = max(map(len, noted.values()), default=0)
        return {pipeline: min(of_slices) for pipeline, of_slices in noted.items() if len(of_slices) == most}

    def add(
        self, delta: Tensor, *, factor: float, unit: float = 1.0, reply: bool = True, update: int = 0
    ) -> CommGenerator[Tensor]:
        """The servers' weights after `factor` delta was added; delta without `reply`. Compression sees delta / unit."""
        return self._push("add" if reply else "add only", delta, factor=factor, unit=unit, reply=reply, update=update)

    def step(
        self,
        gradient: Tensor,
        rate: float,
        *,
        start: int | None = None,
        unit: float = 1.0,
        update: int = 0,
        unused: Sequence[Part] = (),
    ) -> CommGenerator[Tensor]:
        """Lets the servers' optimiser make an update with what it has not had yet of a gradient, at this learning rate.

        Returns the weights of that stretch afterwards, (m,). `start` as for `offer`; `unused` parameters are skipped.
        """
        left = yield from self._not_yet_there(gradient, start)
        if not left:
            return gradient[:0]
        return (
            yield from self._push(
                "step", gradient, left, factor=1.0, unit=unit, rate=rate, update=update, unused=unused
            )
        )

    def offer(
        self,
        gradient: Tensor,
        *,
        start: int | None = None,
        unit: float = 1.0,
        update: int = 0,
        unused: Sequence[Part] = (),
    ) -> CommGenerator[None]:
        """Leaves what is not there yet of a gradient with the servers, for `mean`.

        Args:
            start: so far it is final from there on; None: all of it is, and the next one is another gradient.
            unused: the parameters that have no gradient, for `unused_by_all`.
        """
        left = yield from self._not_yet_there(gradient, start)
        if left:
            yield from self._push(
                "offer", gradient, left, factor=1.0, unit=unit, reply=False, update=update, unused=unused
            )

    def _not_yet_there(self, gradient: Tensor, start: int | None) -> CommGenerator[list[Slice]]:
        """The slices from `start` on that have not left; from now on they count as gone."""
        slices = self._slices((yield from locate()), gradient)
        left = [each for each in slices if (start or 0) <= each.start < self._gone_from]
        self._gone_from = inf if start is None else min([self._gone_from, *(each.start for each in left)])
        return left

    def mean(self, group: Group, like: Tensor) -> CommGenerator[Tensor]:
        """The mean of what the group's members have offered, added up in their order; the same bits for all."""
        members = torch.tensor([group.round, *group.members], dtype=torch.int64)
        questions = yield from self._questions(like, lambda each: (members,))
        return (yield from ask_for_vector(questions, "mean", like))

    def unused_by_all(self, group: Group, like: Tensor, unused: Sequence[Part]) -> CommGenerator[list[Part]]:
        """Those of this replica's `unused` parameters that no member of the group used; after `mean`."""
        members = torch.tensor([group.round, *group.members], dtype=torch.int64)
        answers = yield from ask((yield from self._questions(like, lambda each: (members,))), "unused")
        starts = {start for (answer,) in answers for start in answer.tolist()}
        return [part for part in unused if part.start in starts]

    def _push(
        self,
        stream: str,
        x: Tensor,
        slices: Sequence[Slice] = (),
        *,
        factor: float,
        unit: float,
        update: int,
        rate: float = 0.0,
        reply: bool = True,
        unused: Sequence[Part] = (),
    ) -> CommGenerator[Tensor]:
        """Pushes these slices of x, which are neighbours, or all; what servers have there, or x without `reply`."""
        self._number += 1
        standing = yield from locate()
        slices = slices or self._slices(standing, x)
        seed = draw(self._seed, standing.stage, standing.pipeline, update)
        payloads = dict(zip(slices, self._made_small(x, slices, unit, seed), strict=True))
        scale = unit if self._compressor is not None else 1.0
        numbers = torch.tensor([factor * scale, rate], dtype=torch.float64)

        def question(each: Slice) -> Payload:
            """Factor, rate and the starts of the unused parameters in this slice; then its payload."""
            starts = [part.start for part in unused if each.overlaps(part)]
            return (torch.cat((numbers, numbers.new_tensor(starts))) if starts else numbers, *payloads[each])

        questions = yield from self._questions(x, question, slices)
        if reply:
            count = sum(each.stop - each.start for each in slices)
            return (yield from ask_for_vector(questions, stream, x[:count]))[:count]
        yield from ask(questions, stream)
        return x

    def _made_small(self, x: Tensor, slices: Sequence[Slice], unit: float, seed: int) -> list[Payload]:
        compressor = self._compressor
        if compressor is None:
            return [(each.of(x),) for each in slices]
        if slices and not isfinite(x[slices[0].start : slices[-1].stop].sum()):
            check_finite(x, self._parts)
        payloads = []
        for each in slices:
            if each not in self._coders:
                error = None if self._error is None else each.of(self._error)
                self._coders[each] = ErrorFeedbackCodec(
                    compressor, each.of(x), error=error, seed=draw(seed, each.start)
                )
            coder = self._coders[each]
            payloads += coder.cut(coder.encode(each.of(x) / unit))
        return payloads

    def _slices(self, standing: ReplicaContext, x: Tensor) -> tuple[Slice, ...]:
        """The first ones are small: so answers begin before what is pushed fills the way that their receipts take.

        So are the last ones, after which there is nothing left to push while answers come.
        """
        if self._cut_for == (x.nbytes, standing.shares):
            return self.slices
        usual = min(MOST_SLICE_BYTES, max(LEAST_SLICE_BYTES, int(x.nbytes * max(standing.shares)) // SLICES))
        most = self._slice_bytes or usual
        first = most if most <= LEAST_SLICE_BYTES else max(SMALLEST_BYTES, most // SMALLER)
        last = min(most, SMALLEST_BYTES)
        lengths = {"first": first // x.itemsize, "last": last // x.itemsize}
        shares = (1.0,) if self._whole else standing.shares
        slices = cut(x.numel(), shares, most // x.itemsize, **lengths)
        if self._whole:
            slices = dealt(align_to_parameters(slices, self._parts, x.numel()), standing.shares)
        self.slices, self._cut_for = slices, (x.nbytes, standing.shares)
        return self.slices

    def _asked(self, stream: str, like: Tensor, question: Callable[[Slice], Payload]) -> CommGenerator[list[Tensor]]:
        """Asks about all slices; the answers put together, (n,) each, or `like` where they, or it, are empty."""
        answers = yield from ask((yield from self._questions(like, question)), stream)
        if not answers or not all(answers):
            return [like]
        return [torch.cat(column).to(like.device) for column in zip(*answers, strict=True)]

    def _questions(
        self, like: Tensor, question: Callable[[Slice], Payload], slices: Sequence[Slice] = ()
    ) -> CommGenerator[list[tuple[Peer, Payload]]]:
        """That about each of these slices, or of all, as it goes to whoever keeps it."""
        standing = yield from locate()
        life = standing.generations.get(standing.pipeline, 0)
        slices = slices or self._slices(standing, like)
        headings = torch.tensor([SliceHeading(standing.stage, each.start, life, self._number) for each in slices])
        pairs = zip(headings.unbind(), slices, strict=True)
        return [(server(each.server), (heading, *question(each))) for heading, each in pairs]

    # --- what is to be remembered

    @property
    def remembers(self) -> frozenset[str]:
        keeps = self._compressor is not None and is_biased(self._compressor)
        return frozenset({*self._keys, *([ERROR] if keeps else [])})

    def state(self) -> dict[str, Tensor]:
        """As `Synchroniser.state`."""
        errors = [coder.error() for _, coder in sorted(self._coders.items(), key=lambda item: item[0].start)]
        known = [error for error in errors if error is not None]
        error = torch.cat(known) if known else self._error
        return {**self._theirs, **({} if error is None else {ERROR: error})}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """What the optimiser remembers is told to servers that have no weights yet."""
        known = {key: tensor.clone() for key, tensor in tensors.items()}
        self._coders, self._error, self._gone_from = {}, known.pop(ERROR, None), inf
        self._theirs = known
