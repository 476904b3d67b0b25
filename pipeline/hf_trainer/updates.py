"""The updates of a Trainer: its batches as this pipeline's micro-batches, and the loss of all pipelines.

The ranks agree twice: on `StepTotals` in the vote before an update, and on a `StepReport` in the vote after Trainer's
callbacks. Where the program may look at the results in between, the report gets an agreement of its own.
"""

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from pipeline.core.agreement import decode_inner_record, encode_record
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.frontend.loss.mean import Mean
from pipeline.hf_trainer.batches import Division, Part, Shares, Step, Total, shares
from pipeline.hf_trainer.differing_data import COPIES, DATA_DIFFER, FirstSamples, TrainingData, Verdict, judge
from pipeline.hf_trainer.exchange import COPIED_ELEMENTS, digest
from pipeline.hf_trainer.forward_passes import ForwardPasses
from pipeline.hf_trainer.gradients import UpdateGradients
from pipeline.hf_trainer.loss import Collected, TrainerLoss
from pipeline.hf_trainer.loss_mean import LossKind
from pipeline.hf_trainer.records import add_log_calls, mean_log_calls
from pipeline.hf_trainer.step_report import StepReport
from pipeline.hf_trainer.step_totals import StepTotals
from pipeline.hf_trainer.trl_metrics import ByBatch, MetricTerms, sizes_of
from pipeline.models.checksums import checksum_of_inputs
from pipeline.models.tensor_access import tensors_in
from pipeline.stepped.job import SteppedJob
from pipeline.unchanged.hidden_group import group_hidden
from pipeline.unchanged.trainer_program import is_trainer_program

logger = get_logger(__name__, rank_zero_only=True)


class LocalUpdate(NamedTuple):
    """One pipeline's part of an update: its batches and micro-batches, their mean loss, and what they have recorded."""

    step: Step
    totals: StepTotals
    parts: list[Part]
    loss: float
    collected: Collected


class Updates:
    """Makes the updates of a job that has started; all ranks call each method.

    Args:
        accumulate: the number of batches in a full update.
        must_split: whether the user has asked for micro-batches, even if they change the loss.
        first_pipelines: the number of pipelines with which the job began, before any relaunch.

    Attributes:
        live: the pipelines that have made the last update.
        was_skipped: whether the last update was skipped after an overflow.
        why_one_ranks_batches: the reason for `uses_one_ranks_batches`, if that is true.
        due_report: this rank's report on the last update, until the ranks have agreed on the report.
        loss: the loss of the last update's global batches; known once the ranks have agreed on the report.
        log_calls: what `compute_loss` would have passed to `self.log` for those whole batches; known when `loss` is.
    """

    def __init__(
        self,
        loop: SteppedJob,
        loss: TrainerLoss,
        passes: ForwardPasses,
        kind: LossKind,
        *,
        accumulate: int,
        must_split: bool,
        first_pipelines: int,
    ) -> None:
        self.live = list(range(loop.world.num_pipelines))
        self.was_skipped = False
        self.why_one_ranks_batches = DATA_DIFFER
        self.due_report: StepReport | None = None
        self.loss = 0.0
        self.log_calls: list[dict[str, Any]] = []
        self._loop = loop
        self._world = loop.world
        self._loss = loss
        self._peers = loop.peers
        self._passes = passes
        self._mean = kind.mean
        self._labels = kind.labels
        self._division = Division(
            kind.count,
            min_samples=loop.least_samples,
            compares_samples=kind.mean is Mean.EVEN_BATCHES and kind.counts is None,
            counts=kind.counts if loop.checks_batches else None,
            sum_divisor=first_pipelines if kind.mean is Mean.SUM else None,
        )
        self._accumulate = accumulate
        self._must_split = must_split
        self._microbatch_numbers = itertools.count()
        self._recorded_in_state: set[str] = set()  # what any rank's loss has recorded in `trainer.state` so far
        self._compared_data: TrainingData | None = None
        self._verdict: Verdict | None = None  # verdict on `_compared_data`, if they differ between the ranks
        self._has_one_order = False  # whether the ranks' samplers are known to have agreed so far
        loop.allow_accumulation(accumulate)
        if self._divides_batches and loss.has_labels:
            logger.info(f"the loss of a batch is {kind.mean.value}; if that is wrong, set trainer.loss_is_mean_over")
        if self._world.num_pipelines > 1 and kind.mean in (Mean.NONE, Mean.CHOSEN):
            blind = "torch.distributed and Accelerate" if is_trainer_program() else "Accelerate"
            self._peers.warn_once(
                f"the loss is not a mean, and cannot see other ranks through {blind}, so it gathers fewer negatives "
                "that way than it would with DDP; if it gathers any, use one pipeline"
            )

    @property
    def _divides_batches(self) -> bool:
        return self._loop.batch.max_microbatches * self._world.num_pipelines > 1

    def run(self, step: Step, data: TrainingData, gradients: UpdateGradients) -> LocalUpdate:
        """Make this pipeline's part of an update, inside `SteppedJob.call`.

        Raises:
            UserError: before the first update on `data`, if the ranks' data differ in a way that cannot be trained on.
        """
        loop = self._loop
        own_totals = StepTotals.of(step, self._division, is_first_stage=self._world.stage == 0)
        agreed = loop.before_step(loop.batch.global_size * self._accumulate, encode_record(own_totals))
        totals = decode_inner_record(StepTotals, agreed)
        if data is not self._compared_data:
            self._compare_data(data, step, totals)
        elif self._has_one_order and totals.order is None:
            self._has_one_order = False
            self._judge(data)
        elif totals.digests is None and not self.data_differ:
            self._judge(data)
        if step.shares is not None and step.shares.read_whole is not None and self.uses_one_ranks_batches:
            step = step.shares.read_whole()
        parts = self._own_parts(step, totals)
        if self._loss.reference is not None:
            self._loss.reference.complete(self._passes, [part.microbatch for part in parts])
        self._share_state(0, self._recorded_in_state)  # a callback may have reset a count on the first rank alone
        gradients.keep_next()
        skipped_before = loop.skipped_steps
        with self._loss.collecting() as collected:
            loss = loop.step([(part.microbatch, part.samples) for part in parts], begins_pass=True)["loss"]
        # Under local SGD each pipeline overflows by itself, but all must keep to one schedule of learning rates.
        self.was_skipped = loop.skipped_steps > skipped_before and not self._peers.is_elastic
        return LocalUpdate(step, totals, parts, loss, collected)

    def prepare_report(self, update: LocalUpdate) -> None:
        """Set `due_report`, and give this pipeline's stages what the loss has stored in the trainer's state."""
        self.due_report = self._report(update.step, update)
        self._share_state(self._world.last_worker, self._recorded_in_state)

    def take_report(self, report: StepReport) -> None:
        """Accept the ranks' combined report, and give the trainer the records of the global batches."""
        self.due_report = None
        self.live = sorted(report.live)
        self.loss = report.weighted_loss / (report.weight or 1.0)
        self._record(report)
        if report.checksum is None and not self.data_differ:
            assert self._compared_data is not None
            self._judge(self._compared_data)

    def _own_parts(self, step: Step, agreed: StepTotals) -> list[Part]:
        """Return this pipeline's micro-batches."""
        if step.shares is None:
            totals = [self._division.total_of(batch) for batch in step.batches]
        else:
            totals = [agreed.total_of(index) for index in range(len(step.batches))]
            step = step._replace(items=None if step.items is None else agreed.items)
        parts_of = partial(self._parts_of, step, totals, splits=self._may_split(totals))
        if step.shares is None and self.uses_one_ranks_batches:
            return list(self._peers.batch_group.scatter(parts_of))
        return parts_of(self._world.pipeline)

    def _may_split(self, totals: Sequence[Total]) -> bool:
        """Whether a pipeline's share of these batches runs in as many micro-batches as planned."""
        if self._division.compares_samples:
            return self._must_split or all(total.least == total.most for total in totals)
        # A checkpoint may hold a count that was never applied to such a loss.
        return self._must_split or self._mean not in (Mean.NONE, Mean.CHOSEN)

    def _parts_of(self, step: Step, totals: Sequence[Total], pipeline: int, *, splits: bool) -> list[Part]:
        planned = self._loop.batch
        sizes = [planned.sizes[index] if index in self.live else 0 for index in range(self._world.num_pipelines)]
        count = planned.microbatches[pipeline] if splits else 1  # a checkpoint may change the count

        # The live pipelines take over the samples of the lost ones.
        growth = math.ceil(planned.global_size / sum(sizes))
        division = replace(self._division, parts=count * growth, fewest_parts=growth)
        if step.shares is None:
            rows = [shares(range(batch.size), sizes)[pipeline] for batch in step.batches]
        else:
            pairs = zip(step.batches, step.shares.samples, strict=False)
            rows = [range(batch.size if samples else 0) for batch, samples in pairs]
        return division.microbatches(step, totals, rows, self._microbatch_numbers)

    def _report(self, step: Step, update: LocalUpdate) -> StepReport:
        weight = 0.0
        if self._world.stage == 0:
            weight = sum(float(part.microbatch["weight"]) for part in update.parts)
        terms = self._metric_terms(step, update)
        checksum = 0
        if step.shares is None and self._world.size > 1 and not self.data_differ:
            checksum = checksum_of_inputs(tensors_in(sorted(step.batches[0].inputs.items())), limit=COPIED_ELEMENTS)
        return StepReport(
            checksum=checksum,
            recorded_in=frozenset(self._loss.recorded_in),
            live=frozenset({self._world.pipeline}),
            weighted_loss=update.loss * weight if weight else 0.0,  # the mean of nothing may be NaN
            weight=weight,
            metric_sums=terms.sums,
            metric_weights=terms.weights,
            metric_minima=terms.minima,
            metric_maxima=terms.maxima,
            log_sums=self._log_sums(update),
        )

    @staticmethod
    def _log_sums(update: LocalUpdate) -> ByBatch:
        sums: ByBatch = {}
        if any(update.collected.log_calls.values()):
            for part in update.parts:
                calls = update.collected.log_calls.get(int(part.microbatch["number"]), [])
                add_log_calls(sums, part.batch or 0, float(part.microbatch["weight"]), calls)
        return sums

    def _metric_terms(self, step: Step, update: LocalUpdate) -> MetricTerms:
        """Return this pipeline's part of TRL's metrics on its first stage, and no terms on the others."""
        terms = MetricTerms()
        trl_metrics = self._loss.trl_metrics
        if trl_metrics is None:
            return terms
        by_number = dict(self._peers.from_last_stage(list(update.collected.metrics.items())))
        if self._world.stage != 0:
            return terms
        for part in update.parts:
            if part.batch is not None:
                sizes: dict[str, float] = dict(sizes_of(part.microbatch["inputs"], part.samples, self._labels))
                batch = step.batches[part.batch]
                positions = batch.inputs.get("position_ids")
                if positions is not None and "attention_mask" not in batch.inputs and not self.data_differ:
                    # TRL then counts the batch's padding too, and a part that was collated again has less padding.
                    sizes["tokens"] = positions.numel() * part.samples / batch.size
                values = by_number.get(int(part.microbatch["number"]), {})
                trl_metrics.add(terms, part.batch, sizes, values)
        return terms

    def _record(self, report: StepReport) -> None:
        """Give the trainer what its `compute_loss` would have recorded, and warn of what is missing."""
        trl_metrics = self._loss.trl_metrics
        if trl_metrics is not None:
            terms = MetricTerms(report.metric_sums, report.metric_weights, report.metric_minima, report.metric_maxima)
            for batch in sorted(terms.sums):
                trl_metrics.record(trl_metrics.of_batch(terms, batch))
        self.log_calls = mean_log_calls(report.log_sums)
        self._loss.recorded_in.update(report.recorded_in)
        known = self._recorded_in_state
        self._recorded_in_state = self._loss.recorded_in_state
        self._share_state(self._world.last_worker, self._recorded_in_state - known)
        if report.recorded_in:
            self._explain_records()

    def _share_state(self, stage: int, names: set[str]) -> None:
        """Give all stages the values that `stage` has for these numbers, which the loss stores in `trainer.state`."""
        if names:
            self._loss.share_state(names, partial(self._peers.from_stage, stage))

    def _explain_records(self) -> None:
        recorded_in = self._loss.recorded_in
        if self._loss.keeps_records:
            self._peers.inform_once(
                f"the values that compute_loss records in training ({listed(recorded_in)}) are logged from the last "
                "stage, where it runs once per micro-batch; the loss must not depend on them"
            )
            return
        in_state = self._recorded_in_state
        undone = recorded_in - in_state
        if in_state:
            self._peers.warn_once(
                f"compute_loss stores {listed(in_state)} once per micro-batch, so the loss must not depend on the "
                "stored values; stored numbers and dicts of numbers are copied to all stages, but values of other "
                "types are reliable only on the last stage"
            )
        if undone:
            self._peers.warn_once(
                f"the values that compute_loss records during training ({listed(undone)}) are discarded, since it "
                "runs per micro-batch and finishes only on the last stage; to log them, pass them to self.log, or add "
                "them in an override of log()"
            )

    # --- data that differ between the ranks

    @property
    def data_differ(self) -> bool:
        """Whether the ranks have loaded different training batches."""
        return self._verdict is not None

    @property
    def uses_one_ranks_batches(self) -> bool:
        return self._verdict is not None and self._verdict.is_shared

    def _compare_data(self, data: TrainingData, step: Step, totals: StepTotals) -> None:
        self._verdict = None
        self.why_one_ranks_batches = DATA_DIFFER
        self._has_one_order = step.shares is not None and totals.order is not None
        if self._world.size > 1:
            first_batch = digest(step.batches[0].inputs) if step.shares is None else None
            are_alike = self._peers.are_alike([first_batch, data.describe_loop()])
            if are_alike and step.shares is not None and self._find_copies(step.shares):
                self._verdict = Verdict(is_shared=True)
                self.why_one_ranks_batches = COPIES
            elif not are_alike or totals.digests is None or self._have_other_orders(step, totals):
                self._judge(data, may_refuse=True)
        self._compared_data = data

    def _find_copies(self, own: Shares) -> bool:
        """Whether the data set gives all pipelines the same samples. Unequal shares make batches' digests differ."""
        first_sample = own.first_sample if self._world.stage == 0 else None
        return self._peers.agree(FirstSamples.of(first_sample, own.digests[1:])).are_copies

    def _have_other_orders(self, step: Step, totals: StepTotals) -> bool:
        """Whether the ranks are at different samples in their first update, although its first batch is the same.

        If the first batch's raw samples differ too, they have a value that the collator drops, such as a path.
        """
        if totals.order is not None:
            return False
        first_order = None if step.shares is None else step.shares.first_order
        return self._peers.are_alike(first_order)

    def _judge(self, data: TrainingData, *, may_refuse: bool = False) -> None:
        """Decide how to train on data that differ. Only before the first step can a refusal lose no work."""
        source = None if self._peers.is_elastic else self._peers.batch_group.source
        with group_hidden(with_ranks=True):
            description = data.describe_loop() | data.describe_samples()
        decide = partial(
            judge,
            source=source,
            pipelines=self._world.num_pipelines,
            have_one_order=self._has_one_order,
            may_refuse=may_refuse,
        )
        verdict = Verdict(*self._peers.decide_on_lowest(description, decide))
        if verdict.refusal is not None:
            raise UserError(verdict.refusal)
        if verdict.warning is not None:
            self._peers.warn_once(verdict.warning)
        self._verdict = verdict


def listed(attributes: Iterable[str]) -> str:
    return ", ".join(f"self.{name}" for name in sorted(attributes))
