"""Functions that turn an order of forward and backward passes into a program. Each inserts one kind of action.

    an order            F0 F1 B0 B1
    with_updates        F0 F1 B0 B1 U1
    with_reduce         F0 F1 B0 RO1 B1 R1 U1
    with_transfers      RA0 L0 F0 RA1 L1 F1 B0 SG0 RO1 B1 SG1 R1 U1      (on the last stage)

The number is the micro-batch. `Op` in `core/actions.py` defines all letters; this file uses:

    F, B, L, U    forward, backward, load data, update      RA, SG, RG    receive activations; send, receive gradients
    RO, R         open, finish the gradients' reduction     J, W, X       join a group, wait for it, mix the weights
    K, P, D       keep, predict, drop a weight version      C             wait until the weights are fresh enough
    SN, RN        send, receive the gradient norm           BI, BW        backward for the inputs, for the weights

The functions test an operation's traits rather than its identity, so they also serve a split backward: a gradient is
sent after `BI`, while reductions, tied gradients and updates follow the last `BW`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, repeat

from pipeline.core.actions import Action, Op
from pipeline.errors import UserError
from pipeline.schedules.orders import Program
from pipeline.schedules.pipeline_spec import PipelineSpec

ALWAYS = repeat(True)
_BESIDE_A_ROUND = frozenset(  # operations that may run during a round of mixing, since they do not read the weights
    {Op.LOAD, Op.RECV_TIED_WEIGHT, Op.RECV_NORM} | {op for op in Op if op.traits.hop or op.traits.is_exchange}
)
_PASSES = frozenset({Op.FORWARD, Op.BACKWARD, Op.BACKWARD_INPUTS, Op.BACKWARD_WEIGHTS})


def with_updates(order: Iterable[Action], ends_update: Callable[[int], bool], *, stages: int = 1) -> Program:
    """Add an update after each backward for which `ends_update` holds, and a final one for any leftover gradients.

    `stages` is the number of stages on this worker; a micro-batch's backward is complete once it has run on all.
    """
    unapplied = -1
    missing: dict[int, int] = {}  # micro-batch -> local stages whose backward has yet to run
    for action in order:
        yield action
        if action.op.traits.ends_graph:
            microbatch = action.microbatch
            missing[microbatch] = missing.get(microbatch, stages) - 1
            if not missing[microbatch]:
                del missing[microbatch]
                unapplied = microbatch
                if ends_update(unapplied):
                    yield Action(Op.UPDATE, unapplied)
                    unapplied = -1
    if unapplied >= 0:
        yield Action(Op.UPDATE, unapplied)


def with_reduce(order: Iterable[Action]) -> Program:
    """Add a gradient reduction before every update, and open it before the preceding backward.

    Opening early lets finished buckets be sent while the rest of that backward runs.
    """
    return _before_last_backward(_around_updates(order, before=(Op.REDUCE,)), Op.OPEN_REDUCE)


def with_mixing(order: Iterable[Action], every: int = 1, made: int = 0, *, first_come: bool = False) -> Program:
    """Add a round of weight mixing after every `every` updates; `made` updates have preceded this order.

    With `first_come`, groups form from the replicas that ask at the same time. Members then wait for each other, so a
    replica asks for a group only after its backward. With known partners it asks earlier, and the reply arrives during
    the backward.

        RG5 B5 SG5 U5  ->  RG5 B5 SG5 J5 U5 W5 X5          first come
                           RG5 J5 B5 SG5 U5 W5 X5          all, or known pairs
    """

    def due() -> Iterator[bool]:
        return (update % every == 0 for update in count(made + 1))

    if first_come:
        return _around_updates(order, before=(Op.JOIN,), after=(Op.WAIT, Op.MIX), due=due())
    return _before_last_backward(_around_updates(order, after=(Op.WAIT, Op.MIX), due=due()), Op.JOIN, due=due())


def with_late_rounds(order: Iterable[Action]) -> Program:
    """Wait for each round of mixing only before the first action that needs the newest weights.

    Transfers and loads do not need those weights, nor do the batches that use a kept version, as under 2BW:

        U5 W5 X5 RA9 L9 F9           ->  U5 W5 X5 RA9 L9 C9 F9
        K5 U5 W5 X5 F6 B6 K7 U7      ->  K5 U5 W5 X5 F6 B6 C7 K7 U7

    A backward on stashed weights waits too, since its gradients reuse the memory of the round's mean.
    """
    unfinished: Action | None = None
    keeps_version = False
    for action in order:
        op = action.op
        uses_older_weights = keeps_version and op in _PASSES
        if unfinished is not None and op not in _BESIDE_A_ROUND and not uses_older_weights:
            yield Action(Op.PACE, action.microbatch)
            unfinished = None
        yield action
        if op is Op.MIX:
            unfinished = action
        elif op in (Op.KEEP_WEIGHTS, Op.DROP_WEIGHTS):
            keeps_version = op is Op.KEEP_WEIGHTS
    if unfinished is not None:
        yield Action(Op.PACE, unfinished.microbatch)


def with_pacing(order: Iterable[Action]) -> Program:
    """Add a staleness gate before every forward: F5 -> C5 F5."""
    for action in order:
        if action.op.traits.begins_graph:
            yield Action(Op.PACE, action.microbatch)
        yield action


def with_norm(order: Iterable[Action]) -> Program:
    """Add the computation of the global gradient norm before every update."""
    return _around_updates(order, before=(Op.NORM,))


def with_owned_weights(order: Iterable[Action], link: int = 0) -> Program:
    """Add the owner's side of a tied-weight link: receive gradients before each update, and send the weights after."""
    return _around_updates(order, before=(Op.RECV_TIED_GRADIENT,), after=(Op.SEND_TIED_WEIGHT,), link=link)


def _around_updates(
    order: Iterable[Action],
    *,
    before: Sequence[Op] = (),
    after: Sequence[Op] = (),
    due: Iterator[bool] = ALWAYS,
    link: int = 0,
) -> Program:
    """Insert these operations before and after every update that is `due`."""
    for action in order:
        if action.op is Op.UPDATE and next(due):
            for op in before:
                yield Action(op, action.microbatch, link or None)
            yield action
            for op in after:
                yield Action(op, action.microbatch, link or None)
        else:
            yield action


def _before_last_backward(order: Iterable[Action], opening: Op, due: Iterator[bool] = ALWAYS) -> Program:
    """Insert `opening` before the last backward of every update that is `due`."""
    pending: list[Action] = []  # the latest backward, and the actions after it
    for action in order:
        if action.op is Op.UPDATE:
            if next(due):
                yield Action(opening, action.microbatch)
            yield from pending
            yield action
            pending = []
        elif action.op.traits.ends_graph:
            yield from pending
            pending = [action]
        elif pending:
            pending.append(action)
        else:
            yield action
    yield from pending


def with_transfers(order: Iterable[Action], worker: int, spec: PipelineSpec) -> Program:
    """Add data loading, and the receives and sends for each stage's neighbours on other workers."""
    stages = spec.stages_of(worker)
    loads = {name for name, stage in stages.items() if stage in (0, spec.stages - 1)}
    has_remote_input = {name for name in stages if spec.partner(Action(Op.RECV_ACTIVATION, 0, name), worker)}
    has_remote_output = {name for name in stages if spec.partner(Action(Op.SEND_ACTIVATION, 0, name), worker)}
    for action in order:
        op, microbatch, stage = action
        if op.traits.begins_graph:
            if stage in has_remote_input:
                yield Action(Op.RECV_ACTIVATION, microbatch, stage)
            if stage in loads:
                yield Action(Op.LOAD, microbatch, stage)
            yield action
            if stage in has_remote_output:
                yield Action(Op.SEND_ACTIVATION, microbatch, stage)
        elif op.traits.makes_input_gradients:
            if stage in has_remote_output:
                yield Action(Op.RECV_GRADIENT, microbatch, stage)
            yield action
            if stage in has_remote_input:
                yield Action(Op.SEND_GRADIENT, microbatch, stage)
        else:
            yield action


def with_borrowed_weights(order: Iterable[Action], owner: Iterable[Action], link: int = 0) -> Program:
    """Add the borrower's side of a tied-weight link: send gradients at every update, and receive new weights.

    Each forward must use the weight version that the owner's forward used, which is found by following `owner`, the
    owner's order. With several stages per worker, the n-th forwards of owner and borrower may belong to different
    micro-batches, but always to the same batch.
    """
    forwards = _version_of_each_forward(owner)
    taken = 0
    updates: list[int] = []
    for action in order:
        if action.op.traits.begins_graph:
            for _ in range(next(forwards) - taken):
                yield Action(Op.RECV_TIED_WEIGHT, updates[taken], link or None)
                taken += 1
        if action.op is Op.UPDATE:
            yield Action(Op.SEND_TIED_GRADIENT, action.microbatch, link or None)
            updates.append(action.microbatch)
        yield action
    for microbatch in updates[taken:]:
        yield Action(Op.RECV_TIED_WEIGHT, microbatch, link or None)


def _version_of_each_forward(order: Iterable[Action]) -> Iterator[int]:
    """Yield the number of updates that each forward's weights include."""
    updates = 0
    kept_version = None
    for action in order:
        if action.op is Op.UPDATE:
            updates += 1
        elif action.op is Op.KEEP_WEIGHTS:
            kept_version = updates
        elif action.op is Op.DROP_WEIGHTS:
            kept_version = None
        elif action.op.traits.begins_graph:
            yield updates if kept_version is None else kept_version


# Passes for schedules that do not flush: 2BW's delayed weights, and a gradient norm that does not wait.
#
#     stage 0 of 2, 2 micro-batches    F0 F1 B0 F2 B1 U1 F3 B2 B3 U3
#     with_delayed_weights             F0 F1 B0 K2 F2 B1 U1 F3 B2 B3 K3 U3 D3
#     with_lagged_norm                 F0 F1 B0 F2 B1 SN1 U1 F3 B2 B3 SN3 U3 RN1 RN3
#     with_deferred_norm               F0 F1 B0 F2 B1 U1 F3 B2 B3 SN1 U3 SN3 RN1 RN3
#
# A program ends at a drain, and no pass leaves anything pending across it.


def with_delayed_weights(order: Iterable[Action], ends_update: Callable[[int], bool]) -> Program:
    """Make the forwards of update t use the weights W(max(t - 1, 0)), as in PipeDream-2BW (Narayanan et al., 2021).

    W(t - 1) is kept before the first forward that needs it, or before the update that would overwrite it, whichever
    comes first. Later forwards use the kept version even if a newer one exists.

    Raises:
        UserError: a forward runs so far ahead that its version does not exist yet.
    """
    updates = 0
    kept_version = 0
    serves = 0  # the update that the next forward belongs to
    for action in order:
        if action.op is Op.UPDATE:
            updates += 1
            needed = updates
        elif action.op.traits.begins_graph:
            if serves > updates + 1:
                raise UserError(
                    f"{action} would use weights that are {serves - updates} updates stale, but the limit is 1; "
                    "increase --microbatches"
                )
            needed = serves
            serves += ends_update(action.microbatch)
        else:
            needed = kept_version
        if needed > kept_version:
            kept_version = needed
            yield Action(Op.KEEP_WEIGHTS, action.microbatch)
        yield action
    if kept_version:
        yield Action(Op.DROP_WEIGHTS, action.microbatch)


def with_predicted_weights(order: Iterable[Action], ends_update: Callable[[int], bool]) -> Program:
    """Give predicted weights to the forwards that run before the previous update (`stage/weight_prediction.py`).

        U1 F3 B2 F4 B3 U3  ->  D1 U1 F3 B2 P4 F4 B3 D3 U3        two batches per update

    Nothing is predicted before a program's first update, so a resumed run needs no earlier step or clipping factor.
    """
    updates = 0
    serves = 0  # the update that the next forward belongs to
    is_predicted = False
    for action in order:
        if action.op is Op.UPDATE:
            yield Action(Op.DROP_WEIGHTS, action.microbatch)
            updates += 1
            is_predicted = False
        elif action.op.traits.begins_graph:
            if serves > updates > 0 and not is_predicted:
                yield Action(Op.PREDICT_WEIGHTS, action.microbatch)
                is_predicted = True
            serves += ends_update(action.microbatch)
        yield action


def with_lagged_norm(order: Iterable[Action], lag: int) -> Program:
    """Send this worker's gradient norm before every update, and receive the other workers' norms `lag` updates later.

    The norms are received before the update's first backward, since they decide its loss scale. If `lag` is the number
    of workers, PipeDream's first stage has sent its norm before it began that micro-batch, so no worker waits.
    """
    sent = deque[int]()
    for action in order:
        if len(sent) == lag and action.op.traits.makes_input_gradients:
            yield Action(Op.RECV_NORM, sent.popleft())
        if action.op is Op.UPDATE:
            sent.append(action.microbatch)
            yield Action(Op.SEND_NORM, action.microbatch)
        yield action
    for microbatch in sent:
        yield Action(Op.RECV_NORM, microbatch)


def with_deferred_norm(order: Iterable[Action], lag: int) -> Program:
    """Like `with_lagged_norm`, but each update clips by itself, and its norm is sent only before the next update.

    No loss scale depends on the norms, so they are received just before the update that needs them. `lag` is over 1.
    """
    updates = deque[int]()  # those whose norms have yet to be received
    for action in order:
        if action.op is Op.UPDATE:
            if updates:
                yield Action(Op.SEND_NORM, updates[-1])
            if len(updates) == lag:
                yield Action(Op.RECV_NORM, updates.popleft())
            updates.append(action.microbatch)
        yield action
    if updates:
        yield Action(Op.SEND_NORM, updates[-1])
    for microbatch in updates:
        yield Action(Op.RECV_NORM, microbatch)
