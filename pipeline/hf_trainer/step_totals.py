"""What the ranks of a Trainer agree on before each update: totals of the batches, of which each rank reads a share."""

import math
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from pipeline.core.agreement import Fold
from pipeline.hf_trainer.batches import Division, Step, Total, Usage
from pipeline.hf_trainer.trl_metrics import ByBatch


class StepTotals(NamedTuple):
    """One rank's view of an update's batches, or the whole job's. A pipeline's numbers are given by its first stage.

    Attributes:
        needs_loss_at_once: whether the program may look at the update's results before Trainer's loop logs.
        order: a checksum of the samples' indices; None if it differs between the ranks.
        digests: as in `Shares`; None if they differ between the ranks.
        items: Trainer's `num_items_in_batch`.
        sums, minima, maxima: each batch's totals, and the smallest and the largest count in one of its samples.
        shapes: the largest size of each batch's main input in every dimension after the first.
    """

    needs_loss_at_once: Annotated[bool, Fold.ANY]
    order: Annotated[int | None, Fold.SAME] = 0
    digests: Annotated[list[int | None] | None, Fold.SAME] = []  # noqa: RUF012
    items: Annotated[float, Fold.SUM] = 0.0
    sums: Annotated[ByBatch, Fold.SUM] = {}  # noqa: RUF012
    minima: Annotated[ByBatch, Fold.MIN] = {}  # noqa: RUF012
    maxima: Annotated[ByBatch, Fold.MAX] = {}  # noqa: RUF012
    shapes: Annotated[ByBatch, Fold.MAX] = {}  # noqa: RUF012

    @staticmethod
    def of(step: Step, division: Division, *, is_first_stage: bool) -> StepTotals:
        if step.shares is None:
            return StepTotals(step.needs_loss_at_once)
        totals = StepTotals(step.needs_loss_at_once, step.shares.order, step.shares.digests)
        if not is_first_stage:
            return totals
        totals = totals._replace(items=step.items or 0.0, sums={}, minima={}, maxima={}, shapes={})
        for index, batch in enumerate(step.batches):
            if not step.shares.samples[index]:
                continue
            total = division.total_of(batch)
            usage = step.shares.usage[index]
            totals.sums[index] = {
                "samples": step.shares.size_of(index, batch),
                "count": total.counted,
                "flos": usage.flos,
                "tokens": usage.tokens,
                "elements": math.prod(usage.shape),
                "rows": math.prod(usage.shape[:1]),
            }
            totals.minima[index] = {"count": total.least}
            totals.maxima[index] = {"count": total.most}
            totals.shapes[index] = {str(dimension): size for dimension, size in enumerate(usage.shape[1:])}
        return totals

    def total_of(self, index: int) -> Total:
        if index not in self.sums:  # only a later stage, whose data differ, has this batch
            return Total(samples=1, counted=0.0)
        sums = self.sums[index]
        return Total(round(sums["samples"]), sums["count"], self.minima[index]["count"], self.maxima[index]["count"])

    def usage(self, *, is_packed: bool, counts_padding: bool) -> Usage:
        """Return the counts of a single process, which pads a batch's rows to the longest unless it packs them."""
        flos = 0.0
        tokens = 0
        for index, sums in self.sums.items():
            elements = round(sums["elements"]) or 1
            padded = elements
            if not is_packed:
                padded = round(sums["rows"] * math.prod(self.shapes[index].values())) or 1
            flos += sums["flos"] * padded / elements
            if counts_padding:
                tokens += round(sums["tokens"]) * padded // elements
            else:
                tokens += round(sums["tokens"])
        return Usage(flos, tokens)


def usage_of(trainer: Any, inputs: Mapping[str, Any]) -> Usage:
    """Return what Trainer's loop is going to count for a batch."""
    state = trainer.state
    tokens_before = state.num_input_tokens_seen
    trainer._track_num_input_tokens(inputs)
    tokens = state.num_input_tokens_seen - tokens_before
    state.num_input_tokens_seen = tokens_before
    return Usage(float(trainer.floating_point_ops(inputs)), tokens, main_shape(trainer, inputs))


def main_shape(trainer: Any, inputs: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the shape of the input whose elements Trainer counts."""
    main_input = dict(inputs.items()).get(getattr(trainer.model, "main_input_name", "input_ids"))
    return tuple(getattr(main_input, "shape", ()))
