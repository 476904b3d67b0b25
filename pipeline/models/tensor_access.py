"""Classify what a torch function does with its tensors, walk their autograd graph, and replace a tensor's memory."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.models.tensor_subclasses import is_wrapper
from pipeline.torch_internals import DisableTorchFunction, swap_tensor_impl

# Functions that give the same result for a placeholder as for the real tensor.
METADATA = frozenset(
    """
    shape size dim ndim ndimension numel nelement dtype device layout is_cuda is_cpu is_meta is_mps is_xla is_nested
    is_sparse is_floating_point is_complex element_size get_device __len__ __hash__ __repr__ _version
    new_zeros new_ones new_full new_empty new_tensor zeros_like ones_like full_like empty_like
    """.split()  # noqa: SIM905
)
# Functions that read the values of their first argument, and only the metadata of the other arguments.
FIRST_ARGUMENT_ONLY = frozenset({"to", "type_as", "view_as", "reshape_as", "expand_as"})
GRAD_FLAGS = frozenset({"requires_grad", "requires_grad_", "is_leaf"})
_IN_PLACE_OPERATORS = frozenset(
    f"__{name}__"
    for name in "setitem iadd isub imul idiv itruediv ifloordiv imod ipow iand ior ixor".split()  # noqa: SIM905
)
_SCALARS = (bool, int, float, str, type(None))


def function_name(function: Any) -> str:
    """Return the name of a function, or of the property whose getter or setter it is."""
    name: str = getattr(function, "__name__", type(function).__name__)
    return function.__self__.__name__ if name in ("__get__", "__set__") else name


def writes_in_place(function: Any) -> bool:
    """Whether a torch function changes the values of its first tensor."""
    name = function_name(function)
    if getattr(function, "__name__", "") == "__set__":
        return name == "data"
    return name in _IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__") and name not in GRAD_FLAGS)


def leaves(value: Any) -> Iterator[Any]:
    """Yield the tensors and other objects in nested tuples, lists, dicts and slices, skipping Python scalars."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, tuple | list):
        for element in value:
            yield from leaves(element)
    elif isinstance(value, dict):
        yield from leaves(list(value.values()))
    elif isinstance(value, slice):
        yield from leaves((value.start, value.stop, value.step))
    elif not isinstance(value, _SCALARS):
        yield value


def tensors_in(value: Any) -> list[Tensor]:
    """Return the tensors among the `leaves` of a value."""
    return [leaf for leaf in leaves(value) if isinstance(leaf, Tensor)]


def placeholder(shape: Sequence[int], dtype: torch.dtype, device: torch.device | str) -> Tensor:
    """Return a tensor of this shape that takes no memory; it is NaN, so that a stray use cannot go unnoticed."""
    value = float("nan") if dtype.is_floating_point or dtype.is_complex else 0
    return torch.full((), value, dtype=dtype, device=device).expand(shape)


def flat_bytes(tensor: Tensor) -> Tensor:
    """Return a tensor's elements as a flat uint8 tensor on its device: a view if it is contiguous."""
    flat = tensor.detach().contiguous().reshape(-1)
    if flat.numel() <= 1:  # such a tensor counts as contiguous with any stride, but `view` needs stride 1
        flat = flat.as_strided(flat.shape, (1,))
    return flat.view(torch.uint8)


def as_bytes(tensor: Tensor) -> Tensor:
    """Return a tensor's elements as a flat uint8 tensor on the CPU: a view if it is contiguous and there already."""
    return flat_bytes(tensor.detach().cpu())


def set_value(tensor: Tensor, value: Tensor) -> None:
    """Make `value` the memory of `tensor`, as `tensor.data = value` does, but also for meta tensors and wrappers."""
    with DisableTorchFunction():
        if is_wrapper(value):
            vars(tensor).update(vars(value))  # the wrapper's inner tensors
        if tensor.is_meta == value.is_meta and not is_wrapper(value):
            tensor.data = value
            return
        hooks = tensor._backward_hooks
        accumulation_hooks = tensor._post_accumulate_grad_hooks
        # Not torch.utils.swap_tensors, which refuses a tensor with a weak reference, as an RNN's weights have.
        swap_tensor_impl(tensor, value.data.requires_grad_(tensor.requires_grad))
        if hooks is not None:
            patches.TENSOR_HOOKS.set(tensor, _backward_hooks=hooks)
        if accumulation_hooks is not None:
            patches.TENSOR_HOOKS.set(tensor, _post_accumulate_grad_hooks=accumulation_hooks)


def autograd_graph(roots: Iterable[Any]) -> dict[Any, list[Any]]:
    """Map each node that a backward from the nodes `roots` would run to the nodes that it passes gradients to."""
    graph: dict[Any, list[Any]] = {}
    pending = list(roots)
    while pending:
        node = pending.pop()
        if node is not None and node not in graph:
            graph[node] = [child for child, _ in node.next_functions if child is not None]
            pending += graph[node]
    return graph


def hook_tables(tensor: Tensor) -> list[dict[int, Any]]:
    """Return a tensor's gradient hooks and post-accumulate hooks, as the dicts that autograd reads."""
    return [{} if hooks is None else hooks for hooks in (tensor._backward_hooks, tensor._post_accumulate_grad_hooks)]


@contextmanager
def without_hooks(tables: Iterable[dict[int, Any]]) -> Iterator[None]:
    """Run the body with these dicts of hooks empty."""
    saved_tables = [(hooks, dict(hooks)) for hooks in tables if hooks]
    for hooks, _ in saved_tables:
        hooks.clear()
    try:
        yield
    finally:
        for hooks, before in saved_tables:
            hooks.update(before)


def views_of_others(parameters: Iterable[nn.Parameter]) -> list[tuple[nn.Parameter, nn.Parameter]]:
    """Return (view, base) for each trainable parameter that views a contiguous parameter in another shape or order.

    peft ties the adapters of tied embeddings in this way. Both are trained, and each update changes both.
    """
    trained = [
        parameter
        for parameter in parameters
        if type(parameter) is nn.Parameter and parameter.requires_grad and not parameter.is_meta
    ]
    bases: dict[tuple[int, int, torch.dtype], nn.Parameter] = {}
    views = []
    for view in sorted(dict.fromkeys(trained), key=lambda parameter: not parameter.is_contiguous()):
        if view.numel() and view.layout is torch.strided:
            base = bases.setdefault((view.data_ptr(), view.numel(), view.dtype), view)
            span = 1 + sum((size - 1) * stride for size, stride in zip(view.shape, view.stride(), strict=True))
            if base is not view and base.is_contiguous() and span == view.numel():
                views.append((view, base))
    return views


@contextmanager
def keeping_views(parameters: Iterable[nn.Parameter]) -> Iterator[None]:
    """Restore the `views_of_others` as views after the body, which may give each parameter new memory."""
    views = [(view, base, view.stride()) for view, base in views_of_others(parameters)]
    try:
        yield
    finally:
        for view, base, stride in views:
            if not (view.is_meta or base.is_meta):
                base.data = base.data.contiguous()
                view.data = base.data.as_strided(view.shape, stride)
