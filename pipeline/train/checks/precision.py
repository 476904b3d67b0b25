"""The precision that a job computes in, and the checks of 16-bit arithmetic against its devices and its optimiser."""

from collections import Counter
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import torch
from torch import nn

from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.models.dtypes import dtype_name
from pipeline.models.quantised import quantised_layers
from pipeline.replicas.collectives import Collectives
from pipeline.stage.optim.bound import BoundOptimizer
from pipeline.stage.optim.checks import ProbeFailed, float16_overshoot, loses_small_updates
from pipeline.stage.optim.rounding import DROPPED_BITS
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.weights import Slot, Weights
from pipeline.train.plan import AMP, Task

logger = get_logger(__name__)

CPUINFO = Path("/proc/cpuinfo")
CPU_BFLOAT16_FLAGS = frozenset({"avx512_bf16", "amx_bf16", "bf16"})  # the x86 and ARM flags
AMPERE = (8, 0)
AMP_SPELLINGS = {"flag": "--amp {}", "keyword": 'amp="{}"', "trainer": "{}=True"}  # `World.amp_source` -> template
# Ratios of an optimiser's steps on float16 and on float32 weights. Adam has 10 with eps=1e-4, and 50,000 by default.
NOTABLE_OVERSHOOT = 2.0
DIVERGING_OVERSHOOT = 200.0


def compute_dtype(modules: Sequence[nn.Module], amp: str) -> torch.dtype:
    """Return the dtype of most of a model's matrix products under `--amp amp`."""
    autocast = AMP[amp]
    if autocast is not None:
        return autocast
    elements = _quantised_elements(modules)
    for matrix in _matrices(modules):
        elements[matrix.dtype] += matrix.numel()
    return max(elements, key=elements.__getitem__, default=torch.float32)


def _matrices(modules: Sequence[nn.Module]) -> list[nn.Parameter]:
    """Return the weights that are multiplied in their own dtype."""
    packed = {id(layer.weight) for module in modules for _, layer in quantised_layers(module)}
    weights = (weight for module in modules for weight in module.parameters() if id(weight) not in packed)
    return [weight for weight in weights if weight.dim() > 1 and weight.is_floating_point() and weight.itemsize > 1]


def _quantised_elements(modules: Sequence[nn.Module]) -> Counter[torch.dtype]:
    """Count the quantised weights by their compute type."""
    elements = Counter[torch.dtype]()
    for module in modules:
        for _, layer in quantised_layers(module):
            dtype = getattr(layer, "compute_dtype", None)
            if dtype is not None:
                elements[dtype] += layer.in_features * layer.out_features
    return elements


def lacks_bfloat16(device: torch.device) -> bool:
    """Return whether a device is known to have no instructions for bfloat16."""
    if device.type == "cuda":
        return torch.cuda.get_device_capability(device) < AMPERE
    try:
        return CPU_BFLOAT16_FLAGS.isdisjoint(CPUINFO.read_text().split())
    except OSError:
        return False


def warn_of_emulated_bfloat16(task: Task, amp: str, world: World, collectives: Collectives | None) -> None:
    """Warn once per job if it computes in bfloat16 on a device that lacks it. All ranks call it, except in dry runs."""
    with GENERATOR_LOCK:
        warning = _bfloat16_warning(task.model.skeletons, amp, world)
    if collectives is not None:
        warning = collectives.first_problem(warning)
    if warning is not None and world.rank == 0 and not world.incarnation:
        _warn_once(warning)


@cache  # a script may start several runs
def _warn_once(warning: str) -> None:
    logger.warning(warning)


def _bfloat16_warning(modules: Sequence[nn.Module], amp: str, world: World) -> str | None:
    if amp == "fp16":  # autocast then multiplies in float16, whatever the weights are
        return None
    on_gpu = world.device.type == "cuda"
    spelling = AMP_SPELLINGS[world.amp_source]
    fast_dtype = torch.float16 if on_gpu else torch.float32
    remedies = []

    weights = [matrix for matrix in _matrices(modules) if matrix.dtype is torch.bfloat16]
    if weights:
        is_trained = any(weight.requires_grad for weight in weights)
        remedies.append(f"load the model with dtype={torch.float32 if is_trained else fast_dtype}")
    if torch.bfloat16 in _quantised_elements(modules):
        remedies.append(f"set bnb_4bit_compute_dtype={fast_dtype}")
    if amp == "bf16" and world.amp_source == "trainer":
        remedies.append("set bf16=False")  # True is TRL's default
    elif amp == "bf16":
        remedies.append(f"remove {spelling.format('bf16')}")
    if not remedies or not lacks_bfloat16(world.device):
        return None

    device = f"the CPU of {world.host}"
    if on_gpu:
        device = f"{world.device} of {world.host} ({torch.cuda.get_device_name(world.device)})"
        remedies.append(f"use {spelling.format('fp16')}")
    return f"warning: {device} only emulates bfloat16, which is slow; {' and '.join(remedies)}"


def check_16_bit_updates(bound: BoundOptimizer | None, weights: Weights, world: World) -> None:
    """Warn if a user's optimiser updates 16-bit weights badly. If it would diverge, set `bound.refusal`.

    The error waits for the first step because a Trainer or `Pipeline` that only evaluates has an optimiser too.
    """
    if bound is None:
        return
    trained = [weights.slots[slot] for slot in bound.groups() if weights.parameters[slot].requires_grad]
    narrow = next((slot for slot in trained if slot.dtype in DROPPED_BITS), None)
    if narrow is None:
        return
    try:
        _try_on_16_bits(bound, weights, narrow, world)
    except ProbeFailed as failure:
        if world.pipeline == 0:
            logger.warning(
                f"warning: could not check whether {type(bound.optimizer).__name__} works on "
                f"{dtype_name(narrow.dtype)} weights ({failure}); to be safe, {_float32_remedy(narrow.dtype, world)}"
            )


def _try_on_16_bits(bound: BoundOptimizer, weights: Weights, narrow: Slot, world: World) -> None:
    """Do the work of `check_16_bit_updates`, given a trained 16-bit weight; raises `ProbeFailed`."""
    name = type(bound.optimizer).__name__
    with GENERATOR_LOCK:
        overshoot = _largest_overshoot(bound, weights)
    if overshoot > DIVERGING_OVERSHOOT:
        bound.refusal = (
            f"{name} would diverge on trained float16 weights, in which its squared gradients underflow; "
            f"{_float32_remedy(torch.float16, world)}"
        )
        return
    if world.pipeline != 0:
        return
    if overshoot > NOTABLE_OVERSHOOT:
        logger.warning(
            f"warning: {name} may diverge on trained float16 weights, where small gradients make its steps "
            f"{overshoot:.0f} times too large; {_float32_remedy(torch.float16, world)}"
        )
        return
    with GENERATOR_LOCK:
        loses_updates = loses_small_updates(bound.optimizer, narrow.dtype, weights.device)
    if loses_updates:
        logger.warning(
            f"warning: {narrow.name} is {dtype_name(narrow.dtype)}, so {name} loses any update smaller than about "
            f"{torch.finfo(narrow.dtype).eps / 4:.2%} of the weight's magnitude; choose an optimiser with stochastic "
            f"rounding, or {_float32_remedy(narrow.dtype, world)}"
        )


def _largest_overshoot(bound: BoundOptimizer, weights: Weights) -> float:
    """Try each group on its smallest float16 weight, since 8-bit optimisers do not quantise small weights' state."""
    group_of_slot = bound.groups()
    overshoots = [1.0]
    for number, group in enumerate(bound.optimizer.param_groups):
        members = [weights.parameters[slot] for slot in group_of_slot if group_of_slot[slot] is group]
        shapes = [weight.shape for weight in members if weight.requires_grad and weight.dtype is torch.float16]
        if shapes:
            smallest = min(shapes, key=torch.Size.numel)
            overshoots.append(float16_overshoot(bound.optimizer, number, smallest, weights.device))
    return max(overshoots)


def _float32_remedy(dtype: torch.dtype, world: World) -> str:
    """Return advice on training without weights of `dtype`, with mixed precision where the device supports it."""
    remedy = "load the trained weights with dtype=torch.float32"
    spelling = AMP_SPELLINGS[world.amp_source]
    if dtype is torch.bfloat16 and not lacks_bfloat16(world.device):
        remedy += f" and use {spelling.format('bf16')}"
    elif world.device.type == "cuda":
        remedy += f" and use {spelling.format('fp16')}"
    if world.amp_source != "trainer":
        remedy += ', or pass a built-in optimiser to fit, such as optimizer="adamw"'
    return remedy
