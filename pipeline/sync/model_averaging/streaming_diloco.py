"""Streaming DiLoCo and SparseLoCo: outer steps on one compressed fragment at a time, while training continues.

Douillard et al., "Streaming DiLoCo with overlapping communication", 2025 (arXiv:2501.18512); Sarfi et al.,
"Communication Efficient LLM Pre-training with SparseLoCo", 2025 (arXiv:2508.15706). For the fragment that is due, with
the anchor a, and w_i the share of replica i in the samples since the fragment's last round:

    when it is due      s_i <- x_i ;  c_i <- C(a - s_i)
                        SparseLoCo:   e_i <- 0.95 e_i + (a - s_i) ;  c_i <- C(e_i) ;  e_i <- e_i - c_i
    tau updates later   d <- sum_i w_i c_i ;  b <- mu b + d ;  a <- a - lr (d + mu b) ;  x_i <- x_i + (a - s_i)

A segment ends with a round of every fragment, and x_i <- a. A fragment that nobody has updated takes no outer step.

Every section of every pipeline attends every round, even if it holds nothing of the fragment. So groups form as under
plain local SGD, and a pipeline that joins cannot wait at one section for a round that the others hold at another.

A replica that has missed a round has a different anchor, and compressed differences would never correct it. So each
message has a fingerprint of a and b. If the fingerprints differ, the member that has seen the most rounds sends its a
and b to the members that differ, whose c_i are left out.

The last assignment to x_i keeps what was learnt during a round, where the paper mixes x_i and a half and half. The
anchor, the momentum or residual, and about five copies of a fragment are stored in host memory. A replica that joins
needs five times the weights' bytes: weights, AdamW's two moments, anchor, and momentum or residual.

Where it runs: `replicas/delayed_mixer.py` drives `round` on a thread. Every replica gathers all payloads, and averages
them here.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple, override

import torch
from torch import Tensor

from pipeline.core.io.formatting import plural
from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken, UntrustedMessage
from pipeline.sync.comm_ops import (
    CommGenerator,
    Payload,
    ReplicaContext,
    all_gather,
    average,
    exchange,
    locate,
    run_all,
)
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets, part_view
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.model_averaging.fragments import FragmentSchedule, WeightOrder, split_into_fragments
from pipeline.sync.model_averaging.local_sign_sgd import fingerprint
from pipeline.sync.model_averaging.outer_optimizers import ANCHOR, CPU_SLICE, DiLoCo
from pipeline.sync.protocol import ERROR, BaseSynchroniser, Part, Partners
from pipeline.sync.timing import Timing

MOMENTUM = DiLoCo.momentum_name
RESIDUAL_DECAY = 0.95  # SparseLoCo's decay of the residual per round


@dataclass(eq=False)
class Fragment:
    """What a section holds of one fragment.

    Attributes:
        parts: the fragment's positions in the section's vector; they are compressed separately.
        updates: the number of this replica's updates that no outer step has included yet.
        rounds: the number of rounds that led to the fragment's anchor, as far as this process has seen them.
        codec: compresses the fragment; None if the fragment has no parts.
        is_seeded: whether the codec's state has been reset in this segment, as it is after a resume.
    """

    number: int
    parts: tuple[Part, ...]
    updates: int = 0
    rounds: int = 0
    codec: PerParameterCodec | None = None
    is_seeded: bool = False

    def take(self, vector: Tensor) -> Tensor:
        """Return a copy of the fragment's elements of a section's vector, concatenated in host memory."""
        taken = torch.empty(sum(self._sizes), dtype=vector.dtype, device="cpu")
        for part, values in zip(self.parts, torch.split(taken, self._sizes), strict=False):
            values.copy_(part_view(vector, part))
        return taken

    def put(self, values: Tensor, vector: Tensor) -> None:
        """Store a result of `take` in a section's vector."""
        for part, piece in zip(self.parts, torch.split(values, self._sizes), strict=False):
            part_view(vector, part).copy_(piece)

    @property
    def packed(self) -> list[Part]:
        """The positions of the fragment's parts in the result of `take`."""
        starts = accumulate(self._sizes, initial=0)
        return [part._replace(start=start) for part, start in zip(self.parts, starts, strict=False)]

    @property
    def _sizes(self) -> list[int]:
        return [part.shape.numel() for part in self.parts] or [0]


class Header(NamedTuple):
    """The header of a member's message in a round: the state of its fragment, and the weight of its payload.

    Attributes:
        rounds, all_rounds: `Fragment.rounds` of this fragment, and their sum over all fragments.
        samples: the payload's weight; 0 without a payload; -1 if the member knows of a live replica outside the group.
    """

    fragment: int
    rounds: int
    all_rounds: int
    fingerprint: int
    samples: int


class Outcome(NamedTuple):
    """The result of a round, which changes nothing until it is committed.

    Attributes:
        state: the fragment's new elements of the state's vectors.
        correction: what to add to the fragment's weights, if anything.
        updates: how many of `Fragment.updates` the round has included.
        lag: by how many fragments this replica's schedule is behind the other replicas', after it has joined them.
    """

    state: Mapping[str, Tensor]
    correction: Tensor | None
    updates: int
    rounds: int
    lag: int = 0


class StreamingDiLoCo(BaseSynchroniser):
    """Holds the outer state of one section in host memory; `replicas/delayed_mixer.py` runs its rounds.

    Args:
        decay: the decay factor of the residual e_i; None keeps no residual.
    """

    partners: Partners = "all"
    timing: Timing = "delayed"
    equal_batches: bool = True
    borrows_weights: bool = True
    state_on_host: bool = True

    def __init__(
        self,
        schedule: FragmentSchedule,
        rule: DiLoCo,
        compressor: Compressor,
        *,
        decay: float | None = None,
        seed: int = 0,
    ) -> None:
        self.schedule = schedule
        self._rule = rule
        self._compressor = compressor
        self._decay = decay
        self._seed = seed
        self._order: WeightOrder | None = None
        self._samples = 1
        self._fragments: list[Fragment] = []
        self._state: dict[str, Tensor] = {}  # (weights,) each
        self._shift = 0  # added to the number of the fragment that is due, until the segment ends

    @override
    def describe(self, stages: int, pipelines: int) -> str:
        schedule = self.schedule
        name = "Streaming DiLoCo" if self._decay is None else "SparseLoCo"
        text = f"{name} in {plural(schedule.fragments, 'fragment')}, each sent every {schedule.local_steps} updates"
        return f"{text} and applied {plural(schedule.overlap, 'update')} later" if pipelines > 1 else ""

    def place(self, order: WeightOrder, *, samples: int) -> None:
        """Learn the whole model's weights and this replica's samples per update, before `lay_out`."""
        self._order = order
        self._samples = samples

    def lay_out(self, parts: Sequence[Part]) -> None:
        """Divide the section's parameters into fragments; without `place`, the parameters are the whole model."""
        order = self._order or WeightOrder.of((part.name, part.name, part.shape.numel()) for part in parts)
        groups = split_into_fragments(parts, order, self.schedule.fragments)
        self._fragments = [Fragment(number, buckets(members)) for number, members in enumerate(groups)]

    # --- rounds

    def count_update(self) -> None:
        for fragment in self._fragments:
            fragment.updates += 1

    def due(self, step: int) -> Fragment | None:
        """Return the fragment to send after this update."""
        number = self.schedule.due(step)
        return None if number is None else self._fragments[(number + self._shift) % len(self._fragments)]

    def round(
        self, fragment: Fragment, sent: Tensor, group: Group, *, updates: int, step: int, is_last: bool = False
    ) -> CommGenerator[Outcome]:
        """Exchange a fragment and compute its outer step, on any thread; raises `GroupBroken`.

        A replica that has finished its segment attends no more rounds. The others then leave the outer step to the
        segment's last round, since their anchors would differ from its anchor.

        Args:
            sent: the fragment's weights after update `step`, as from `Fragment.take`; it is overwritten.
            updates: `Fragment.updates` at that time.
        """
        context = yield from locate()
        stream = f"last round of {fragment.number}" if is_last else "fragments"
        is_complete = is_last or set(context.live) <= set(group.members)
        state = {key: fragment.take(vector) for key, vector in self._state.items() if key != ERROR}
        if (codec := fragment.codec) is not None and not fragment.is_seeded:
            codec.reset(sent, draw(self._seed, context.pipeline, fragment.number, step))
            fragment.is_seeded = True
        payload, residual = self._encode(fragment, state[ANCHOR], sent) if updates and is_complete else ((), {})
        all_rounds = sum(other.rounds for other in self._fragments)
        mark = _fingerprint(state)
        samples = updates * self._samples if is_complete else -1
        own_header = Header(fragment.number, fragment.rounds, all_rounds, mark, samples)
        headers, payloads = yield from _gather(group, own_header, payload, stream, mine=context.pipeline)
        number = max(headers.values(), key=lambda header: header.all_rounds).fragment
        in_step = {member: header for member, header in headers.items() if header.fragment == number}
        leader = max(in_step, key=lambda member: in_step[member].rounds)
        stale = [member for member, header in in_step.items() if header.fingerprint != in_step[leader].fingerprint]
        before = state[ANCHOR]
        if stale:
            state = yield from _repair(group, state, stream, leader=leader, stale=stale, mine=context.pipeline)
        if number != fragment.number:
            return Outcome({}, None, 0, fragment.rounds, lag=number - fragment.number)
        weights = {
            member: header.samples for member, header in in_step.items() if header.samples and member not in stale
        }
        rounds = in_step[leader].rounds + 1
        if not weights or any(header.samples < 0 for header in headers.values()):
            return Outcome(state, state[ANCHOR] - before if context.pipeline in stale else None, 0, rounds)
        if codec is not None:
            mean = torch.zeros_like(sent)
            total = sum(weights.values())
            for member, samples in weights.items():
                codec.add(payloads[member], mean, weight=samples / total)
            self._outer_step(state, mean)
        state |= residual if context.pipeline in weights else {}
        return Outcome(state, torch.sub(state[ANCHOR], sent, out=sent), updates, rounds)

    def _encode(self, fragment: Fragment, anchor: Tensor, sent: Tensor) -> tuple[Payload, dict[str, Tensor]]:
        """Return the payload of this replica's change, and its next residual if it keeps one."""
        if fragment.codec is None:
            return (), {}
        change = anchor - sent
        if self._decay is None:
            return fragment.codec.encode(change), {}
        payload = fragment.codec.encode(change.add_(fragment.take(self._state[ERROR]).mul_(self._decay)))
        return payload, {ERROR: fragment.codec.add(payload, change, weight=-1.0)}

    def _outer_step(self, state: Mapping[str, Tensor], mean: Tensor) -> None:
        if MOMENTUM not in state:
            state[ANCHOR].sub_(mean.mul_(self._rule.outer_learning_rate))
            return
        vectors = (state[ANCHOR], mean, state[MOMENTUM])
        for anchor, change, momentum in zip(*(torch.split(vector, CPU_SLICE) for vector in vectors), strict=True):
            for target, value in zip((anchor, momentum), self._rule.descend(anchor, change, momentum), strict=True):
                target.copy_(value)

    def commit(self, fragment: Fragment, outcome: Outcome, *, step: int | None = None) -> None:
        """Adopt the state of a round that began after update `step`; the caller adds the round's correction."""
        for key, values in outcome.state.items():
            fragment.put(values, self._state[key])
        fragment.updates = fragment.updates - outcome.updates
        fragment.rounds = outcome.rounds
        if outcome.lag and step is not None:
            self._shift = fragment.number + outcome.lag - (self.schedule.due(step) or 0)

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """Hold a round of every fragment, and return x with the anchor in place of its weights.

        Repeating this call after a fault takes no second outer step, since the updates have already been included.
        """
        self._shift = 0
        rounds = [self._last_round(fragment, x, group) for fragment in self._fragments if fragment.parts]
        yield from run_all([*rounds, self._average_statistics(x[len(self._state[ANCHOR]) :], group)])
        return x

    def _last_round(self, fragment: Fragment, x: Tensor, group: Group) -> CommGenerator[None]:
        sent = fragment.take(x).to(self._state[ANCHOR].dtype)
        step = int(fingerprint(sent)) % (1 << 31)  # a seed that a resumed run reproduces
        outcome = yield from self.round(fragment, sent, group, updates=fragment.updates, step=step, is_last=True)
        self.commit(fragment, outcome)
        fragment.put(outcome.state[ANCHOR], x)
        fragment.is_seeded = False
        fragment.updates = 0

    def _average_statistics(self, statistics: Tensor, group: Group) -> CommGenerator[None]:
        if len(statistics):
            statistics.copy_((yield from average(group, statistics)))

    # --- state

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        optional = {MOMENTUM: self._rule.momentum > 0, ERROR: self._decay is not None}
        return frozenset({ANCHOR, *(key for key, is_kept in optional.items() if is_kept)})

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self.load_state({ANCHOR: x})

    @override
    def state(self) -> dict[str, Tensor]:
        return dict(self._state)

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Load `state`; without an anchor, `begin` has to follow."""
        live = self._state
        self._state = {}
        self._shift = 0
        keys = sorted(self.state_keys) if ANCHOR in tensors else []
        for key in keys:
            loaded = tensors.get(key)
            if loaded is None:
                self._state[key] = torch.zeros_like(tensors[ANCHOR], device="cpu")
            else:  # the tensor may have been loaded in place
                self._state[key] = loaded if loaded is live.get(key) else loaded.to("cpu", copy=True)
        for fragment in self._fragments:
            fragment.updates = 0
            fragment.rounds = 0
            fragment.is_seeded = False
            # Build the codec before training, since building it loads kernels.
            if fragment.codec is None and fragment.parts and self._state:
                like = fragment.take(self._state[ANCHOR])
                fragment.codec = PerParameterCodec(self._compressor, like, fragment.packed)


def _fingerprint(state: Mapping[str, Tensor]) -> int:
    return draw(*(int(fingerprint(tensor)) % (1 << 63) for tensor in state.values())) % (1 << 63)


def _gather(
    group: Group, header: Header, payload: Payload, stream: str, *, mine: int
) -> CommGenerator[tuple[dict[int, Header], dict[int, Payload]]]:
    """Return all members' headers and payloads; raises `GroupBroken`."""
    try:
        gathered = yield from all_gather(group, (torch.tensor(header, device="cpu"), *payload), stream, mine=mine)
    except GroupBroken:
        with suppress(GroupBroken):  # a member that has got all messages may be waiting for a repair
            yield from all_gather(group, (), f"{stream}, repair", mine=mine)
        raise
    messages = dict(zip(group.members, gathered, strict=True))
    for member, message in messages.items():
        if not message or message[0].dtype != torch.int64 or message[0].shape != (len(header),):
            raise UntrustedMessage(
                f"pipeline {member} sent no fragment in round {group.round}; pass the same flags to every process"
            )
    headers = {member: Header(*message[0].tolist()) for member, message in messages.items()}
    return headers, {member: message[1:] for member, message in messages.items()}


def _repair(
    group: Group, state: dict[str, Tensor], stream: str, *, leader: int, stale: Sequence[int], mine: int
) -> CommGenerator[dict[str, Tensor]]:
    """Give the stale members the leader's state. All members take part, so that all notice if one is lost."""
    leader_state = tuple(state.values()) if mine == leader else ()
    payloads = {member: leader_state if member in stale else () for member in group.members if member != mine}
    received = yield from exchange(payloads, f"{stream}, repair", group.round, generations=group.generations)
    if mine not in stale:
        return state
    theirs = received[leader] or ()
    if [(tensor.shape, tensor.dtype) for tensor in theirs] != [
        (tensor.shape, tensor.dtype) for tensor in state.values()
    ]:
        raise GroupBroken(leader)  # the round has failed on the leader
    return {key: tensor.clone() for key, tensor in zip(state, theirs, strict=True)}
