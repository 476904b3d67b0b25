"""After a signal, abandon the updates that cannot finish within --grace, so that the job can still save.

    stage 0    F4 B2 F5 B3 U3 F6 │ B4 F7 B5 B6 B7 U7          four batches per update
                     out of time ┘ nothing of update 7 is computed or applied from here on

Every worker still runs its program to the end, with empty messages, so no transfer or round is left half done. A
static job goes back to its last update. Elastic pipelines have trained batches in no fixed order, so their checkpoint
lists the samples that are missing (`DataPosition.handed_back`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from time import monotonic

from pipeline.replicas.early_stop import BatchGate


@dataclass(frozen=True, kw_only=True)
class HandBackTerms:
    """What the replicas must know of the run to hand work back.

    Attributes:
        microbatches: micro-batches per batch.
        accumulate: batches per update.
        depth: the number of micro-batches that the pipeline may still compute after it has decided to stop.
        has_fixed_order: whether a resumed run can read the samples only in sequence, as with a stream.
        is_out_of_time: whether the given seconds of further work would leave too little time to save.
    """

    microbatches: int
    accumulate: int
    depth: int
    has_fixed_order: bool
    is_out_of_time: Callable[[float], bool]


@dataclass(frozen=True)
class Untrained:
    """The batches of a segment that a stop has left to a resumed run.

    Attributes:
        end: the position in the step schedule, in batches, at which the segment has ended.
        gaps: the global indices of the untrained batches before that end.
    """

    end: int
    gaps: frozenset[int] = frozenset()


class StaticHandBack:
    """The `HandBack` of a static job, whose ranks agree on their last update through the gate."""

    def __init__(self, gate: BatchGate, microbatches: int) -> None:
        self._gate = gate
        self._microbatches = microbatches

    def skips_inputs(self, microbatch: int) -> bool:
        return self._gate.is_handed_back(microbatch // self._microbatches)

    def inputs_are_missing(self, microbatch: int, stage: int | None) -> None:
        """Do nothing: every rank learns from its gate which inputs are skipped."""

    def skips_pass(self, microbatch: int, stage: int | None) -> bool:
        return self.skips_inputs(microbatch)

    def skips_update(self, microbatch: int) -> bool:
        return not self._gate.keep(microbatch // self._microbatches)


class ElasticHandBack:
    """The `HandBack` of one elastic pipeline in one segment.

    The first stage decides before a forward, when no stage can have applied that update. Each later stage learns the
    decision from the empty message, so it sends an empty gradient only to a stage that knows already.

    Args:
        first: the segment's first micro-batch.
        per_update: micro-batches per update.
        depth: the number of micro-batches that the pipeline may still compute after the decision.
        is_out_of_time: whether the given seconds of further work would leave too little time to save.
        on_decision: called once, on the first stage.
    """

    def __init__(
        self,
        *,
        first: int,
        per_update: int,
        depth: int,
        is_out_of_time: Callable[[float], bool],
        on_decision: Callable[[], object],
    ) -> None:
        self._first = first
        self._per_update = per_update
        self._depth = depth
        self._is_out_of_time = is_out_of_time
        self._on_decision = on_decision
        self._has_decided = False
        self._loaded_at = monotonic()
        self._skipped_from: dict[int | None, int] = {}  # stage -> its first micro-batch that is handed back

    @property
    def has_skipped(self) -> bool:
        return bool(self._skipped_from)

    def skips_inputs(self, microbatch: int) -> bool:
        now = monotonic()
        microbatch_s = now - self._loaded_at
        self._loaded_at = now
        if not self._has_decided and self._is_out_of_time(self._depth * microbatch_s):
            self._has_decided = True
            self._on_decision()
        return self._has_decided

    def inputs_are_missing(self, microbatch: int, stage: int | None) -> None:
        first_of_update = microbatch - (microbatch - self._first) % self._per_update
        self._skipped_from.setdefault(stage, first_of_update)

    def skips_pass(self, microbatch: int, stage: int | None) -> bool:
        return microbatch >= self._skipped_from.get(stage, inf)

    def skips_update(self, microbatch: int) -> bool:
        return microbatch >= min(self._skipped_from.values(), default=inf)
