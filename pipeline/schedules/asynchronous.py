"""Passes for schedules that do not flush: 2BW's delayed weights, and a gradient norm that does not wait.

    stage 0 of 2, 2 micro-batches    F0 F1 B0 F2 B1 U1 F3 B2 B3 U3
    with_delayed_weights             F0 F1 B0 K2 F2 B1 U1 F3 B2 B3 K3 U3 D3
    with_lagged_norm                 F0 F1 B0 F2 B1 SN1 U1 F3 B2 B3 SN3 U3 RN1 RN3

A program ends at a drain, and neither pass leaves anything pending across it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from pipeline.core.actions import Action, Op
from pipeline.errors import UserError
from pipeline.schedules.orders import Program


def with_delayed_weights(order: Iterable[Action], ends_update: Callable[[int], bool]) -> Program:
    """Make the forwards of update t use the weights W(max(t - 1, 0)), as in PipeDream-2BW (Narayanan et al., 2021).

    W(t - 1) is kept before the first forward that needs it, or before the update that would overwrite it, whichever
    comes first. Later forwards use the kept version even if a newer one exists.

    Raises:
        UserError: a forward runs so far ahead that its version does not exist yet.
    """
    updates = kept = serves = 0  # `kept` and `serves` number the update of the kept version, and of the next forward
    for action in order:
        if action.op is Op.UPDATE:
            updates += 1
            needed = updates
        elif action.op.traits.begins_graph:
            if serves > updates + 1:
                raise UserError(
                    f"{action} runs {serves - updates} updates ahead, but delayed weights allow 1; give more "
                    "--microbatches"
                )
            needed = serves
            serves += ends_update(action.microbatch)
        else:
            needed = kept
        if needed > kept:
            kept = needed
            yield Action(Op.KEEP_WEIGHTS, action.microbatch)
        yield action
    if kept:
        yield Action(Op.DROP_WEIGHTS, action.microbatch)


def with_lagged_norm(order: Iterable[Action], lag: int) -> Program:
    """Send this worker's gradient norm before every update, and receive the others' `lag` updates later.

    They are received before the update's first backward, since they decide its loss scale. If `lag` is the number of
    workers, the first stage of PipeDream has sent its norm before it began that micro-batch, so no worker waits.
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
