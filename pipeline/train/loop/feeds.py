"""What the executor is fed in training: the segments of `FitLoop`, or one step of a caller's loop."""

from collections.abc import Callable, Iterator
from typing import Any, override

import torch

from pipeline.loading.batch_assignment import BatchAssignment
from pipeline.loading.damaged import DamageReports
from pipeline.loading.loader import TargetSupply, is_read_with_inputs, next_microbatch
from pipeline.loading.sent_targets import StageFeeds
from pipeline.models.criterion import TensorSums
from pipeline.stage.protocols import HandBack, StageFeed
from pipeline.stage.stage import Stage
from pipeline.train.plan import Task
from pipeline.transport.device_wait import DeviceWaiter
from pipeline.transport.protocol import Tensors


class SegmentFeed(StageFeed):
    """Serves the segments that share one sampler.

    Args:
        targets: None unless this worker has the last stage.
        rate_of: an update's number -> its learning rate.

    Attributes:
        assignment, hand_back: those of the current segment.
    """

    def __init__(
        self,
        task: Task,
        assignment: BatchAssignment,
        feeds: StageFeeds,
        targets: TargetSupply | None,
        *,
        damage: DamageReports | None,
        rate_of: Callable[[int], float],
    ) -> None:
        self.assignment = assignment
        self.hand_back: HandBack | None = None
        self.sampler = assignment.samples
        self._data = task.training_data
        self._augmentation = task.augmentation
        self._feeds = feeds
        self._targets = targets
        self._damage = damage
        self._rate_of = rate_of

    @override
    def inputs(self, microbatch: int) -> Tensors:
        if self.hand_back is None or not self.hand_back.skips_inputs(microbatch):
            return self._read_inputs(microbatch)
        if self._damage is not None or is_read_with_inputs(self._data.targets):  # the last stage waits for this read
            self._read_inputs(microbatch)
        return ()

    def _read_inputs(self, microbatch: int) -> Tensors:
        batch = next_microbatch(self._feeds.inputs, microbatch)
        if batch and self._damage is not None:
            batch = self._damage.report(microbatch, batch, self._data.inputs, self.sampler, leaves_out=False)
        if batch and self._augmentation is not None:
            batch = self._augmentation.inputs(batch, self.sampler.keys(microbatch))
        return batch

    @override
    def targets(self, microbatch: int) -> tuple[Tensors, Any]:
        assert self._targets is not None
        batch, counts = self._targets(microbatch)
        if batch and self._damage is not None:
            batch = self._damage.correct(microbatch, batch, self._data.targets, self.sampler, leaves_out=False)
        if batch and self._augmentation is not None:
            batch = self._augmentation.targets(batch, self.sampler.keys(microbatch))
        return batch, counts

    @override
    def name(self, microbatch: int) -> int:
        return self.assignment.name(microbatch)

    @override
    def is_empty(self, microbatch: int) -> bool:
        return self.assignment.is_empty(microbatch)

    @override
    def learning_rate(self, microbatch: int) -> float:
        return self._rate_of(self.assignment.update(microbatch))

    @override
    def answered(self, microbatch: int) -> None:
        self._feeds.confirm(microbatch)


class StepFeed(StageFeed):
    """Serves one step of a caller's loop, and keeps the sums of its losses.

    Args:
        first_name: the number that seeds the first micro-batch.
    """

    def __init__(
        self, stage: Stage, microbatches: range, inputs: Iterator[Tensors], targets: TargetSupply, *, first_name: int
    ) -> None:
        self.microbatches = microbatches
        self._stage = stage
        self._inputs = enumerate(inputs, microbatches.start)
        self._targets = targets
        self._first_name = first_name
        self._sums: TensorSums = {}  # in host memory once `_sums_copied` has happened
        self._sums_copied: torch.Event | None = None

    @override
    def inputs(self, microbatch: int) -> Tensors:
        return next_microbatch(self._inputs, microbatch)

    @override
    def targets(self, microbatch: int) -> tuple[Tensors, Any]:
        return self._targets(microbatch)

    @override
    def name(self, microbatch: int) -> int:
        return self._first_name + microbatch - self.microbatches.start

    @override
    def learning_rate(self, microbatch: int) -> float:
        """Return the highest rate that the caller has set, which some synchronisers need."""
        groups = self._stage.updater.optimizer.param_groups
        return max(float(group.get("lr") or 0.0) for group in groups)  # "lr" is None if the optimiser chooses the rate

    @override
    def computed_loss(self, microbatch: int) -> None:
        """After the step's last forward, queue the copy of its sums to the host, ahead of the backward pass."""
        if microbatch != self.microbatches[-1]:
            return
        stage = self._stage
        self._sums = {name: value.to("cpu", non_blocking=True) for name, value in stage.passes.take_sums().items()}
        if stage.device.type == "cuda":
            self._sums_copied = torch.cuda.current_stream(stage.device).record_event()

    def sums(self, waiter: DeviceWaiter) -> TensorSums:
        """Return the criterion's sums over the step, in host memory; {} unless this worker has the last stage."""
        if self._sums_copied is not None:
            waiter.wait_event(self._sums_copied, "a forward pass")
        return self._sums
