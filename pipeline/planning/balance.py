"""The automatic partition: balance the stages of a given layout by the planner's cost model (`cost_tables.py`).

The slowest stage limits a pipeline's throughput. As in PipeDream (Narayanan et al., 2019, section 3.1), dynamic
programming finds the partition that minimises the slowest stage's time and fits in memory. Stages also wait for each
other's transfers, so another partition is chosen if it makes the time of the whole pipeline clearly shorter.

`LayoutCosts.balanced` makes that choice for start-up, `heturun simulate`, `heturun plan`, --replan and --split.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from pipeline.core.io.formatting import numeric_table
from pipeline.models.partition import block_rows, milliseconds, stage_ranges
from pipeline.planning.cost_tables import CostTables, Floats
from pipeline.planning.dp_partition import balanced_partition
from pipeline.planning.layout_time import predicted_efficiency
from pipeline.planning.partition_search import Counts, best_partition
from pipeline.planning.problem import MIN_GAIN, Assignment, Problem, Proposal
from pipeline.planning.sample_efficiency import Efficiency
from pipeline.planning.steady_time import SteadyTimes
from pipeline.planning.step_time import StepTimes

MAX_LOAD = 0.85  # largest share of a device's memory; the rest is for the runtime, fragmentation and estimation error


@dataclass(frozen=True)
class StageCost:
    """The seconds per batch of the stage from block `first` to block `last`.

    Attributes:
        compute_s: forwards and backwards, with a flushed schedule's bubble.
        transfer_s: how much longer the stage takes because its links cannot keep up.
        update_s, averaging_s: the optimiser step, and the device's work to average with the other replicas.
    """

    first: str
    last: str
    compute_s: float
    transfer_s: float
    update_s: float = 0.0
    averaging_s: float = 0.0

    @property
    def total_s(self) -> float:
        return self.compute_s + self.update_s + self.averaging_s + self.transfer_s


class LayoutCosts:
    """The cost of every partition of one layout, under the problem's only strategy.

    Args:
        assignment: a row for each stage of the model; a worker with several stages appears in several rows.
        replicas: the number of pipelines in the job, if `assignment` holds only one of them.
    """

    def __init__(self, problem: Problem, assignment: Assignment, *, replicas: int = 0) -> None:
        (strategy,) = problem.strategies
        self._tables = CostTables(problem, strategy)
        self._assignment = assignment
        self._replicas = replicas or len(assignment[0])
        self._times = self._tables.slowest_times(assignment, replicas=replicas)
        self._blocks = problem.kinds[0].costs[strategy.microbatches]
        self._spec = strategy.spec(len(assignment) // strategy.stages_per_worker)

    @cached_property
    def step_times(self) -> StepTimes:
        """The times of whole batches, for a schedule that flushes."""
        rows = self._assignment[: self._spec.workers]
        return StepTimes(self._tables.problem, self._tables.strategy, rows, replicas=self._replicas)

    def first_guess(self) -> Counts | None:
        """Return the partition whose slowest stage is fastest; None if none fits the memory of the problem."""
        return None if balanced_partition(self._times) is None else counts_of(self._times)

    def balanced(self, loads: Floats | None = None, load: Callable[[Counts], float] = lambda counts: 0.0) -> Counts:
        """Return the blocks per stage that minimise the time of the slowest stage; there must be enough blocks.

        That partition is then improved by the time of a whole batch.

        Args:
            loads: (stage, i, j) shares of the devices' memory. No stage then takes more than `MAX_LOAD`, or, if that is
                impossible, more than the lowest achievable peak.
            load: partition -> the memory share of its fullest device, which the improvement bounds in the same way.
        """
        times = self._times
        if loads is not None:
            least = max(loads[stage, i, j] for stage, (i, j) in enumerate(stage_ranges(counts_of(loads))))
            times = np.where(loads <= max(MAX_LOAD, least), times, np.inf)
        counts = counts_of(times)
        if not self._spec.v_shaped:
            return self._refined(counts, times)
        limit = max(MAX_LOAD, load(counts))
        return self.step_times.improved(counts, lambda candidate: load(candidate) <= limit)

    def _refined(self, counts: Counts, times: Floats) -> Counts:
        """Return the partition with the shortest batch if that is clearly shorter than under `counts`, else `counts`.

        Args:
            times: (stage, i, j) seconds per batch, infinite for the stages that do not fit.
        """
        may_hold = np.isfinite(times)
        spans_updates = self._tables.spans_updates(self._assignment, replicas=self._replicas)
        if all(spans_updates[stage, i, j] for stage, (i, j) in enumerate(stage_ranges(counts))):
            may_hold &= spans_updates

        def fits(candidate: Counts) -> bool:
            return all(may_hold[stage, i, j] for stage, (i, j) in enumerate(stage_ranges(candidate)))

        if len(counts) == 1:
            return counts
        if self._steady_times is not None:
            best = best_partition(counts, self._steady_times.seconds, fits)
        else:
            best = self.step_times.improved(counts, fits)
        return best if self.batch_s(best) * MIN_GAIN < self.batch_s(counts) else counts

    def efficiency(self, counts: Sequence[int]) -> Efficiency:
        """Return the sample efficiency of the whole layout, with rounds as long as the time model predicts."""
        rows = self._assignment[: self._spec.workers]
        proposal = Proposal(self._tables.strategy, rows, tuple(counts), batches_per_s=0.0)
        return predicted_efficiency(self._tables.problem, proposal)

    def batch_s(self, counts: Sequence[int]) -> float:
        """Return the predicted seconds per batch of the slowest pipeline."""
        if self._steady_times is None:
            return self.step_times.seconds(counts)
        return float(self._steady_times.seconds(np.array([counts]))[0])

    @cached_property
    def _steady_times(self) -> SteadyTimes | None:
        if self._tables.strategy.definition.flushes:
            return None
        return SteadyTimes(self._tables, self._assignment, replicas=self._replicas)

    def stages(self, counts: Sequence[int]) -> tuple[StageCost, ...]:
        """Return the cost of each stage of a partition, on the slowest of its devices."""
        tables = self._tables
        stage_costs = []
        averaging = tables.averaging(self._replicas)
        for stage, (i, j) in enumerate(stage_ranges(counts)):
            updates = tables.updates(stage, len(counts))
            parts = np.stack([tables.passes(stage, len(counts)), updates, averaging], axis=-1)[:, i, j]
            kinds = {tables.problem.devices[number][1] for number in self._assignment[stage]}
            compute_s, update_s, averaging_s = max((parts[kind].tolist() for kind in kinds), key=sum)
            transfer_s = max(0.0, float(self._times[stage, i, j]) - compute_s - update_s - averaging_s)
            names = self._blocks[i].name, self._blocks[j - 1].name
            stage_costs.append(StageCost(*names, compute_s, transfer_s, update_s, averaging_s))
        return tuple(stage_costs)

    def table(self, counts: Sequence[int]) -> str:
        """Format the measured blocks, and the time per batch of the stages made of them, as plain-text tables."""
        owner = ["stage", *(str(stage) for stage, count in enumerate(counts) for _ in range(count))]
        blocks = [(*row, stage) for row, stage in zip(block_rows(self._blocks), owner, strict=True)]
        stages = self.stages(counts)
        rows: list[tuple[str, ...]] = [("stage", "blocks", "compute", "update", "averaging", "transfer", "total")]
        for number, (cost, count) in enumerate(zip(stages, counts, strict=True)):
            seconds = cost.compute_s, cost.update_s, cost.averaging_s, cost.transfer_s, cost.total_s
            rows.append((f"{number}: {cost.first} .. {cost.last}", str(count), *map(milliseconds, seconds)))
        summary = f"imbalance (slowest stage / mean): {imbalance(stages):.2f}"
        if self._spec.v_shaped:  # the stages of a V-shaped schedule need not be equal
            summary = f"predicted time of a batch: {milliseconds(self.batch_s(counts))}"
        return f"{numeric_table(blocks)}\n\n{numeric_table(rows)}\n{summary}"


def counts_of(costs: Floats) -> tuple[int, ...]:
    """Return the blocks per stage that minimise the largest of the stages' costs, (stage, i, j)."""
    ends = balanced_partition(costs)
    assert ends is not None, "there are enough blocks"
    return tuple(end - start for start, end in zip((0, *ends), ends, strict=False))


def imbalance(stages: Sequence[StageCost]) -> float:
    """Return the slowest stage's time divided by the mean: 1 is perfect, 2 means that stages idle half the time."""
    total = sum(stage.total_s for stage in stages)
    return max(stage.total_s for stage in stages) * len(stages) / total if total > 0 else 1.0
