"""Job-wide collectives for small values (metrics, reports, the leader's decisions), and their static implementation.

    agree                every rank's record, folded field by field (`core/agreement.py`), on all ranks
    broadcast_from_zero  rank 0's value; a UserError is raised on all ranks
    gather_to_zero       every rank's value, on rank 0

Values travel as JSON, so tuples come back as lists. A static job uses torch.distributed, an elastic job the coordinator
(`elastic_collectives.py`).
"""

import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, NamedTuple, Protocol

import torch.distributed as dist

from pipeline.cluster.json_collectives import broadcast_value, reduce_values
from pipeline.cluster.world import World
from pipeline.core.agreement import Fold, decode_record, encode_record, fold_records
from pipeline.errors import Fenced, UserError
from pipeline.report.training_log import MetricsExchange, SynchronousExchange
from pipeline.transport.gloo_wait import GlooWait


class Sums(NamedTuple):
    """Quantities whose names are known only at run time, such as a criterion's metrics."""

    by_name: Annotated[dict[str, float], Fold.SUM]


class Problem(NamedTuple):
    """The text of an error or a warning."""

    text: Annotated[str | None, Fold.FIRST]


class Done(NamedTuple):
    """Whether the rank that was to do something for all has done it, and was not lost meanwhile."""

    is_done: Annotated[bool, Fold.ANY]


class _MainRank(NamedTuple):
    candidate: Annotated[tuple[bool, int] | None, Fold.MIN]  # (is off the chief's host, rank); the lowest wins


class _Outcome(NamedTuple):
    text: Annotated[str | None, Fold.FIRST] = None
    error: Annotated[str | None, Fold.FIRST] = None


class Collectives(Protocol):
    """Collectives over all ranks of a job. Unless noted, all ranks call each method in the same order, and it blocks.

    Attributes:
        job: an id of the job; in an elastic job the same on all ranks.
        joined_late: whether the job was already training when this rank joined; known after `connect`.
        is_leader: whether this rank is the source of `broadcast_from_zero`.
        is_elastic: whether the job can continue without this process.
    """

    world: World
    job: str

    @property
    def joined_late(self) -> bool: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def is_elastic(self) -> bool: ...

    def connect(self) -> None:
        """Connect to the other ranks; a second call does nothing. Raises as `World.connect`."""

    def agree[Record: tuple[Any, ...]](
        self, record: Record, *, last_stages: bool = False, patient: bool = False, if_cut_off: Record | None = None
    ) -> Record:
        """Return the fold of all live ranks' records, which are of one class; see `pipeline.core.agreement`.

        Args:
            last_stages: agree among the last stages, which alone call this.
            patient: at start-up; the wait can be interrupted, and a timeout names the phases that have stalled.
            if_cut_off: what to return instead of raising the errors below, where the pipeline's other stages might not
                raise them. All stages then meet the error at their next request for a batch.

        Raises:
            Fenced, CoordinatorLost, TooFewReplicas: this rank is cut off from an elastic job.
        """

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]:
        """Agree on `Sums` among the last stages; a rank that is cut off gets its own sums."""

    def sum_over_all(self, sums: dict[str, float]) -> dict[str, float]:
        """Agree on `Sums` among all ranks; a rank that is cut off gets its own sums."""

    def from_last_stage(self, value: Any) -> Any:
        """Return the last stage's `value`; called by all stages of one pipeline."""

    def broadcast_from_zero(self, value: Any) -> Any:
        """Return the leader's `value`, or raise it if it is a `UserError`."""

    def gather_to_zero(self, value: Any) -> list[Any] | None:
        """Return all ranks' values in rank order on the lowest live rank, and None on the others."""

    def reference_value(self, value: Any) -> Any:
        """Return one rank's value, the same on all ranks, including ranks that join later; for use at start-up."""

    def first_problem(self, value: str | None) -> str | None:
        """Agree on a `Problem` at start-up. A rank that joins late, or is fenced, gets its own value."""

    def barrier(self) -> None:
        """Wait for all ranks."""

    def close(self) -> None:
        """Disconnect at the end of a successful job."""

    # logging

    def is_logging_rank(self) -> bool:
        """Return whether this pipeline's last stage logs for the job; does not block."""

    def metrics_channel(self) -> MetricsExchange:
        """Return the channel through which the last stages exchange metrics."""

    def agree_on_run_name(self, proposal: str) -> str:
        """Return the run's name, given this last stage's proposal."""

    # checkpoint writers; these do not block

    def is_lead_pipeline(self) -> bool:
        """Return whether this pipeline does the job's one-time set-up, such as locking the checkpoint directory."""

    def is_in_contact(self) -> bool:
        """Return whether this rank knows that its job is still running; safe to call from any thread."""

    def is_writer_candidate(self) -> bool:
        """Return whether this pipeline writes the checkpoints, or stands by to take that over."""

    def generations(self) -> tuple[int, Mapping[int, int]]:
        """Return this pipeline's generation, and the generations of all pipelines."""


class StaticCollectives:
    """`Collectives` over torch.distributed, for a job that needs all its ranks."""

    joined_late = is_elastic = False

    def __init__(self, world: World) -> None:
        self.world = world
        self.job = secrets.token_hex(8)
        self.is_leader = world.rank == 0
        self._end_rows: dict[int, Any] = {}  # local index of a first or last worker -> its group across pipelines
        self._replica_groups: dict[tuple[int, ...], Any] = {}  # each pipeline's worker -> their process group
        self._connected = False

    def connect(self) -> None:
        world = self.world
        world.connect()
        if self._connected or world.num_pipelines == 1:
            return
        self._connected = True
        pipelines = range(world.num_pipelines)
        ends = [-1]
        if world.placement.is_rectangle:
            for stage in range(world.num_stages):
                self.replica_group([stage] * world.num_pipelines)
            if world.num_stages > 1:
                ends = [0, -1]
        for end in ends:
            self._end_rows[end % world.num_stages] = world.group([world.rank_of(p, end) for p in pipelines])

    def replica_group(self, workers: Sequence[int]) -> Any:
        """Return the group of one worker per pipeline. All ranks must first request the groups in the same order."""
        world = self.world
        key = tuple(workers)
        if key not in self._replica_groups:
            ranks = [world.rank_of(pipeline, worker) for pipeline, worker in enumerate(workers)]
            self._replica_groups[key] = world.group(ranks, "cpu:gloo,cuda:nccl" if world.uses_nccl else "gloo")
        return self._replica_groups[key]

    def column(self) -> dist.ProcessGroup:
        """Return the group of this stage's replicas; needs `connect` and at least two pipelines of equal depth."""
        group = self._replica_groups[(self.world.stage,) * self.world.num_pipelines]
        assert isinstance(group, dist.ProcessGroup)
        return group

    def last_row(self) -> dist.ProcessGroup:
        """Return the group of all last stages; needs `connect` and at least two pipelines."""
        group = self._end_rows[self.world.last_worker]
        assert isinstance(group, dist.ProcessGroup)
        return group

    def agree[Record: tuple[Any, ...]](
        self, record: Record, *, last_stages: bool = False, patient: bool = False, if_cut_off: Record | None = None
    ) -> Record:
        world = self.world
        ranks: Sequence[int] = range(world.size)
        if last_stages:
            ranks = [world.last_rank_of(pipeline) for pipeline in range(world.num_pipelines)]
        if len(ranks) == 1:
            return record

        group = self.last_row() if last_stages else world.job_group
        awaited = f"the agreement on {type(record).__name__}"
        if patient:
            assert not last_stages, "the barrier needs all ranks"
            world.barrier(awaited)
        with world.waiting(awaited, ranks), GlooWait(group, world.timeout_s):
            values = reduce_values(encode_record(record), group, _fold_or_refuse)
        return decode_record(type(record), values)

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]:
        return self.agree(Sums(dict(sums)), last_stages=True).by_name

    def sum_over_all(self, sums: dict[str, float]) -> dict[str, float]:
        return self.agree(Sums(dict(sums))).by_name

    def from_last_stage(self, value: Any) -> Any:
        world = self.world
        last = world.last_worker
        group = world.pipeline_group()
        awaited = [world.rank_of(world.pipeline, last)]
        with world.waiting("a value of the last stage", awaited), GlooWait(group, world.timeout_s):
            return broadcast_value(value, group, source=last)

    def broadcast_from_zero(self, value: Any) -> Any:
        return self.world.broadcast_from_zero(value)

    def gather_to_zero(self, value: Any) -> list[Any] | None:
        return self.world.gather_to_zero(value)

    def reference_value(self, value: Any) -> Any:
        return self.broadcast_from_zero(value)

    def first_problem(self, value: str | None) -> str | None:
        return self.agree(Problem(value), patient=True).text

    def barrier(self) -> None:
        self.world.barrier()

    def close(self) -> None:
        self.world.close()
        self._connected = False
        self._replica_groups = {}
        self._end_rows = {}

    def is_logging_rank(self) -> bool:
        return self.world.pipeline == 0

    def metrics_channel(self) -> MetricsExchange:
        return SynchronousExchange(self)

    def agree_on_run_name(self, proposal: str) -> str:
        """Return the proposal itself: the logging rank never changes, and only it uses the name."""
        return proposal

    def is_lead_pipeline(self) -> bool:
        return self.world.pipeline == 0

    def is_in_contact(self) -> bool:
        return True

    def is_writer_candidate(self) -> bool:
        return self.world.pipeline == 0

    def generations(self) -> tuple[int, Mapping[int, int]]:
        return 0, {}


def _fold_or_refuse(messages: Sequence[Any]) -> list[Any]:
    try:
        return fold_records(messages)
    except ValueError as error:
        raise UserError(f"the ranks cannot agree: {error}; all must make the same calls, in the same order") from None


def main_rank(collectives: Collectives, chief: str | None, *, is_candidate: bool = True) -> int | None:
    """Agree on the lowest live candidate on the `chief` host, else the lowest; None if there is no candidate.

    A rank that is cut off from the job knows only of itself.
    """
    world = collectives.world
    local = _MainRank(None)
    if is_candidate:
        is_away = world.places[world.rank].host != chief
        local = _MainRank((is_away, world.rank))
    chosen = collectives.agree(local, if_cut_off=local).candidate
    if chosen is None:
        return None
    _, rank = chosen
    return rank


def text_of_one_rank(collectives: Collectives, outcome: str | UserError | None) -> str | None:
    """Return the text that one rank gives, or raise its error on all; None if no live rank gives either.

    The others wait for as long as that rank reports start-up progress. A rank that is fenced gets its own outcome.
    """
    agreed = _Outcome(error=str(outcome)) if isinstance(outcome, UserError) else _Outcome(text=outcome)
    with suppress(Fenced):  # the training loop raises `Fenced` again
        agreed = collectives.agree(agreed, patient=True)
    if agreed.error is not None:
        raise UserError(agreed.error)
    return agreed.text
