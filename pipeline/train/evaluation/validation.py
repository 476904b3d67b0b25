"""Run a validation: forward passes only, on the executor that also trains."""

from collections.abc import Callable, Iterable, Iterator
from typing import override

import torch

from pipeline.loading.damaged import DamageReports
from pipeline.loading.loader import MicrobatchSampler, next_microbatch
from pipeline.loading.sent_targets import StageFeeds
from pipeline.schedules.orders import Program
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import forward_only
from pipeline.stage.executor import Executor
from pipeline.stage.protocols import StageFeed
from pipeline.train.plan import Split
from pipeline.transport.protocol import Tensors

PART_BATCHES = 16  # batches per worker between two chances to abandon a validation; the pipeline drains at each


class ValidationFeed(StageFeed):
    """Supplies a validation's inputs, and its targets on the device."""

    def __init__(self, feeds: StageFeeds, device: torch.device) -> None:
        self._feeds = feeds
        self._device = device

    @override
    def inputs(self, microbatch: int) -> Tensors:
        return next_microbatch(self._feeds.inputs, microbatch)

    @override
    def targets(self, microbatch: int) -> tuple[Tensors, None]:
        batch = next_microbatch(self._feeds.targets, microbatch)
        return tuple(tensor.to(self._device, non_blocking=True) for tensor in batch), None

    @override
    def answered(self, microbatch: int) -> None:
        self._feeds.confirm(microbatch)


class UndamagedFeed(ValidationFeed):
    """Leaves out the damaged samples of `data`, under --skip-damaged."""

    def __init__(
        self, feeds: StageFeeds, device: torch.device, damage: DamageReports, data: Split, sampler: MicrobatchSampler
    ) -> None:
        super().__init__(feeds, device)
        self._damage = damage
        self._data = data
        self._sampler = sampler

    @override
    def inputs(self, microbatch: int) -> Tensors:
        batch = super().inputs(microbatch)
        if batch:
            batch = self._damage.report(microbatch, batch, self._data.inputs, self._sampler, leaves_out=True)
        return batch

    @override
    def targets(self, microbatch: int) -> tuple[Tensors, None]:
        batch, _ = super().targets(microbatch)
        if batch:
            batch = self._damage.correct(microbatch, batch, self._data.targets, self._sampler, leaves_out=True)
        return batch, None


def run_validation(executor: Executor, programs: Iterable[Program], feed: StageFeed) -> dict[str, float]:
    """Run forward-only programs in turn; return the criterion's sums on the last stage."""
    with executor.transport.unlimited():
        sums = executor.evaluate(programs, feed)
        executor.transport.flush()
    return sums


def run_interruptible_validation(
    executor: Executor, spec: PipelineSpec, feed: StageFeed, *, batches: int, give_up: Callable[[], bool]
) -> dict[str, float] | None:
    """Like `run_validation` over `batches` batches, but return None as soon as `give_up()`, which all stages call."""
    part_size = PART_BATCHES * spec.workers
    complete = True

    def parts() -> Iterator[Program]:
        nonlocal complete
        for first in range(0, batches, part_size):
            if first and give_up():
                complete = False
                return
            end = min(first + part_size, batches)
            yield forward_only(spec, executor.position, range(first, end))
            executor.transport.flush()

    sums = run_validation(executor, parts(), feed)
    return sums if complete else None
