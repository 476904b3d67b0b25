"""A fingerprint of what a model and its loss compute, by which a job under --replan admits a host.

    one batch ──► the model, with `fixed_weights`, without dropout, in float32 ──► the loss
                  a few random projections of each module's output                 and its gradient at the head

The loss alone hardly depends on a model with random weights, so the modules' outputs are compared too. The forward runs
a second time with its weights rounded as another device's arithmetic might round them, and the change in each value
sets that value's tolerance. Stopped jobs store the fingerprint, so any change to its values needs a new `FORMAT`.

The weights are derived from their names, so none is sent, and unseeded scripts and models on the meta device agree.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from pipeline.core.host_data import is_host_data
from pipeline.errors import UserError
from pipeline.models.boundary import Tensors, caller, from_inputs, to_outputs
from pipeline.models.criterion import Criterion
from pipeline.models.fixed_weights import fixed_random, fixed_weights, replace_quantised_layers
from pipeline.models.global_rng import seeded
from pipeline.models.layered import LayeredModel, build_selected
from pipeline.models.probe import Probe
from pipeline.models.replay.batch import BatchFormat, Loss, loss_and_metrics
from pipeline.models.replay.chunked_head import find_head
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import CPU, Conditions, Trial, explained, keeping_if_needed, without_collectives
from pipeline.models.tensor_access import tensors_in

FORMAT = 1
ROUNDING = 2**-11  # the relative error of TF32
MIN_TOLERANCE = 5e-3
HALF_PRECISION_FACTOR = 8  # bfloat16's rounding error relative to TF32's
PROJECTIONS = 8
MAX_MODULES = 256  # in a model with more modules, the innermost modules are not recorded
LOSS = "the loss"
GRADIENT = "the gradient of the loss"
_FOLDED_WIDTH = 1021
_HALF = (torch.float16, torch.bfloat16)

Computation = dict[str, Any]  # JSON values; see `describe_computation`


class _Setup(NamedTuple):
    """The settings of one recorded forward."""

    conditions: Conditions
    in_float32: bool
    training: bool
    noise: float = 0.0


class _Recorder:
    """Collects the projections of one forward, in the order of their computation.

    Attributes:
        mask: the batch's attention mask. Attention kernels differ in what they leave at padded positions.
        is_half: whether any of the arithmetic has 16 bits.
    """

    def __init__(self) -> None:
        self.values: dict[str, list[float]] = {}
        self.mask: Tensor | None = None
        self.is_half = False

    def watch(self, model: nn.Module, prefix: str) -> None:
        """Record the first output of the model's modules; call this method in a `Probe`, which removes the hooks."""
        modules = {}
        for path, module in model.named_modules():
            is_expert = ".experts." in path  # which tokens an expert gets may depend on rounding
            takes_hooks = not isinstance(module, torch.jit.ScriptModule)
            if path and takes_hooks and not is_expert and next(module.parameters(), None) is not None:
                modules[path] = module
        for path, module in modules.items():
            if len(modules) <= MAX_MODULES or module._modules:
                module.register_forward_hook(partial(self._after_forward, f"the output of {prefix}{path}"))

    def _after_forward(self, name: str, module: nn.Module, args: Any, output: Any) -> None:
        self.record(name, output)

    def record(self, name: str, output: Any) -> None:
        """Record the first floating-point tensor in `output`, unless there is a record of this name."""
        tensor = next((tensor for tensor in tensors_in(output) if tensor.is_floating_point()), None)
        if tensor is None or name in self.values or tensor.layout is not torch.strided or tensor.is_nested:
            return
        self.is_half |= tensor.dtype in _HALF
        tensor = tensor.detach()
        mask = self.mask
        if mask is not None and (tensor.shape[:2] == mask.shape or tensor.shape[:-1] == (mask.numel(),)):
            is_token = mask.reshape(-1, 1).to(tensor.device) != 0
            tensor = tensor.reshape(mask.numel(), -1) * is_token
        self.values[name] = _project(tensor)


def _project(tensor: Tensor) -> list[float]:
    """Return a few random projections; their relative distance for two tensors estimates that of the tensors."""
    flat = tensor.detach().reshape(-1).float().nan_to_num(0.0, 0.0, 0.0)
    if len(flat) <= PROJECTIONS:
        return [float(f"{value:.6g}") for value in flat.tolist()]
    rows = F.pad(flat, (0, -len(flat) % _FOLDED_WIDTH)).view(-1, _FOLDED_WIDTH)
    signs = fixed_random("signs", len(rows)).sign().to(rows.device)
    folded = (rows * signs[:, None]).sum(0).nan_to_num(0.0, 0.0, 0.0).cpu()
    return _project((_directions() * folded).sum(1))


@cache
def _directions() -> Tensor:
    return fixed_random("directions", PROJECTIONS * _FOLDED_WIDTH).view(PROJECTIONS, -1)


@contextmanager
def _fixed_trial(model: nn.Module, loss: Any, setup: _Setup, recorder: _Recorder, prefix: str = "") -> Iterator[Trial]:
    """Set a model up for one recorded forward with fixed weights."""
    device = setup.conditions.device
    probe = Probe(model, device, {"loss": loss})
    probe.in_float32 = setup.in_float32
    probe.substitutes = fixed_weights(model, device, noise=setup.noise)
    # Only one rank runs this forward, so a collective would hang.
    with probe.open(), seeded(0), without_collectives(True):
        trial = Trial(probe, setup.conditions)
        trial.reset(training=setup.training)
        model.training = True  # a loss may have terms for training only
        replace_quantised_layers(model, noise=setup.noise)
        recorder.watch(model, prefix)
        recorder.is_half |= any(tensor.dtype in _HALF for _, tensor in probe.reachable.tensors.values())
        gpu_generator = torch.cuda.get_rng_state(device) if device.type == "cuda" else None
        yield trial
        if gpu_generator is not None and not torch.equal(gpu_generator, torch.cuda.get_rng_state(device)):
            raise RuntimeError("it draws random numbers on the GPU, which differ between devices")


def _inputs(tensors: Tensors, setup: _Setup) -> Tensors:
    """Return copies of a flat batch for a forward."""
    copies = []
    for tensor in tensors:
        dtype = torch.float32 if setup.in_float32 and tensor.dtype in _HALF else tensor.dtype
        copies.append(tensor if is_host_data(tensor) else tensor.to(setup.conditions.device, dtype, copy=True))
    return tuple(copies)


@dataclass(frozen=True)
class ModuleForward:
    """A user's module with its loss function, on a flat batch."""

    model: nn.Module
    loss: Loss
    batches: BatchFormat
    batch: Tensors

    def run(self, setup: _Setup, recorder: _Recorder) -> None:
        batch = self.batches.unflatten(_inputs(self.batch, setup))
        mask = batch.get("attention_mask") if isinstance(batch, Mapping) else None
        if isinstance(mask, Tensor) and mask.dim() == 2:
            recorder.mask = mask
        with _fixed_trial(self.model, self.loss, setup, recorder) as trial:
            run_trial(trial, partial(self._record_loss, recorder), batch)

    def _record_loss(self, recorder: _Recorder, model: nn.Module, batch: Any) -> None:
        """Record the loss, and its gradient, which also shows changes as slight as label smoothing."""
        head_outputs: list[Tensor] = []

        def after_head(module: nn.Module, args: Any, output: Any) -> Tensor | None:
            if head_outputs or not isinstance(output, Tensor) or not output.requires_grad:
                return None
            head_outputs.append(output)
            # A trial keeps no activations, but this gradient needs the activations between the head and the loss.
            keeping.enter_context(saved_tensors_hooks(Tensor.detach, lambda saved: saved))
            return output.clone()  # the loss may change the output in place

        with ExitStack() as keeping:
            for module in model.modules():
                if module._parameters and not isinstance(module, torch.jit.ScriptModule):
                    module.register_forward_pre_hook(lambda *_: keeping.close())
            head = find_head(model)
            if head is not None:
                head.register_forward_hook(after_head)
            loss, _ = loss_and_metrics(self.loss(model, batch))
        recorder.record(LOSS, loss)
        if head_outputs:
            # This fails if further layers follow the head, or the loss does not use its output; the job reports that.
            with suppress(Exception):
                recorder.record(GRADIENT, torch.autograd.grad(loss, head_outputs))


@dataclass(frozen=True)
class BlocksForward:
    """Hand-written blocks, which are built one at a time, with their criterion."""

    model: LayeredModel
    criterion: Criterion
    inputs: Tensors
    targets: Tensors

    @property
    def batch(self) -> Tensors:
        return (*self.inputs, *self.targets)

    def run(self, setup: _Setup, recorder: _Recorder) -> None:
        value = from_inputs(_inputs(self.inputs, setup))
        for index, block in enumerate(self.model.blocks):
            module = build_selected(self.model, [index], 0)[index]
            with _fixed_trial(module, None, setup, recorder, f"{block.name}.") as trial, trial.forward():
                trial.probe.load((*module.parameters(), *module.buffers()))
                value = caller(module, sequential=block.sequential)(value)
                recorder.record(f"the output of {block.name}", value)
        outputs = tuple(output.detach().requires_grad_(output.is_floating_point()) for output in to_outputs(value))
        targets = _inputs(self.targets, setup)
        with _fixed_trial(nn.Module(), self.criterion, setup, recorder):
            loss, _ = self.criterion(outputs, targets, self.criterion.count(targets))
            recorder.record(LOSS, loss)
            recorder.record(GRADIENT, torch.autograd.grad(loss, outputs[:1], allow_unused=True))


Forward = ModuleForward | BlocksForward


def describe_computation(forward_of: Callable[[], Forward], conditions: Conditions) -> Computation:
    """Return a forward's fingerprint, or under "failure" why there is none. The model is left unchanged.

    Args:
        forward_of: reads the batch anew at each call, which shows whether reading the batch is repeatable.
        conditions: the conditions under which training runs.
    """
    try:
        with explained("a trial forward pass with dummy weights fails", "check the script"):
            forward = forward_of()
            batch = _describe_batch(forward)
            is_repeatable = batch == _describe_batch(forward_of())
            values = _measure_somehow(forward, conditions)
    except UserError as error:
        return {"format": FORMAT, "failure": error.problem}
    return {"format": FORMAT, "batch": batch, "is_repeatable": is_repeatable, "values": values}


def _describe_batch(forward: Forward) -> list[list[float]]:
    return [_project(tensor) for tensor in forward.batch if not is_host_data(tensor)]


def _measure_somehow(forward: Forward, conditions: Conditions) -> dict[str, Any]:
    """Measure in the most exact way that works.

    A GPU may lack the memory for float32, or draw random numbers; some kernels exist only in 16 bits; and some losses
    work only in training mode.
    """
    setups = []
    for training in (False, True):
        setups.append(_Setup(Conditions(conditions.device), in_float32=True, training=training))
        setups.append(_Setup(Conditions(CPU), in_float32=True, training=training))
        setups.append(_Setup(conditions, in_float32=False, training=training))
    *preferred, last = dict.fromkeys(setups)
    for setup in preferred:
        with suppress(Exception):  # the last setup reports the error
            return _measure(forward, setup)
    return _measure(forward, last)


def _measure(forward: Forward, setup: _Setup) -> dict[str, Any]:
    """Return the name of each computed value -> [its projections, their relative tolerance]."""

    def run(noise: float, conditions: Conditions) -> _Recorder:
        recorder = _Recorder()
        forward.run(setup._replace(conditions=conditions, noise=noise), recorder)
        return recorder

    exact, conditions = keeping_if_needed(partial(run, 0.0), setup.conditions)
    rounded = run(ROUNDING, conditions)
    factor = HALF_PRECISION_FACTOR if exact.is_half else 1
    measured = {}
    largest_change = 0.0
    for name, values in exact.values.items():
        change = _distance(values, rounded.values.get(name, []))
        largest_change = max(largest_change, change)  # this value's own change may be small by chance
        tolerance = factor * (MIN_TOLERANCE + 6 * change + 2 * largest_change)
        measured[name] = [values, round(tolerance, 4)]
    return measured


def _distance(one: list[float], other: list[float]) -> float:
    """Return the distance of two vectors, relative to the larger of their L2 norms."""
    if len(one) != len(other):
        return 1.0
    return math.dist(one, other) / (max(math.hypot(*one), math.hypot(*other)) or 1.0)


def is_same_batch(job: Computation, own: Computation) -> bool:
    """Return whether two forwards that have succeeded were given the same batch."""
    distances = map(_distance, job["batch"], own["batch"])
    return len(job["batch"]) == len(own["batch"]) and max(distances, default=0.0) <= MIN_TOLERANCE


def computation_difference(job: Computation | None, own: Computation | None) -> str | None:
    """Return where a newcomer's computation first differs from the job's; None if nowhere, or if that is unknown."""
    if job is None or own is None or job["format"] != own["format"] or "failure" in job:
        return None
    if "failure" in own:
        return f"the model differs: {own['failure']}, but it succeeds in the job; use the same script and arguments"
    has_same_batch = is_same_batch(job, own)
    if not has_same_batch and not (job["is_repeatable"] and own["is_repeatable"]):
        return None
    for name, (job_values, job_tolerance) in job["values"].items():
        if name not in own["values"]:  # a fused kernel may bypass a module
            continue
        own_values, own_tolerance = own["values"][name]
        distance = _distance(job_values, own_values)
        if distance <= max(job_tolerance, own_tolerance):
            continue
        if not has_same_batch:
            return (
                "the data differ: this host builds a different batch from the same samples; "
                "use the same collator and tokenizer"
            )
        return (
            f"the model's results differ: with the same batch and weights, {name} differs from the job's by "
            f"{distance:.1%}; use the same script and settings (such as lora_alpha, the model's config and the loss), "
            "and seed random tensors that are not in the state dict"
        )
    return None
