"""The task of --emulate: a model that only waits, on synthetic samples, so that no data set is needed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.core.actions import Op
from pipeline.core.stateless_rng import draw
from pipeline.hetero.emulator.model import EmulatedBlock, EmulatedCriterion, emulated_model, samples
from pipeline.hetero.emulator.precise_sleep import DeadlineClock, SleepClock
from pipeline.hetero.emulator.spec import Emulation, parse_emulate
from pipeline.loading.loader import Batch, Key
from pipeline.models.profile_file import BlockCost
from pipeline.settings import Settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.train.lr.large_batch import batches_per_update
from pipeline.train.plan import EmulatedTiming, Task

STEPS = 100  # updates per epoch without --max-steps
SAMPLE_BYTES = 8  # sent between two stages


@dataclass(frozen=True, eq=False)
class RowSamples:
    """Samples that are the rows of an array, (size, ...)."""

    rows: NDArray[np.float32]

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, key: Key) -> Batch:
        index = key if isinstance(key, int) else key[1]
        batch_of_one = torch.from_numpy(self.rows[[index]])
        return (batch_of_one[0],)

    def together(self, keys: list[tuple[int, int]]) -> Batch:
        """Return a stacked micro-batch; NumPy is five times as fast as torch at selecting so few rows."""
        return (torch.from_numpy(self.rows[[index for _, index in keys]]),)


@dataclass(frozen=True, kw_only=True)
class NumberedSamples:
    """A synthetic split whose targets are the first column of its inputs."""

    inputs: RowSamples
    targets: RowSamples
    size: int


def make_emulated(settings: Settings, *, stages: int, pipelines: int, clock: DeadlineClock | None = None) -> Task:
    """Return the task of a run with --emulate; an epoch has --max-steps updates, or 100.

    Args:
        stages: the workers per pipeline.

    Raises:
        UserError: --emulate is invalid.
    """
    emulation = parse_emulate(settings.emulate or "")
    _warm_up(emulation)
    accumulate = batches_per_update(settings, pipelines=pipelines)
    size = settings.global_batch_size(pipelines) * accumulate * (settings.max_steps or STEPS)
    rows = samples(size, draw(settings.seed)).numpy()
    seconds = {Op.FORWARD: emulation.forward_ms / 1e3, Op.BACKWARD: emulation.backward_ms / 1e3}
    num_blocks = settings.emulate_blocks or stages * settings.num_stages_per_worker
    return Task(
        model=emulated_model(num_blocks, emulation),
        criterion=EmulatedCriterion(),
        train=NumberedSamples(inputs=RowSamples(rows), targets=RowSamples(rows[:, 0]), size=size),
        val=None,
        emulated_timing=EmulatedTiming(seconds, clock or SleepClock()),
    )


def emulated_block_costs(settings: Settings, names: Sequence[str], *, parts: int) -> tuple[BlockCost, ...]:
    """Return the costs that --emulate gives these blocks, for one of `parts` equal parts of the largest batch."""
    emulation = parse_emulate(settings.emulate or "")
    batch_sizes = settings.batch_sizes or (settings.batch_size,)
    pipeline = batch_sizes.index(settings.batch_size)  # the one with the largest batch
    scale = settings.microbatches_of(pipeline) * settings.relative_microbatch_size(pipeline) / parts
    output_bytes = SAMPLE_BYTES * settings.batch_size // parts
    weight_bytes = round(emulation.param_mb * 1e6)
    forward_s = scale * emulation.forward_ms / 1e3
    backward_s = scale * emulation.backward_ms / 1e3
    cost = BlockCost("", forward_s, backward_s, output_bytes, weight_bytes)
    return tuple(replace(cost, name=name, activation_bytes=output_bytes, output_float32=0.0) for name in names)


def _warm_up(emulation: Emulation) -> None:
    """Run two steps, since torch's first ones take longer than an emulated step."""
    block = EmulatedBlock(emulation)
    inputs = torch.zeros(1, 2)
    optimizer = make_optimizer("sgd", learning_rate=0.1)(block.parameters())
    for _ in range(2):
        block(inputs)[:, 1].mean().backward()
        optimizer.step()
