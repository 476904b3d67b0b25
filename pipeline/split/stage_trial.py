"""One stage's part of a trial call. The program and that stage both run it, for `comparison.py`."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.models.boundary import Tensors
from pipeline.models.global_rng import seeded
from pipeline.models.nested import Node
from pipeline.models.profiler import device_name
from pipeline.models.replay.check import fold
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.tape import StageHeader
from pipeline.models.replay.trial import Conditions, Trial, trial_of
from pipeline.models.tensor_access import tensors_in
from pipeline.split.attributes import Attributes
from pipeline.split.division import Division
from pipeline.split.forward import StageForward
from pipeline.split.graph_trial import GraphTrial, Sums
from pipeline.split.link import Parcel
from pipeline.split.modes import Modes, generator_state
from pipeline.split.running_probe import running_trial
from pipeline.torch_internals import DisableTorchFunction, has_storage


class Results(NamedTuple):
    """What is compared, as plain values.

    Attributes:
        layers: the path and the results of each call of a unit.
        outputs: what the next stage gets, by the number of each tensor on the tape.
        backwards, failed_backwards, leaves: as in `GraphTrial`.
        hooks: how many the units had.
        has_drawn_on_gpu: whether the results depend on the random numbers of a GPU.
        arithmetic: what two processes have in common if they round alike; the device's name comes first.
    """

    layers: list[tuple[str, Sums]]
    outputs: dict[str, Sums]
    backwards: dict[str, Sums]
    failed_backwards: dict[str, str]
    leaves: int
    hooks: int
    has_drawn_on_gpu: bool
    arithmetic: list[object]


class StageTrial(NamedTuple):
    """The next stage's inputs, and the results."""

    outputs: Tensors
    results: Results


def pack_inputs(inputs: Tensors, parcel: Parcel) -> list[Node]:
    return [[parcel.add(tensor), tensor.requires_grad] for tensor in inputs]


def unpack_inputs(nodes: list[Node], parcel: Parcel) -> Tensors:
    return tuple(parcel.take(node).requires_grad_(has_graph) for node, has_graph in nodes)


def try_first_call(division: Division, stage: int, inputs: Tensors, training: bool) -> StageTrial:
    """Run a stage's part of the first call in one mode, before the weights are divided."""
    model = division.model
    with Attributes(model).libraries_restored(), trial_of(model, None, division.conditions) as trial, seeded(0):
        trial.probe.stop_sketching()
        trial.reset(training=training)
        return _run(trial, division, stage, inputs, has_graph=training, sends_all=False)


def try_later_call(
    division: Division, attributes: Attributes, stage: int, inputs: Tensors, modes: Modes, sends_all: bool
) -> StageTrial:
    """Run a stage's part of a call with the model's present state, and leave that as it is."""
    device = division.conditions.device
    conditions = Conditions(device, modes.autocast_dtype, division.conditions.keeps)
    torch.clear_autocast_cache()  # it refers to the weights
    with (
        modes.for_trials().applied(device),
        attributes.state_restored(),
        running_trial(division, stage, conditions) as trial,
    ):
        return _run(trial, division, stage, inputs, has_graph=modes.grad, sends_all=sends_all)


def _run(
    trial: Trial, division: Division, stage: int, inputs: Tensors, *, has_graph: bool, sends_all: bool
) -> StageTrial:
    device = trial.conditions.device
    graph = GraphTrial(is_kept=trial.conditions.keeps)
    layers = []

    def compute(unit: Unit, call: Callable[[], Any]) -> Any:
        def run_and_sum() -> Any:
            result = graph.run(call)
            layers.append((unit.path, _sums(tensors_in(result))))
            return result

        return trial.compute(unit, run_and_sum)

    shell = division.shell(device, compute, stage)
    parts = [part for path in shell.held for part in shell.interceptor.units[path].parts]
    hooks = sum(len(part._forward_pre_hooks) + len(part._forward_hooks) for part in parts)
    trial.reseed(0)
    generator = generator_state(device)
    forward = StageForward(shell, division.plan, division.ranges[stage], sends_all=sends_all)
    with trial.forward(), torch.set_grad_enabled(has_graph):
        tape, *tensors = graph.run(partial(forward.run, division.batches, trial.on_device(inputs)))
        tensors = [_as_leaf(tensor.clone()) for tensor in tensors]  # one may be a weight
    if forward.error is not None:
        raise forward.error
    numbers = StageHeader.decode(tape).tensor_numbers
    computed = tensors[len(tensors) - len(numbers) :]
    results = Results(
        layers=layers,
        outputs={str(number): _sums([tensor]) for number, tensor in zip(numbers, computed, strict=True)},
        backwards=graph.backwards,
        failed_backwards=graph.failed_backwards,
        leaves=graph.leaves,
        hooks=hooks,
        has_drawn_on_gpu=device.type == "cuda" and generator != generator_state(device),
        arithmetic=[device_name(device), socket.gethostname(), torch.get_num_threads()],
    )
    return StageTrial((tape, *tensors), results)


def _sums(tensors: Iterable[Tensor]) -> Sums:
    sums = []
    with DisableTorchFunction():
        for tensor in tensors:
            if tensor.is_floating_point() and has_storage(tensor) and not (tensor.is_nested or tensor.is_meta):
                sums.append(fold(tensor).tolist())
    return sums


def _as_leaf(tensor: Tensor) -> Tensor:
    """Return a tensor as a stage receives it: without its graph, and with a gradient of its own."""
    return tensor.detach().requires_grad_() if tensor.requires_grad else tensor
