"""The passes of a stepped job over data sets: for training, for an evaluation, and for one batch."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any

from pipeline.frontend.generation import Call
from pipeline.frontend.sampling import share_pass
from pipeline.loading.batch_assignment import SegmentBatches
from pipeline.loading.epochs import DataPosition
from pipeline.loading.user_sampler import SamplerOrder
from pipeline.models.replay.batch import Loss
from pipeline.stepped.checkpoints import LoopCheckpoints
from pipeline.stepped.rank import SteppedRank
from pipeline.train.checks.data import check_same_data
from pipeline.train.checks.stages import check_evaluates
from pipeline.train.evaluation.evaluator import Evaluated, make_recorder
from pipeline.train.loop.stepped import PassPlan as PassPlan
from pipeline.train.plan import Split
from pipeline.transport.protocol import Tensors


class DataPasses:
    """One rank's passes in a job that has started. Unless noted, all ranks call each method, in `SteppedJob.call`.

    Args:
        is_main: whether this is the main rank now.
    """

    def __init__(self, rank: SteppedRank, checkpoints: LoopCheckpoints, *, is_main: Callable[[], bool]) -> None:
        self._rank = rank
        self._worker = rank.worker
        self._checkpoints = checkpoints
        self._is_main = is_main

    def admit(self, split: Split, *, for_training: bool) -> None:
        """Raise `UserError` unless all ranks have this new data set, and it fits a checkpoint that was loaded."""
        worker = self._worker
        if for_training:
            check_same_data(replace(worker.task, train=split), worker.collectives)
            self._checkpoints.note_data(worker, split)
        else:
            check_same_data(replace(worker.task, val=split), worker.collectives)

    # --- training

    @property
    def epoch(self) -> int:
        """The number of passes that have ended."""
        return self._worker.position.epoch

    def plan(self, split: Split) -> PassPlan:
        """Return the next pass over the data; needs no other rank."""
        plan = self._worker.plan_pass(split)
        return replace(plan, sampler=replace(plan.sampler, seed=self._checkpoints.order_seed(self._worker)))

    def skip_epoch(self) -> None:
        """Continue with the next epoch; for use when the current epoch has no batch left."""
        self._worker.position = DataPosition(self.epoch + 1)

    def begin(self, plan: PassPlan, order: SamplerOrder | None) -> SegmentBatches:
        """Return this pipeline's batches of a pass, in the main rank's `order` if the user has a sampler."""
        if order is not None:
            share_pass(order, plan.sampler.epoch(plan.first), self._worker.collectives, self._is_main)
        return self._worker.begin_pass(plan, order)

    def end_batch(self) -> None:
        """Report this pipeline's next batch as done, with or without a step; called by all its stages."""
        self._worker.end_batch()

    def end(self, plan: PassPlan, *, finished: bool) -> SegmentBatches | None:
        """End a pass, or return further batches of it; see `SteppedWorker.end_pass`."""
        return self._worker.end_pass(plan, finished=finished)

    # --- evaluation

    def evaluate(self, split: Split, *, predicts: bool) -> Evaluated:
        """Evaluate a data set, of which every live pipeline takes a part."""
        self._check_evaluates()
        return self._worker.evaluate(split, predicts=predicts)

    def before_forward(self) -> None:
        """Wait until the other stages of this pipeline come to `forward` too."""
        self._rank.generation.announce(Call.OTHER)
        self._check_evaluates()

    def forward(
        self,
        microbatches: Sequence[tuple[Tensors, Any]],
        *,
        function: Loss | None,
        ignore_keys: Collection[str] | None,
        keeps_outputs: bool,
    ) -> tuple[float | None, Any, Any]:
        """Return (loss, outputs, labels) of weighted micro-batches; all stages of this pipeline call this method."""
        worker = self._worker
        inputs, weights = zip(*microbatches, strict=True)
        recorder = make_recorder(
            worker.task, device=worker.world.device, ignored=ignore_keys, function=function, keeps=keeps_outputs
        )
        return worker.forward(inputs, weights, recorder)

    def _check_evaluates(self) -> None:
        check_evaluates(self._rank.cut, stages=max(self._worker.world.placement.depths))
