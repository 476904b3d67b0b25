"""Tensors that a program has moved to a GPU, and whose bytes are still on the host.

They report that GPU, and compute there on copies. Their views, clones and conversions stay on the host likewise.
"""

import copy
import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, ClassVar, override

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.core import patches
from pipeline.models.tensor_access import GRAD_FLAGS, METADATA, function_name, tensors_in, writes_in_place
from pipeline.models.tensor_subclasses import is_wrapper
from pipeline.torch_internals import (
    DisableTorchFunction,
    DisableTorchFunctionSubclass,
    is_alias_of,
    parse_to,
    tree_map_only,
)

WRITERS_OF_FILES = ("safetensors", "huggingface_hub", "transformers", "diffusers", "peft", "accelerate")
MEMORY = frozenset({"data_ptr", "untyped_storage", "storage", "_typed_storage"})
_FACTORIES = frozenset(name for name in METADATA if name.startswith("new_") or name.endswith("_like"))
_QUERIES = (METADATA - _FACTORIES | GRAD_FLAGS).union(
    """
    stride storage_offset is_contiguous nbytes itemsize grad grad_fn retains_grad is_inference is_quantized _base
    register_hook register_post_accumulate_grad_hook _backward_hooks _post_accumulate_grad_hooks
    _has_compatible_shallow_copy_type
    """.split()  # noqa: SIM905
)
_SAME_ON_HOST = frozenset(
    """
    data detach view reshape flatten t T mT transpose permute narrow select squeeze unsqueeze chunk split unbind expand
    __getitem__ contiguous clone float double half bfloat16
    """.split()  # noqa: SIM905
)
# These modules see the real host tensors. An optimiser thus creates its state on the host instead of filling the GPU;
# the state moves to its weights' device at the first step.
_INSIDERS = ("pipeline.", "torch.optim.optimizer", "torch.optim.adagrad", "bitsandbytes.optim.")
_PASSING_ON = ("torch._tensor", "torch.overrides", "torch.utils._device", "pipeline.split.program")

_bases: Any = WeakIdKeyDictionary()  # every promised tensor -> the tensor of which it is a view, or None


class Promised(Tensor):
    """A host tensor of the class `own_class` that reports `gpu` as its device until it is moved there."""

    own_class: ClassVar[type[Tensor]]
    gpu: ClassVar[torch.device]

    @classmethod
    @override
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        caller = calling_module(sys._getframe(1))
        with DisableTorchFunctionSubclass():
            is_for_a_file = function_name(function) in MEMORY and caller.partition(".")[0] in WRITERS_OF_FILES
            if is_for_a_file or caller.startswith(_INSIDERS):
                return function(*args, **(kwargs or {}))
            return _call(function, args, kwargs or {}, cls.gpu)

    @override
    def __deepcopy__(self, memo: Any) -> Tensor:
        with revealed([self]):
            twin = copy.deepcopy(self, memo)
        return promise(twin, self.gpu)

    @override
    def __reduce_ex__(self, protocol: Any) -> Any:
        with revealed([self]):
            return self.__reduce_ex__(protocol)


def calling_module(frame: Any) -> str:
    """Return the module that has called a torch function, given the frame above `__torch_function__`."""
    while frame.f_globals.get("__name__") in _PASSING_ON:
        frame = frame.f_back
    return str(frame.f_globals.get("__name__"))


@cache
def _promised_class(kind: type, gpu: torch.device) -> Any:
    return type(kind)(kind.__name__, (Promised, kind), {"own_class": kind, "gpu": gpu})


def promise(tensor: Tensor, gpu: torch.device, base: Tensor | None = None) -> Tensor:
    """Let a host tensor report a GPU from now on; return it."""
    if not (isinstance(tensor, Promised) or is_lazy(tensor) or is_wrapper(tensor)) and tensor.is_cpu:
        patches.GUARDED_TENSORS.note()
        tensor.__class__ = _promised_class(type(tensor), gpu)
        _bases[tensor] = base
    return tensor


def all_promised() -> list[Tensor]:
    return list(_bases)


def _with_views(tensors: Iterable[Tensor]) -> list[Promised]:
    chosen = {id(tensor): tensor for tensor in tensors if isinstance(tensor, Promised)}
    if chosen:
        chosen |= {id(view): view for view, base in _bases.items() if id(base) in chosen}
    return list(chosen.values())


def withdraw(tensors: Iterable[Tensor]) -> None:
    """Make these tensors and their views plain host tensors again."""
    for tensor in _with_views(tensors):
        _bases.pop(tensor, None)
        kind: Any = tensor.own_class
        if kind is Tensor and vars(tensor).pop("_is_param", False):  # nn.Parameter marks a subclass with this attribute
            kind = nn.Parameter
        tensor.__class__ = kind


@contextmanager
def revealed(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Context in which these tensors are plain host tensors."""
    classes: list[tuple[Any, Any]] = [(tensor, type(tensor)) for tensor in tensors if isinstance(tensor, Promised)]
    for tensor, kind in classes:
        tensor.__class__ = kind.own_class
    try:
        yield
    finally:
        for tensor, kind in classes:
            tensor.__class__ = kind


def fulfil(tensors: Iterable[Tensor]) -> None:
    """Move promised tensors to their GPUs, together with all tensors that share their memory."""
    with DisableTorchFunction(), torch.inference_mode(False):
        moving = _with_views(_base_of(tensor) for tensor in tensors)
        views = [(view, _base_of(view)) for view in moving if _base_of(view) is not view]
        offsets = [view.storage_offset() - base.storage_offset() for view, base in views]
        for tensor in [tensor for tensor in moving if _base_of(tensor) is tensor]:
            tensor.data = tensor.data.to(tensor.gpu)
        for (view, base), offset in zip(views, offsets, strict=True):
            view.data = base.data.as_strided(view.shape, view.stride(), offset)
        withdraw(moving)


def fulfil_all_but(kept: Container[int]) -> None:
    """Move all promised tensors to their GPUs, except those with an id in `kept` and the views of those tensors."""
    with DisableTorchFunction():
        fulfil([tensor for tensor in _bases if id(_base_of(tensor)) not in kept])


def _base_of(tensor: Tensor) -> Tensor:
    base: Tensor | None = _bases.get(tensor)
    if base is None or base.dtype != tensor.dtype or not is_alias_of(base, tensor):
        return tensor
    return base


def _call(function: Any, args: Any, kwargs: Any, gpu: torch.device) -> Any:
    name = function_name(function)
    answers = {"device": gpu, "is_cuda": True, "is_cpu": False, "get_device": gpu.index}
    if name in answers:
        return answers[name]
    tensors = tensors_in((args, kwargs))
    is_setter = getattr(function, "__name__", "") == "__set__"
    if name == "data" and is_setter:
        _assign(*args)
        return None
    if name in MEMORY or name in ("set_", "resize_", "resize_as_") or (is_setter and len(tensors) > 1):
        fulfil(tensors)
        return function(*args, **kwargs)
    if name in _QUERIES:
        return function(*args, **kwargs)
    first = tensors[0]
    if name == "cuda":
        return first
    needs_graph = torch.is_grad_enabled() and first.requires_grad and name not in ("data", "detach")
    if name == "to" and len(tensors) == 1 and "copy" not in kwargs:
        device, dtype, _, memory_format = parse_to(*args[1:], **kwargs)
        if (device is None or device.type == "cuda") and not needs_graph:
            return promise(Tensor.to(first, dtype=dtype, memory_format=memory_format), gpu)
    if name not in _SAME_ON_HOST or len(tensors) > 1 or needs_graph:
        return _call_on_copies(function, args, kwargs, gpu)
    result = function(*args, **kwargs)
    for tensor in tensors_in(result):
        promise(tensor, gpu, _base_of(first) if is_alias_of(tensor, first) else None)
    return result


def _assign(target: Tensor, value: Tensor) -> None:
    """Carry out `target.data = value` where either tensor is promised."""
    target.data = value
    if not isinstance(value, Promised):
        _bases.pop(target, None)
        target.__class__ = getattr(target, "own_class", type(target))
    elif _base_of(value) is not target:
        promise(target, value.gpu)
        _bases[value] = target


def _call_on_copies(function: Any, args: Any, kwargs: Any, gpu: torch.device) -> Any:
    originals = {id(tensor): tensor for tensor in tensors_in((args, kwargs)) if isinstance(tensor, Promised)}
    copies = {key: _copy_on(gpu, tensor) for key, tensor in originals.items()}
    moved_args, moved_kwargs = tree_map_only(Promised, lambda tensor: copies[id(tensor)], (args, kwargs))
    result = function(*moved_args, **moved_kwargs)
    writes_unseen = function_name(function) in ("batch_norm", "instance_norm")
    writes_unseen |= writes_in_place(function) and function_name(function).startswith(("_foreach_", "_fused_"))
    for key, twin in copies.items():
        if twin._version or writes_unseen:
            originals[key].data.copy_(twin.data)
    for key, twin in copies.items():
        if result is twin:
            return originals[key]
        if not twin._version and any(is_alias_of(twin, tensor) for tensor in tensors_in(result)):
            fulfil(originals.values())  # the result is a view of a copy, but writes to it must reach the original
            return function(*args, **kwargs)
    return result


def _copy_on(gpu: torch.device, tensor: Tensor) -> Tensor:
    with torch.inference_mode(False):
        twin = tensor.data.to(gpu, copy=True).data
    if tensor.requires_grad and torch.is_grad_enabled():
        twin.requires_grad_().register_post_accumulate_grad_hook(partial(_pass_gradient, tensor))  # type: ignore[no-untyped-call]
    return twin


def _pass_gradient(weight: Tensor, twin: Tensor) -> None:
    """Move `weight` to its GPU and add the gradient of its copy `twin`; `weight` may belong to another stage by now."""
    fulfil([weight])
    if weight.grad is None:
        weight.grad = torch.zeros_like(weight)
    assert twin.grad is not None
    weight.grad.add_(twin.grad)
    twin.grad = None
