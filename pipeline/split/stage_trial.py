"""One stage's part of a trial call. The program and that stage both run it, for `comparison.py`."""

import os
import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple, override

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from pipeline.models.boundary import Tensors
from pipeline.models.global_rng import seeded
from pipeline.models.nested import Node
from pipeline.models.profiler import device_name
from pipeline.models.replay.check import fold
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.tape import StageHeader
from pipeline.models.replay.trial import Conditions, Trial, trial_of
from pipeline.models.tensor_access import function_name, tensors_in
from pipeline.split.attributes import Attributes
from pipeline.split.division import Division
from pipeline.split.forward import StageForward
from pipeline.split.graph_trial import GraphTrial, Sums
from pipeline.split.guide import Guide
from pipeline.split.link import Parcel
from pipeline.split.modes import Modes, generator_state
from pipeline.split.running_probe import running_trial
from pipeline.torch_internals import DisableTorchFunction, has_storage

_UNINITIALISED = frozenset({"empty", "empty_like", "empty_permuted", "empty_strided", "new_empty", "new_empty_strided"})
_KERNEL_VARIABLES = ("ONEDNN_MAX_CPU_ISA", "DNNL_MAX_CPU_ISA", "MKL_ENABLE_INSTRUCTIONS", "MKL_CBWR")


class Results(NamedTuple):
    """What is compared, as plain values.

    Attributes:
        layers: the path and the results of each call of a unit.
        outputs: what the next stage gets, by the number of each tensor on the tape.
        backwards, failed_backwards, leaves: as in `GraphTrial`.
        hooks: the number of forward hooks and pre-hooks that the units had.
        has_drawn_on_gpu: whether the results depend on the random numbers of a GPU.
        arithmetic: what two processes have in common if they round alike; the device's name comes first.
        has_16_bits: whether an operation has had a 16-bit result, as under an autocast inside the forward.
        deviations: as in the trial's `Guide`.
    """

    layers: list[tuple[str, Sums]]
    outputs: dict[str, Sums]
    backwards: dict[str, Sums]
    failed_backwards: dict[str, str]
    leaves: int
    hooks: int
    has_drawn_on_gpu: bool
    arithmetic: list[object]
    has_16_bits: bool
    deviations: list[list[float]]


class StageTrial(NamedTuple):
    """The next stage's inputs, and the results."""

    outputs: Tensors
    results: Results


class _TrialMode(TorchFunctionMode):
    """Notes 16-bit results, and zeroes uninitialised tensors, which a stage may pass on before they are filled."""

    has_16_bits = False

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        if type(result) is Tensor:
            name = function_name(function)
            is_new_of_size = name == "new" and all(isinstance(size, int | torch.Size) for size in args[1:])
            with DisableTorchFunction():
                self.has_16_bits |= result.dtype in (torch.float16, torch.bfloat16)
                if name in _UNINITIALISED or is_new_of_size:
                    result.detach().zero_()
        return result


def pack_inputs(inputs: Tensors, parcel: Parcel) -> list[Node]:
    return [[parcel.add(tensor), tensor.requires_grad] for tensor in inputs]


def unpack_inputs(nodes: list[Node], parcel: Parcel) -> Tensors:
    return tuple(parcel.take(node).requires_grad_(has_graph) for node, has_graph in nodes)


def try_first_call(division: Division, stage: int, inputs: Tensors, training: bool, guide: Guide) -> StageTrial:
    """Run a stage's part of the first call in one mode, before the weights are divided."""
    model = division.model
    with Attributes(model).libraries_restored(), trial_of(model, None, division.conditions) as trial, seeded(0):
        trial.probe.stop_sketching()
        trial.reset(training=training)
        return _run(trial, division, stage, inputs, guide, has_graph=training, sends_all=False)


def try_later_call(
    division: Division, attributes: Attributes, stage: int, inputs: Tensors, modes: Modes, sends_all: bool, guide: Guide
) -> StageTrial:
    """Run a stage's part of a call with the model's present state, and leave that state unchanged."""
    device = division.conditions.device
    conditions = Conditions(device, modes.autocast_dtype, division.conditions.keeps)
    torch.clear_autocast_cache()  # the cache refers to the weights
    with (
        modes.for_trials().applied(device),
        attributes.state_restored(),
        running_trial(division, stage, conditions) as trial,
    ):
        return _run(trial, division, stage, inputs, guide, has_graph=modes.grad, sends_all=sends_all)


def _run(
    trial: Trial, division: Division, stage: int, inputs: Tensors, guide: Guide, *, has_graph: bool, sends_all: bool
) -> StageTrial:
    device = trial.conditions.device
    graph = GraphTrial(is_kept=trial.conditions.keeps)
    layers = []

    def compute(unit: Unit, call: Callable[[], Any]) -> Any:
        def run_and_sum() -> Any:
            result = graph.run(call)
            layers.append((unit.path, _sums(tensors_in(result))))
            guide.after_layer(tensors_in(result))
            return result

        return trial.compute(unit, run_and_sum)

    shell = division.shell(device, compute, stage)
    parts = [part for path in shell.held for part in shell.interceptor.units[path].parts]
    hooks = sum(len(part._forward_pre_hooks) + len(part._forward_hooks) for part in parts)
    trial.reseed(0)
    generator = generator_state(device)
    forward = StageForward(shell, division.plan, division.ranges[stage], sends_all=sends_all)
    inputs = guide.stage_inputs(inputs)
    mode = _TrialMode()
    with guide.undo, mode, trial.forward(), torch.set_grad_enabled(has_graph):
        tape, *tensors = graph.run(partial(forward.run, division.batches, trial.on_device(inputs)))
        tensors = [_as_leaf(tensor.clone()) for tensor in tensors]  # an output may be a weight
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
        arithmetic=_arithmetic(device),
        has_16_bits=mode.has_16_bits,
        deviations=guide.deviations,
    )
    return StageTrial((tape, *tensors), results)


def _arithmetic(device: torch.device) -> list[object]:
    kernels = [torch.backends.cpu.get_cpu_capability(), *map(os.environ.get, _KERNEL_VARIABLES)]
    return [device_name(device), socket.gethostname(), torch.get_num_threads(), *kernels]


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
