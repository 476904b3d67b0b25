"""Keep an optimiser's state with its weights, and let each stage step and clip its own weights in one command.

Sending every operator works for any optimiser, but costs the program's host several times the stock run's time.
"""

import inspect
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cache, wraps
from importlib import import_module
from itertools import groupby
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.autograd.graph import increment_version
from torch.optim import Optimizer

from pipeline.models.dtypes import dtype_name
from pipeline.models.nested import Node, decode
from pipeline.split.interrupts import signals_postponed
from pipeline.split.link import NotSendable, encode, not_sendable
from pipeline.split.operations import is_shared
from pipeline.split.remote import GRAD, Remote, become, stage_of
from pipeline.torch_internals import DisableTorchFunction

# These optimisers update a weight from only its own gradient, state and group, change state in place, and count "step".
STEPPED_BY_STAGES = {
    "torch.optim": ("Adam", "AdamW", "SGD"),
    "bitsandbytes.optim": ("AdamW", "Adam8bit", "AdamW8bit", "PagedAdamW", "PagedAdamW8bit", "PagedAdamW32bit"),
}
_TORCH = import_module("torch.optim.optimizer")


# --- state


class StatePlacer:
    """Moves state to the stages and devices of its weights, before each step."""

    def __init__(self) -> None:
        self._seen_states = WeakKeyDictionary[Optimizer, Any]()

    def __call__(self, optimizer: Optimizer) -> None:
        if self._seen_states.get(optimizer) is not optimizer.state:
            self._seen_states[optimizer] = optimizer.state
            _place_loaded_state(optimizer)
        else:
            _place_strays(optimizer)


def _place_loaded_state(optimizer: Optimizer) -> None:
    for group in optimizer.param_groups:
        for weight in group["params"]:
            stage = stage_of(weight)
            state = optimizer.state.get(weight, {})
            for key, value in state.items():
                if type(value) is not Tensor:
                    continue
                is_per_value = key != "step" and (value.dim() > 0 or weight.dim() == 0)
                if is_per_value and stage is not None:
                    state[key] = Remote.operations.upload(value, stage, weight.device)
                elif is_per_value or group.get("fused") or group.get("capturable"):
                    state[key] = value.to(weight.device)


def _place_strays(optimizer: Optimizer) -> None:
    """Move the state that was not made from its weight, or that the program has offloaded and brought back."""
    strays = []
    for group in optimizer.param_groups:
        counts_on_device = group.get("fused") or group.get("capturable")
        for weight in group["params"]:
            state = optimizer.state.get(weight, {}) if isinstance(weight, Remote) else {}
            for key, value in state.items():
                if type(value) is Tensor and (value.dim() or counts_on_device) and value.device == weight.device:
                    strays.append((weight, state, key))
    kind = type(optimizer)
    uses = Counter(id(state[key]) for _, state, key in strays)
    for weight, state, key in strays:
        value = state[key]
        if library_of(kind) or kind.__module__.startswith("bitsandbytes."):
            # State that these optimisers' weights share, such as a code book, is constant.
            state[key] = Remote.operations.upload(value, stage_of(weight))
        elif uses[id(value)] == 1 and value.numel() <= weight.numel() and _can_become_remote(value):
            become(value, Remote.operations.upload(value, stage_of(weight)))


def _can_become_remote(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not (tensor.requires_grad or is_shared(tensor))


def unpaged(get_state_buffer: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap bitsandbytes' allocation of state, whose pages would belong to the program's GPU."""

    @wraps(get_state_buffer)
    def allocate(optimizer: Optimizer, weight: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
        if isinstance(weight, Remote):
            return torch.zeros_like(weight, dtype=dtype)
        return get_state_buffer(optimizer, weight, dtype)

    return allocate


# --- a step


def library_of(kind: type) -> str | None:
    """Return the key of `STEPPED_BY_STAGES` that has this very class."""
    for library, names in STEPPED_BY_STAGES.items():
        if kind.__name__ in names and getattr(sys.modules.get(library), kind.__name__, None) is kind:
            return library
    return None


def stepping_on_stages(step: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an optimiser's `step`, which then sees only the weights that their stages do not step themselves."""

    @wraps(step)
    def step_in_parts(optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
        groups = optimizer.param_groups
        has_remote = any(isinstance(weight, Remote) for group in groups for weight in group["params"])
        has_closure = any(value is not None for value in (*args, *kwargs.values()))
        if not has_remote or has_closure or not _is_stock(optimizer):
            return step(optimizer, *args, **kwargs)
        Remote.operations.servers.settle()
        all_weights = [group["params"] for group in groups]
        with signals_postponed(), Remote.operations.servers.turn():
            try:
                with DisableTorchFunction():
                    for group in groups:
                        group["params"] = _post_steps(optimizer, group)
                return step(optimizer)
            finally:
                for group, weights in zip(groups, all_weights, strict=True):
                    group["params"] = weights

    return step_in_parts


def _is_stock(optimizer: Any) -> bool:
    """Whether an optimiser does what a new one of its class would, and nobody watches its step."""
    kind = type(optimizer)
    if library_of(kind) is None or hasattr(optimizer, "found_inf"):  # GradScaler sets `found_inf`
        return False
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        return False
    if len(_TORCH._global_optimizer_pre_hooks) > 1 or _TORCH._global_optimizer_post_hooks:
        return False
    overrides = getattr(optimizer, "mng", None)  # bitsandbytes' options for single weights
    if overrides and (overrides.pid2config or overrides.index2config or overrides.module_weight_config_triple):
        return False
    if overrides and not getattr(optimizer.args, "block_wise", True):  # each step then swaps tensors of the state
        return False
    if any(callable(value) and name != "step" for name, value in vars(optimizer).items()):
        return False
    return not any(map(_is_patched, kind.__mro__[: kind.__mro__.index(Optimizer)]))


def _is_patched(kind: type) -> bool:
    for member in (*vars(kind).values(), *vars(sys.modules[kind.__module__]).values()):
        function = member
        while inspect.isfunction(function):
            package = str(function.__globals__.get("__name__")).partition(".")[0]
            if package not in ("torch", "bitsandbytes", "pipeline") and package not in sys.stdlib_module_names:
                return True
            function = vars(function).get("__wrapped__")
    return False


def _post_steps(optimizer: Any, group: dict[str, Any]) -> list[Tensor]:
    """Let the stages step those weights of a group whose gradient and state they have; return the others."""
    options = {key: value for key, value in group.items() if key not in ("params", "param_names")}
    arguments = vars(optimizer.args) if hasattr(optimizer, "mng") else {}
    try:
        settings = encode([options, arguments], not_sendable)
    except NotSendable:
        return list(group["params"])
    if len(set(map(id, group["params"]))) < len(group["params"]):  # a weight that is listed twice takes two steps
        return list(group["params"])
    others = []
    stepped = []
    rows = defaultdict[int, list[Node]](list)
    counters = []
    for weight in group["params"]:
        state = optimizer.state.get(weight, {}) if isinstance(weight, Remote) else {}
        row = _row(weight, state) if state else None
        if row is None:
            others.append(weight)
            continue
        rows[weight._handle.stage].append(row)
        stepped.append(weight)
        if type(state.get("step")) is Tensor:
            counters.append(state["step"])
        elif type(state.get("step")) is int:
            state["step"] += 1
    Remote.operations.before_write()
    kind = type(optimizer)
    if library_of(kind) == "torch.optim" and not group.get("fused"):  # other kernels do not count their writes
        increment_version(stepped)
    for stage, weights in rows.items():
        Remote.operations.servers.post(stage, "step", library_of(kind), kind.__name__, settings, weights, at_once=True)
    if counters:
        torch._foreach_add_(counters, torch.ones((), device="cpu"), alpha=1.0)
    return others


def _row(weight: Remote, state: dict[str, Any]) -> Node:
    """Describe a weight, its gradient, its state and its count of steps; None unless its stage has all tensors."""
    stage = weight._handle.stage
    gradient = GRAD.__get__(weight)  # the step has completed all backwards
    if stage_of(gradient) != stage:
        return None
    numbers = {}
    count: float | None = None
    for key, value in state.items():
        if isinstance(value, Remote) and value._handle.stage == stage:
            numbers[key] = value._handle.number
        elif key == "step" and type(value) is int:
            count = value
        elif key == "step" and type(value) is Tensor and value.is_cpu:
            count = float(value)
        else:
            return None
    return [weight._handle.number, gradient._handle.number, numbers, count]


def step_on_stage(tensors: dict[int, Tensor], library: str, name: str, settings: Node, rows: Sequence[Node]) -> None:
    """Carry out a command of `_post_steps`, given the stage's tensors by their numbers."""
    options, arguments = decode(settings, not_sendable)
    optimizer = _blank_optimizer(library, name)
    if arguments:
        vars(optimizer.args).update(arguments)
    for weight_number, gradient_number, numbers, count in rows:
        weight = tensors[weight_number].data
        weight.grad = tensors[gradient_number].data
        state: dict[str, Any] = {key: tensors[number] for key, number in numbers.items()}
        optimizer.state[weight] = state
        if count is not None:
            state["step"] = count if type(count) is int else torch.tensor(count, dtype=torch.float32, device="cpu")
    weights = list(optimizer.state)
    optimizer.param_groups = [{**options, "params": weights}]
    optimizer.step()
    for weight, (number, *_) in zip(weights, rows, strict=True):
        if weight.data_ptr() != tensors[number].data_ptr():  # bitsandbytes has made a contiguous copy
            tensors[number].data.copy_(weight)
    optimizer.param_groups = []
    optimizer.state.clear()


@cache
def _blank_optimizer(library: str, name: str) -> Any:
    if name not in STEPPED_BY_STAGES.get(library, ()):
        raise ValueError(f"the stages cannot run the optimiser {library}.{name}")
    return getattr(import_module(library), name)([torch.zeros(1)])


# --- clipping


def total_norm(
    stock: Callable[..., Tensor],
    tensors: Tensor | Iterable[Tensor],
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    """Replace torch's `get_total_norm`, with the same order of summation. A stage's norms come as one vector."""
    tensors = [tensors] if isinstance(tensors, Tensor) else list(tensors)
    servers = Remote.operations.servers
    servers.settle()
    if error_if_nonfinite or foreach is False or not _are_alike(tensors):
        return stock(tensors, norm_type, error_if_nonfinite, foreach)
    with torch.no_grad(), DisableTorchFunction():
        norms: dict[int | None, Tensor] = {}
        for stage, members in _by_stage(tensors).items():
            if stage is None:
                norms[stage] = torch.stack(torch._foreach_norm(members, float(norm_type)))
            else:
                node, parcel = servers.ask(stage, "norms", members, float(norm_type))
                norms[stage] = parcel.take(node)
        runs = []
        for stage, run in groupby(tensors, stage_of):
            count = len(list(run))
            runs.append(norms[stage][:count])
            norms[stage] = norms[stage][count:]
        total: Tensor = torch.linalg.vector_norm(torch.cat(runs), float(norm_type))
        return total


def clip_with_norm(
    stock: Callable[..., None], weights: Any, max_norm: float, norm: Tensor, foreach: bool | None = None
) -> None:
    """Replace torch's `clip_grads_with_norm_`, which each stage then runs on its own gradients."""
    weights = [weights] if isinstance(weights, Tensor) else list(weights)
    if type(norm) is not Tensor or norm.dim():
        stock(weights, max_norm, norm, foreach)
        return
    servers = Remote.operations.servers
    servers.settle()
    with DisableTorchFunction():
        gradients = list(map(GRAD.__get__, weights))
    Remote.operations.before_write()
    for stage, numbers in _by_stage(gradients).items():
        if stage is not None:
            # Without a tensor, the command can share the message of the step.
            servers.post(stage, "clip", numbers, float(max_norm), norm.item(), dtype_name(norm.dtype))
    local = [weight for weight, gradient in zip(weights, gradients, strict=True) if not isinstance(gradient, Remote)]
    stock(local, max_norm, norm, foreach)


def _are_alike(tensors: Sequence[Tensor]) -> bool:
    with DisableTorchFunction():
        forms = {(tensor.dtype, tensor.is_cpu, tensor.layout) for tensor in tensors}
    return len(forms) == 1 and set(map(type, tensors)) - {Tensor} == {Remote}


def _by_stage(tensors: Iterable[Tensor]) -> dict[int | None, list[Any]]:
    """Return the numbers of each stage's tensors, and under None the local tensors themselves."""
    members = defaultdict[int | None, list[Any]](list)
    for tensor in tensors:
        if isinstance(tensor, Remote):
            members[tensor._handle.stage].append(tensor._handle.number)
        else:
            members[None].append(tensor)
    return members
