"""What each rank tells the others after an update, and what follows from the reports of all. Both travel as JSON."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from pipeline.api.hf_trainer.trl_metrics import Numbers, TrlMetrics


class StepReport(NamedTuple):
    """One rank's view of an update.

    Attributes:
        loss: the mean of its pipeline.
        weight: of that mean; None except on the first stage, whose micro-batches are the ones that run.
        checksum: of the first batch that this rank has loaded.
        left_out: see `TrainerLoss`.
        sizes: for TRL, on the first stage: each micro-batch's number, the index of its batch, and its `sizes_of`.
        metrics: for TRL, on the last stage: each micro-batch's number and metrics.
    """

    pipeline: int
    loss: float
    weight: float | None
    checksum: int
    left_out: list[str]
    sizes: list[tuple[int, int, Numbers]]
    metrics: list[tuple[int, Numbers]]


class StepSummary(NamedTuple):
    """An update of the whole job.

    Attributes:
        live: the pipelines that have made it.
        trl_metrics: those of each batch.
    """

    loss: float
    live: list[int]
    batches_differ: bool
    left_out: list[str]
    trl_metrics: list[Numbers]


def summarise(rows: Sequence[Any], trl_metrics: TrlMetrics | None) -> StepSummary:
    """Return the summary of the live ranks' `StepReport`s."""
    reports = [StepReport(*row) for row in rows]
    total_weight = sum(report.weight or 0.0 for report in reports)
    total_loss = sum(report.loss * report.weight for report in reports if report.weight)
    return StepSummary(
        loss=total_loss / (total_weight or 1.0),
        live=[report.pipeline for report in reports if report.weight is not None],
        batches_differ=len({report.checksum for report in reports}) > 1,
        left_out=sorted({name for report in reports for name in report.left_out}),
        trl_metrics=[] if trl_metrics is None else list(map(trl_metrics.of_batch, _by_batch(reports))),
    )


def _by_batch(reports: Sequence[StepReport]) -> list[list[tuple[Numbers, Numbers]]]:
    """Return the sizes and the metrics of each batch's micro-batches. One without labels has no metrics."""
    metrics = {(report.pipeline, number): values for report in reports for number, values in report.metrics}
    batches = defaultdict(list)
    for report in reports:
        for number, batch, sizes in report.sizes:
            batches[batch].append((sizes, metrics.get((report.pipeline, number), {})))
    return [batches[index] for index in sorted(batches)]
