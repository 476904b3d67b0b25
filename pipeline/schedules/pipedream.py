"""PipeDream: forwards and backwards alternate without a flush, and each backward uses the weights of its forward.

Narayanan et al., "PipeDream: Generalized Pipeline Parallelism for DNN Training", SOSP 2019.

    stage 0 of 3    F0 F1 F2 B0 U F3 B1 U F4 B2 U        U: an update, which `passes.py` adds
    stage 1         F0 F1 B0 U F2 B1 U F3 B2 U
    stage 2         F0 B0 U F1 B1 U F2 B2 U

    w(t + 1) = w(t) - lr g(w_0(t - 2), w_1(t - 1), w_2(t))        w_s: the weights of stage s

Weight stashing is in `stage/weights.py`: a forward holds its version, and an update copies a version that is held.
HetPipe and PipeDream-2BW run the same order.

Under 2BW every stage computes w(t + 1) = w(t) - lr g(w(t - 1)), so forwards see an average of replicas one update
later. After a sync point, the first two batches both use the newest weights.
"""

from collections import deque
from collections.abc import Iterable, Iterator

from pipeline.core.actions import Action, Op
from pipeline.schedules.pipeline_spec import PipelineSpec


def pipedream(worker: int, spec: PipelineSpec, feed: Iterable[int]) -> Iterator[Action]:
    """Yield a worker's forwards and backwards."""
    window = pipedream_window(worker, spec)
    in_flight = deque[int]()
    for batch in feed:
        yield Action(Op.FORWARD, batch)
        in_flight.append(batch)
        if len(in_flight) == window:
            yield Action(Op.BACKWARD, in_flight.popleft())
    for batch in in_flight:
        yield Action(Op.BACKWARD, batch)


def pipedream_window(worker: int, spec: PipelineSpec) -> int:
    """Return the micro-batches that a worker has in flight without flushes.

    A worker that is one ahead of the next has no time to spare, so it waits while an activation travels there and its
    gradient back. Each extra batch hides that at one more boundary, the earliest first. Further ones are dealt out in
    the same way, and let the other workers go on while one stalls.

    >>> [pipedream_window(worker, PipelineSpec(stages=4, extra_in_flight=2)) for worker in range(4)]
    [6, 4, 2, 1]
    >>> [pipedream_window(worker, PipelineSpec(stages=4, in_flight=11)) for worker in range(4)]
    [11, 7, 4, 1]
    """
    extra_per_boundary, left_over = divmod(spec.depth - spec.stages, max(1, spec.workers - 1))
    later_boundaries = spec.workers - 1 - worker
    return 1 + later_boundaries * (1 + extra_per_boundary) + max(0, left_over - worker)
