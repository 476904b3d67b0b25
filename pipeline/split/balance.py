"""Choose the cut: the fastest one that fits the devices' memory."""

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch

from pipeline.cluster.hardware.cpu_limits import host_memory
from pipeline.models.profile_file import BlockCost
from pipeline.models.profiler import device_name
from pipeline.placement import LOCAL, rcpu
from pipeline.planning.balance import LayoutCosts
from pipeline.planning.device_types import resized
from pipeline.planning.links import message_time
from pipeline.planning.problem import DeviceKind, Problem, Strategy

COPIES_OF_TRAINED = 3  # extra copies per trained weight: its gradient, and Adam's two moments
ACCUMULATING = Strategy("pipedream", 1, "allreduce", shared=True)  # calls follow each other as in 1F1B without a flush


class StageDevice(NamedTuple):
    """A stage's device: its speed, on a scale common to all stages, and its free memory.

    Attributes:
        bytes_per_s: measured bandwidth to the program's host; None on that host, or if it was not measured.
    """

    speed: float
    memory_bytes: float
    host: str = LOCAL
    bytes_per_s: float | None = None


def describe_device(device: torch.device) -> tuple[str, int]:
    """Return a device's name, and the bytes that a stage can use: on a GPU, what the program has left free."""
    if device.type != "cuda":
        return device_name(device), host_memory()
    torch.cuda.empty_cache()
    return device_name(device), torch.cuda.mem_get_info(device)[0]


def balanced_counts(costs: Sequence[BlockCost], devices: Sequence[StageDevice]) -> tuple[int, ...]:
    """Return the blocks per stage. If no cut fits, choose the cut that fills the fullest device least."""
    problem = Problem(
        kinds=tuple(
            DeviceKind(name="", costs={1: resized(tuple(costs), 1, speed=device.speed / devices[-1].speed)})
            for device in devices
        ),
        devices=tuple((rcpu(device.host, stage), stage) for stage, device in enumerate(devices)),
        strategies=(ACCUMULATING,),
        message_s=partial(_message_s, devices),
    )
    rows = tuple((stage,) for stage in range(len(devices)))
    return LayoutCosts(problem, rows).balanced(_loads(costs, devices))


def _message_s(devices: Sequence[StageDevice], source: str, to: str, nbytes: float) -> float:
    """Return the time of a message between two hosts: at the slower of their measured rates, or else the default."""
    measured = [device.bytes_per_s for device in devices if device.host in (source, to) and device.bytes_per_s]
    return message_time(None, min(measured, default=None))(source, to, nbytes)


def _loads(costs: Sequence[BlockCost], devices: Sequence[StageDevice]) -> np.ndarray:
    """Return the (stage, i, j) shares of the devices' memory that the blocks from i up to j need."""
    state = _sums([cost.parameter_bytes + COPIES_OF_TRAINED * cost.trained_bytes for cost in costs])
    activations = _sums([cost.activation_bytes or 0 for cost in costs])
    loads = []
    for stage, device in enumerate(devices):
        calls_in_flight = len(devices) - stage
        loads.append((state + calls_in_flight * activations) / device.memory_bytes)
    is_stage = np.triu(np.ones_like(state, dtype=bool), 1)
    return np.where(is_stage, np.stack(loads), np.inf)


def _sums(values: Sequence[float]) -> np.ndarray:
    """Return the table whose entry (i, j) is the sum of the values from i up to j."""
    totals = np.cumsum([0.0, *values])
    table: np.ndarray = totals[None, :] - totals[:, None]
    return table


def expected_gain(costs: Sequence[BlockCost], counts: Sequence[int], devices: Sequence[StageDevice]) -> float:
    """Return the expected speed-up of the calls over the last device alone, with many accumulation steps.

    A forward passes all stages and links before the next one begins, so forwards overlap only with backwards.
    """
    ends = np.cumsum([0, *counts])
    forwards = []
    totals = []
    for start, stop, device in zip(ends, ends[1:], devices, strict=False):
        speed = device.speed / devices[-1].speed
        forwards.append(sum(cost.forward_s for cost in costs[start:stop]) / speed)
        totals.append(sum(cost.forward_s + cost.backward_s for cost in costs[start:stop]) / speed)
    for stage, (sender, receiver) in enumerate(pairwise(devices)):
        forwards.append(_message_s(devices, sender.host, receiver.host, costs[ends[stage + 1] - 1].output_bytes))
    return sum(cost.forward_s + cost.backward_s for cost in costs) / max(*totals, sum(forwards), 1e-12)
