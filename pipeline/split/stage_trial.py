"""One stage's part of a trial call. The program and that stage both run it, to check the model that was sent."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from pipeline.models.boundary import Tensors
from pipeline.models.global_rng import seeded
from pipeline.models.profiler import device_name
from pipeline.models.replay.check import fold, relative_error
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.trial import trial_of
from pipeline.split.attributes import Attributes
from pipeline.split.division import Division, Traced
from pipeline.split.forward import StageForward
from pipeline.split.graph_trial import GraphTrial
from pipeline.torch_internals import DisableTorchFunction


class StageTrial(NamedTuple):
    """The next stage's inputs, and what is compared.

    Attributes:
        sums: of those inputs, and of the gradients of a `GraphTrial`, which also counts the `leaves`.
        has_drawn_on_gpu: whether they depend on the random numbers of a GPU.
    """

    outputs: Tensors
    sums: list[list[float]]
    leaves: int
    has_drawn_on_gpu: bool


def run_stage_trial(traced: Traced, counts: Sequence[int], stage: int, inputs: Tensors, training: bool) -> StageTrial:
    division = Division(traced, counts, stage)
    device = traced.conditions.device
    graph = GraphTrial(is_kept=traced.conditions.keeps)

    def compute(unit: Unit, call: Callable[[], Any]) -> Any:
        return trial.compute(unit, partial(graph.run, call))

    with (
        Attributes(traced.model).libraries_restored(),
        trial_of(traced.model, None, traced.conditions) as trial,
        seeded(0),
    ):
        trial.probe.stop_sketching()
        trial.reset(training=training)
        trial.reseed(0)
        generator = _gpu_generator(device)
        forward = StageForward(division.shell(device, compute), traced.plan, division.blocks, sends_all=False)
        with trial.forward():
            tape, *tensors = graph.run(partial(forward.run, traced.batches, trial.on_device(inputs)))
            tensors = [_as_leaf(tensor.clone()) for tensor in tensors]  # one may be a weight
        if forward.error is not None:
            raise forward.error
        with DisableTorchFunction():
            sums = [fold(tensor).tolist() for tensor in tensors if tensor.is_floating_point()]
        return StageTrial((tape, *tensors), sums + graph.sums, graph.leaves, generator != _gpu_generator(device))


def _as_leaf(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor as a stage receives it: without its graph, and with a gradient of its own."""
    return tensor.detach().requires_grad_() if tensor.requires_grad else tensor


def _gpu_generator(device: torch.device) -> list[int]:
    return torch.cuda.get_rng_state(device).tolist() if device.type == "cuda" else []


def arithmetic_of(device: torch.device) -> list[object]:
    """Return what two processes have in common if they round alike."""
    return [socket.gethostname(), device_name(device), torch.get_num_threads()]


def difference(expected: list[list[float]], actual: list[list[float]]) -> float:
    """Return the largest relative error between the `sums` of two trials."""
    if len(expected) != len(actual):
        return float("inf")
    return max(map(relative_error, map(torch.tensor, expected), map(torch.tensor, actual)), default=0.0)
