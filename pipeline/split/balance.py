"""Choose the cut: the fastest one that fits the devices' memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from pipeline.cluster.cpu_limits import host_memory
from pipeline.models.profile_file import BlockCost
from pipeline.models.profiler import device_name
from pipeline.planning.balance import counts_of

COPIES_OF_TRAINED = 3  # besides the weight: its gradient, and Adam's two moments
USABLE_MEMORY = 0.9


class StageDevice(NamedTuple):
    """A stage's device: its speed, relative to any one of them, and the bytes that it has free."""

    speed: float
    memory_bytes: float


def describe_device(device: torch.device) -> tuple[str, int]:
    """Return a device's name, and the bytes that a stage can use: on a GPU, what the program has left free."""
    if device.type != "cuda":
        return device_name(device), host_memory()
    torch.cuda.empty_cache()
    return device_name(device), torch.cuda.mem_get_info(device)[0]


def balanced_counts(costs: Sequence[BlockCost], devices: Sequence[StageDevice]) -> tuple[int, ...]:
    """Return the blocks per stage. If no cut fits, it is the one that fills the fullest device least."""
    seconds = _sums([cost.forward_s + cost.backward_s for cost in costs])
    state = _sums([cost.parameter_bytes + COPIES_OF_TRAINED * cost.trained_bytes for cost in costs])
    activations = _sums([cost.activation_bytes or 0 for cost in costs])
    times = np.stack([seconds / device.speed for device in devices])
    calls_in_flight = range(len(devices), 0, -1)
    loads = np.stack(
        [
            (state + calls * activations) / (USABLE_MEMORY * device.memory_bytes)
            for calls, device in zip(calls_in_flight, devices, strict=True)
        ]
    )
    is_stage = np.triu(np.ones_like(seconds, dtype=bool), 1)
    loads = np.where(is_stage, loads, np.inf)
    lightest = counts_of(loads)
    ends = np.cumsum([0, *lightest])
    if max(loads[stage, ends[stage], ends[stage + 1]] for stage in range(len(devices))) > 1:
        return lightest
    return counts_of(np.where(loads <= 1, times, np.inf))


def _sums(values: Sequence[float]) -> np.ndarray:
    """Return the table whose entry (i, j) is the sum of the values from i up to j."""
    totals = np.cumsum([0.0, *values])
    table: np.ndarray = totals[None, :] - totals[:, None]
    return table


def expected_gain(costs: Sequence[BlockCost], counts: Sequence[int], devices: Sequence[StageDevice]) -> float:
    """Return how many times as fast as the last device alone the calls run, under much accumulation.

    A forward passes all stages before the next one begins, so forwards overlap only with backwards.
    """
    ends = np.cumsum([0, *counts])
    forwards = []
    totals = []
    for start, stop, device in zip(ends, ends[1:], devices, strict=False):
        speed = device.speed / devices[-1].speed
        forwards.append(sum(cost.forward_s for cost in costs[start:stop]) / speed)
        totals.append(sum(cost.forward_s + cost.backward_s for cost in costs[start:stop]) / speed)
    return sum(cost.forward_s + cost.backward_s for cost in costs) / max(*totals, sum(forwards), 1e-12)
