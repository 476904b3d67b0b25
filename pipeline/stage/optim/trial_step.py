"""An optimiser's step that leaves no trace: it reads the gradients and the state, and writes only a copy of weights.

    gradient x factor, state  --copy-->  a twin's step(), without hooks  -->  the copy of the weights

Parameters are cut into slices, and one bucket of slices has copies of its gradients and state at a time. 16-bit values
are stepped in float32, and rounded to the nearest: unlike the real step's, this rounding does not add up.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from pipeline.stage.optim.adamw8bit import BLOCK
from pipeline.stage.optim.base import step_without_hooks
from pipeline.stage.optim.checks import is_of_known_library
from pipeline.stage.optim.copies import global_hook_tables
from pipeline.stage.optim.float32_step import SLICES_PER_BUCKET, needs_whole, part_of, slice_size
from pipeline.stage.optim.rounding import DROPPED_BITS

# torch's optimisers that treat every weight by itself, and keep all that a step changes in `state`
ELEMENTWISE = ("SGD", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta")
OBSERVERS = ("pipeline.", "torch.profiler.")  # packages whose step hooks change no gradient, weight or state
MIN_BUCKETS = 4  # a bucket's copied gradients and up to three moments then take no more memory than the weights
# In elements. Smaller buckets would cost calls, and save little memory: at most 32 MiB on a GPU, for AdamW.
MIN_BUCKET_SIZE = 64 * BLOCK
MIN_GPU_BUCKET_SIZE = 1 << 21


class TrialParameter(NamedTuple):
    """A parameter, or a slice of one. Only `weight` is written.

    Attributes:
        group: the options of its group in the optimiser, as they will be in the real step.
    """

    group: dict[str, Any]
    name: str
    weight: Tensor
    gradient: Tensor
    state: dict[str, Any]


def optimizer_obstacle(optimizer: Optimizer, *, is_built_in: bool) -> str | None:
    """Return why `trial_step` cannot stand for this optimiser's step at present; None if it can.

    An unknown class may keep state elsewhere, or communicate. A hook may fix gradients or clamp weights, and so is
    part of the update rule; but it may also count or save, so it must not run in a trial.
    """
    kind = type(optimizer)
    if not is_built_in and not any(kind is getattr(torch.optim, name) for name in ELEMENTWISE):
        return f"{kind.__name__} may keep state that a copy would miss"
    return _added_code(optimizer)


def may_keep_gradients(optimizer: Optimizer, *, is_built_in: bool) -> bool:
    """Return whether a step runs code that may keep a reference to a gradient, which is safe in a plain loop."""
    is_known = is_built_in or is_of_known_library(optimizer)
    return not is_known or _added_code(optimizer) is not None


def _added_code(optimizer: Optimizer) -> str | None:
    """Describe the code that the program has added to the step of an optimiser's class, if any."""
    tables: list[dict[int, Any]] = [optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks]
    tables += global_hook_tables()
    if any(map(_has_users_hook, tables)):
        return "the optimiser has a step hook"
    if _has_replaced_step(optimizer):
        return "the optimiser's step has been replaced"
    return None


def has_post_hook(optimizer: Optimizer) -> bool:
    """Return whether the optimiser has a `register_step_post_hook` of its own, which may clamp the weights."""
    return _has_users_hook(optimizer._optimizer_step_post_hooks)


def has_global_post_hook() -> bool:
    """Return whether the program has called `register_optimizer_step_post_hook`."""
    _, post_hooks = global_hook_tables()
    return _has_users_hook(post_hooks)


def _has_users_hook(table: dict[int, Any]) -> bool:
    hooks = list(table.values())  # another thread may register one
    return any(not f"{getattr(hook, '__module__', None)}.".startswith(OBSERVERS) for hook in hooks)


def _has_replaced_step(optimizer: Optimizer) -> bool:
    """Whether the object has a `step` other than its class's, which a scheduler wraps and `copy_optimizer` binds."""
    step = optimizer.step
    inner = [getattr(step, name, None) for name in ("__func__", "__wrapped__", "func")]
    return type(optimizer).step not in inner


@torch.no_grad()
def trial_step(optimizer: Optimizer, parameters: Sequence[TrialParameter], factor: float | Tensor) -> None:
    """Step these weights as `optimizer` would for their gradients times `factor`; the host waits for no device."""
    twin = object.__new__(type(optimizer))
    vars(twin).update(vars(optimizer))
    elements = sum(parameter.weight.numel() for parameter in parameters)
    min_size = MIN_BUCKET_SIZE if parameters[0].weight.is_cpu else MIN_GPU_BUCKET_SIZE
    size = max(min_size, elements // MIN_BUCKETS // BLOCK * BLOCK)
    size = min(size, SLICES_PER_BUCKET * slice_size(parameters[0].weight))
    slices = (part for parameter in parameters for part in _slices(optimizer, parameter, size))
    for bucket in _buckets(slices, size):
        _step_bucket(twin, bucket, factor)


def _slices(optimizer: Optimizer, parameter: TrialParameter, size: int) -> Iterator[TrialParameter]:
    """Cut a parameter into flat slices of `size` elements, unless the optimiser needs it whole."""
    _, _, weight, gradient, state = parameter
    count = weight.numel()
    if count <= size:
        yield parameter
        return
    moments = {key: value for key, value in state.items() if isinstance(value, Tensor) and value.dim()}
    if needs_whole(optimizer, state, [weight, gradient, *moments.values()]):
        yield parameter
        return
    for start in range(0, count, size):
        yield parameter._replace(
            weight=part_of(weight, start, size, count),
            gradient=part_of(gradient, start, size, count),
            state=state | {key: part_of(moment, start, size, count) for key, moment in moments.items()},
        )


def _buckets(slices: Iterable[TrialParameter], size: int) -> Iterator[list[TrialParameter]]:
    """Group consecutive slices of one dtype. Slices that share their memory stay apart, as in `step_in_float32`."""
    bucket: list[TrialParameter] = []
    addresses: set[int] = set()
    elements = 0
    for part in slices:
        weight = part.weight
        is_full = elements + weight.numel() > size
        if bucket and (is_full or weight.data_ptr() in addresses or weight.dtype != bucket[0].weight.dtype):
            yield bucket
            bucket = []
            addresses = set()
            elements = 0
        bucket.append(part)
        addresses.add(weight.data_ptr())
        elements += weight.numel()
    if bucket:
        yield bucket


def _step_bucket(twin: Optimizer, bucket: Sequence[TrialParameter], factor: float | Tensor) -> None:
    weights = [_widened(part.weight.detach()) for part in bucket]
    if isinstance(factor, Tensor):  # with another dtype, a GPU would launch a kernel for each tensor
        factor = factor.to(weights[0].dtype)
    gradients = torch._foreach_mul([_widened(part.gradient) for part in bucket], factor)

    groups: dict[int, dict[str, Any]] = {}  # the twin's groups, by the id of the original group
    for part, weight, gradient in zip(bucket, weights, gradients, strict=True):
        weight.grad = gradient
        if id(part.group) not in groups:
            groups[id(part.group)] = {**part.group, "params": [], "param_names": []}
        groups[id(part.group)]["params"].append(weight)
        groups[id(part.group)]["param_names"].append(part.name)
    twin.param_groups = list(groups.values())
    twin.state = defaultdict(dict, zip(weights, _copies([part.state for part in bucket]), strict=True))
    step_without_hooks(twin)

    twin.state.clear()  # Muon's inner optimisers keep the state and the weights
    for weight in weights:
        weight.grad = None
    if weights[0].dtype != bucket[0].weight.dtype:
        torch._foreach_copy_([part.weight for part in bucket], weights)


def _widened(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.dtype in DROPPED_BITS else tensor


def _copies(states: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return copies of these states, with one operator call for each key."""
    copies = [dict(state) for state in states]
    holders = defaultdict[str, list[dict[str, Any]]](list)
    for state in copies:
        for key, value in state.items():
            if isinstance(value, Tensor) and value.dtype in DROPPED_BITS:
                state[key] = value.float()
            elif isinstance(value, Tensor):
                holders[key].append(state)
    for key, with_key in holders.items():
        for state, copy in zip(with_key, torch._foreach_add([state[key] for state in with_key], 0), strict=True):
            state[key] = copy
    return copies
