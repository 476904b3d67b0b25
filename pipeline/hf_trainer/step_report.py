"""What the ranks of a Trainer agree on after each update."""

from typing import Annotated, NamedTuple

from pipeline.core.agreement import Fold
from pipeline.hf_trainer.trl_metrics import ByBatch


class StepReport(NamedTuple):
    """One rank's view of an update, or the whole job's.

    A pipeline's loss and metrics are given by its first stage, whose micro-batches are the ones that run.

    Attributes:
        checksum: the first batch's checksum, if all ranks have loaded that batch whole; None if checksums differ.
        recorded_in: see `TrainerLoss`.
        live: the pipelines that have made the update.
        weighted_loss: the mean loss times its `weight`.
        metric_sums, metric_weights, metric_minima, metric_maxima: TRL's `MetricTerms`.
        log_sums: the last stages' sums of logged values; see `records.add_log_calls`.
    """

    checksum: Annotated[int | None, Fold.SAME]
    recorded_in: Annotated[frozenset[str], Fold.UNION]
    live: Annotated[frozenset[int], Fold.UNION]
    weighted_loss: Annotated[float, Fold.SUM]
    weight: Annotated[float, Fold.SUM]
    metric_sums: Annotated[ByBatch, Fold.SUM]
    metric_weights: Annotated[ByBatch, Fold.SUM]
    metric_minima: Annotated[ByBatch, Fold.MIN]
    metric_maxima: Annotated[ByBatch, Fold.MAX]
    log_sums: Annotated[ByBatch, Fold.SUM]
