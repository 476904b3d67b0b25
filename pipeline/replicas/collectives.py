"""What a rank asks of all others of its job, by torch.distributed: sums, reports, decisions of one for all.

    sum_over_pipelines   last stages: {"loss": 2.5} {"loss": 1.5}  ─►  {"loss": 4.0} for both
    broadcast_from_zero  rank 0's value, or the UserError that it found, which is then raised on all ranks
    gather_to_zero       everybody's value, on rank 0

Values are JSON, so that tuples come back as lists. In a job that may lose pipelines the coordinator carries them
(`coordinated.py`).
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from typing import Any, Protocol

import torch.distributed as dist

from pipeline.cluster.json_collectives import broadcast_value, gather_values
from pipeline.cluster.world import World
from pipeline.report.training_log import MetricsExchange, SynchronousExchange


class Collectives(Protocol):
    """Ways of one rank to all others; every method is called by all of them, in the same order, and waits.

    Attributes:
        job: the same on all ranks of a job that may go on without some of them.
        late: whether the others are already training; known after `connect`.
        is_leader: whether this rank's is the value that `broadcast_from_zero` hands to all.
        is_elastic: whether the job may go on when this process has ended.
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
        """Joins the others; a second call does nothing. Raises as `World.connect`."""

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]:
        """The sum of each value over the last stages of all pipelines, who all call it; a missing key counts as 0."""

    def sum_over_all(self, sums: dict[str, float]) -> dict[str, float]:
        """The same over all ranks."""

    def from_last_stage(self, value: Any) -> Any:
        """The last stage's `value`; called by all stages of a pipeline."""

    def broadcast_from_zero(self, value: Any) -> Any:
        """Rank 0's `value`."""

    def gather_to_zero(self, value: Any) -> list[Any] | None:
        """Every rank's `value` in the order of ranks, on rank 0 (if that is lost, on the next); None on the others."""

    def reference_value(self, mine: Any) -> Any:
        """The value of one rank, the same for all; for use at the start. Ranks that join later get it, too."""

    def first_problem(self, mine: str | None) -> str | None:
        """The message of the lowest rank that has one; for use at the start. A rank that joins later gets its own."""

    def any_of(self, mine: bool) -> bool:
        """Whether any rank says so, when all have come."""

    def barrier(self) -> None:
        """Returns when all ranks have come."""

    def close(self) -> None:
        """Leaves the others, at the end of a job that went well."""

    # what is said for all

    def is_logging_rank(self) -> bool:
        """Whether the last stage of this pipeline logs for all; waits for nobody."""

    def metrics_channel(self) -> MetricsExchange:
        """The ways between the last stages."""

    def agree_on_run_name(self, own: str) -> str:
        """What the run is called, of what every last stage would call it."""

    # who writes for all; these wait for nobody

    def is_lead_pipeline(self) -> bool:
        """Whether this pipeline acts for all at the start."""

    def is_writer_candidate(self) -> bool:
        """Whether this pipeline is one of those that may come to write checkpoints."""

    def generations(self) -> tuple[int, Mapping[int, int]]:
        """The generation of this pipeline, and those of all."""


class StaticCollectives:
    """Of a job all of whose processes must live."""

    joined_late = is_elastic = False

    def __init__(self, world: World) -> None:
        self.world = world
        self.job = secrets.token_hex(8)
        self.is_leader = world.rank == 0
        self._last_row: Any = None
        self._column: Any = None
        self._connected = False

    def connect(self) -> None:
        world = self.world
        world.connect()
        if self._connected or world.num_pipelines == 1:
            return
        self._connected = True
        stages, pipelines = range(world.num_stages), range(world.num_pipelines)
        backend = "cpu:gloo,cuda:nccl" if world.uses_nccl else "gloo"
        columns = [world.group([world.rank_of(p, s) for p in pipelines], backend) for s in stages]
        self._column = columns[world.stage]
        self._last_row = world.group([world.rank_of(p, world.num_stages - 1) for p in pipelines])

    def column(self) -> dist.ProcessGroup:
        """This stage of all pipelines, of which there are at least two; after `connect`."""
        assert isinstance(self._column, dist.ProcessGroup)
        return self._column

    def last_row(self) -> dist.ProcessGroup:
        """The last stages of all pipelines, of which there are at least two; after `connect`."""
        assert isinstance(self._last_row, dist.ProcessGroup)
        return self._last_row

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]:
        world = self.world
        if world.num_pipelines == 1:
            return dict(sums)
        ranks = [world.rank_of(pipeline, world.num_stages - 1) for pipeline in range(world.num_pipelines)]
        with world.waiting("adding up metrics", ranks):
            return add_rows(gather_values(sums, self.last_row()))

    def sum_over_all(self, sums: dict[str, float]) -> dict[str, float]:
        if self.world.size == 1:
            return dict(sums)
        with self.world.waiting("adding up what was sent", range(self.world.size)):
            return add_rows(gather_values(sums, dist.group.WORLD))

    def from_last_stage(self, value: Any) -> Any:
        world = self.world
        last = world.num_stages - 1
        with world.waiting("a value of the last stage", [world.rank_of(world.pipeline, last)]):
            return broadcast_value(value, world.pipeline_group(), source=last)

    def broadcast_from_zero(self, value: Any) -> Any:
        return self.world.broadcast_from_zero(value)

    def gather_to_zero(self, value: Any) -> list[Any] | None:
        return self.world.gather_to_zero(value)

    def reference_value(self, mine: Any) -> Any:
        return self.broadcast_from_zero(mine)

    def first_problem(self, mine: str | None) -> str | None:
        with self.world.waiting("the checks at the start", range(self.world.size)):
            problems: list[str | None] = gather_values(mine, self._everyone())
        return next((problem for problem in problems if problem is not None), None)

    def _everyone(self) -> dist.ProcessGroup | None:
        return None if self.world.size == 1 else dist.group.WORLD

    def any_of(self, mine: bool) -> bool:
        """Here all must live, so rank 0, who gathers, is among them."""
        self.barrier()
        return True

    def barrier(self) -> None:
        self.world.barrier()

    def close(self) -> None:
        self.world.close()
        self._connected, self._column, self._last_row = False, None, None

    def is_logging_rank(self) -> bool:
        return self.world.pipeline == 0

    def metrics_channel(self) -> MetricsExchange:
        return SynchronousExchange(self.sum_over_pipelines)

    def agree_on_run_name(self, own: str) -> str:
        """Only the one that speaks uses it."""
        return own

    def is_lead_pipeline(self) -> bool:
        return self.world.pipeline == 0

    def is_writer_candidate(self) -> bool:
        return self.world.pipeline == 0

    def generations(self) -> tuple[int, Mapping[int, int]]:
        return 0, {}


def add_rows(rows: Collection[Mapping[str, float]]) -> dict[str, float]:
    """The sum of each value over the rows; a missing key counts as 0."""
    keys = dict.fromkeys(key for row in rows for key in row)
    return {key: float(sum(row.get(key, 0.0) for row in rows)) for key in keys}
