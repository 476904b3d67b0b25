"""Check the passes of a user's schedule, and describe a mistake in the terms in which the schedule was written."""

from collections import deque
from collections.abc import Iterable, Sequence

from pipeline.core.actions import Action, Op
from pipeline.schedules.pipeline_spec import PipelineSpec

FORWARD = "forward"
BACKWARD = "backward"
WEIGHT_GRADIENTS = "weight gradients"
PASSES = {
    Op.FORWARD: (FORWARD,),
    Op.BACKWARD: (BACKWARD, WEIGHT_GRADIENTS),
    Op.BACKWARD_INPUTS: (BACKWARD,),
    Op.BACKWARD_WEIGHTS: (WEIGHT_GRADIENTS,),
}
Pass = tuple[str, int, int]  # (kind, micro-batch, stage)


def fault_in(orders: Sequence[Sequence[Action]], spec: PipelineSpec, feed: Sequence[int]) -> str:
    """Describe why the workers' orders cannot train the micro-batches in `feed`, with the remedy; "" if they can."""
    for worker, order in enumerate(orders):
        for action in order:
            if not isinstance(action, Action):
                return f"worker {worker}'s order yields {action!r:.60}; yield values such as Action(Op.FORWARD, 0)"
        for stage in spec.stages_of(worker).values():
            for kind in (FORWARD, BACKWARD, WEIGHT_GRADIENTS):
                numbers = [number for found, number, at in _passes(order, worker) if (found, at) == (kind, stage)]
                if numbers != list(feed):  # an update follows the last micro-batch, and messages arrive in order
                    return (
                        f"stage {stage} computes the {kind} of the micro-batches {numbers}, but the feed is "
                        f"{list(feed)}; compute each once, in the feed's order"
                    )
    return _deadlock(orders, spec.stages)


def _passes(order: Iterable[Action], worker: int) -> list[Pass]:
    return [
        (kind, action.microbatch, action.stage_on(worker)) for action in order for kind in PASSES.get(action.op, ())
    ]


def _needs(due: Pass, stages: int) -> list[Pass]:
    kind, number, stage = due
    if kind == FORWARD:
        return [(FORWARD, number, stage - 1)] if stage else []
    if kind == WEIGHT_GRADIENTS:
        return [(BACKWARD, number, stage)]
    from_next_stage = [(BACKWARD, number, stage + 1)] if stage + 1 < stages else []
    return [(FORWARD, number, stage), *from_next_stage]


def _deadlock(orders: Sequence[Sequence[Action]], stages: int) -> str:
    queues = [deque(_passes(order, worker)) for worker, order in enumerate(orders)]
    done: set[Pass] = set()
    has_moved = True
    while has_moved:
        has_moved = False
        for queue in queues:
            while queue and done.issuperset(_needs(queue[0], stages)):
                done.add(queue.popleft())
                has_moved = True
    waits = []
    for due, *_ in filter(None, queues):
        kind, number, stage = next(need for need in _needs(due, stages) if need not in done)
        waits.append(f"stage {due[2]} waits for stage {stage}'s {kind} of micro-batch {number}")
    if not waits:
        return ""
    return f"the schedule deadlocks: {', and '.join(waits)}; let no stage keep more in flight than the stage before it"
