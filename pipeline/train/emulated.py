"""What --emulate trains: the model that waits, on numbers made up here, so that no data set has to be there."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.core.actions import Op
from pipeline.core.stateless_rng import draw
from pipeline.data.loader import Batch, Key
from pipeline.hetero.emulator.model import EmulatedBlock, EmulatedCriterion, emulated_model, samples
from pipeline.hetero.emulator.precise_sleep import DeadlineClock, SleepClock
from pipeline.hetero.emulator.spec import Emulation, parse_emulate
from pipeline.settings import Settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.unwrapped_step import build_optimizer
from pipeline.train.lr.large_batch import batches_per_update
from pipeline.train.plan import EmulatedTiming, Task

STEPS = 100  # updates of an epoch unless --max-steps says


@dataclass(frozen=True, eq=False)
class RowSamples:
    """Sample i is row i; (size, ...)."""

    rows: NDArray[np.float32]

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, key: Key) -> Batch:
        return (torch.from_numpy(self.rows[[key if isinstance(key, int) else key[1]]])[0],)

    def together(self, keys: list[tuple[int, int]]) -> Batch:
        """Samples of a micro-batch, stacked; NumPy is five times as fast as torch at picking so few."""
        return (torch.from_numpy(self.rows[[index for _, index in keys]]),)


@dataclass(frozen=True, kw_only=True)
class NumberedSamples:
    """Samples whose targets are their numbers; there is nothing to compare with but the weights."""

    inputs: RowSamples
    targets: RowSamples
    size: int


def make_emulated(settings: Settings, *, stages: int, pipelines: int, clock: DeadlineClock | None = None) -> Task:
    """The task of a run with --emulate: an epoch is as many updates as --max-steps says, or 100.

    stages: of the layout, each a worker.

    Raises:
        UserError: an --emulate that makes no sense.
    """
    emulation = parse_emulate(settings.emulate or "")
    _warm_up(emulation)
    accumulate = batches_per_update(settings, pipelines=pipelines)
    size = settings.batch_size * pipelines * accumulate * (settings.max_steps or STEPS)
    rows = samples(size, draw(settings.seed)).numpy()
    pace = {Op.FORWARD: emulation.forward_ms / 1e3, Op.BACKWARD: emulation.backward_ms / 1e3}
    return Task(
        model=emulated_model(stages * settings.num_stages_per_worker, emulation),
        criterion=EmulatedCriterion(),
        train=NumberedSamples(inputs=RowSamples(rows), targets=RowSamples(rows[:, 0]), size=size),
        val=None,
        pace=EmulatedTiming(pace, clock or SleepClock()),
    )


def _warm_up(emulation: Emulation) -> None:
    """Torch's first steps take longer than an emulated one lasts."""
    block, inputs = EmulatedBlock(emulation), torch.zeros(1, 2)
    optimizer = build_optimizer(make_optimizer("sgd", learning_rate=0.1), block.parameters())
    for _ in range(2):
        block(inputs)[:, 1].mean().backward()
        optimizer.step()
