"""Tensors whose values are on another stage.

A released tensor is the user's own object, on the meta device. Whatever is computed from it is released too, and a
change in place does nothing, since the script makes the same change on the stage that owns the tensor. So a loop over
`model.parameters()` is correct on every rank. Only reading a value is an error.
"""

import copy
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.models.tensor_access import (
    FIRST_ARGUMENT_ONLY,
    GRAD_FLAGS,
    METADATA,
    function_name,
    placeholder,
    set_value,
    tensors_in,
    writes_in_place,
)
from pipeline.models.tensor_subclasses import SKELETON, inner_tensors, is_wrapper, map_inner
from pipeline.torch_internals import DisableTorchFunctionSubclass, tree_map_only

# The stage's device while it runs a forward, which must find every weight there, as in `x.to(self.weight.device)`.
FORWARD_DEVICE: ContextVar[torch.device | None] = ContextVar("forward_device", default=None)
# Properties that are read for every parameter at every step; the meta tensor answers them directly.
_PLAIN_QUERIES = frozenset({"grad", "requires_grad", "shape", "dtype", "numel", "is_floating_point"})
_KEEPER: ContextVar[Callable[[Sequence[Tensor]], None] | None] = ContextVar("keeper", default=None)
_MEMORY = frozenset({"data_ptr", "storage", "untyped_storage", "_typed_storage", "share_memory_", "pin_memory"})


class Released(Tensor):
    """A tensor without values; `_location` says where they are, as in "head.weight is on stage 1"."""

    _location: str
    _stage_device: torch.device | None = None
    _own_class: type[Tensor]

    @classmethod
    @override
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function_name(function)
        if name.startswith("_foreach_") and len(args[0]) > 1:
            return _one_by_one(function, args, kwargs)
        with DisableTorchFunctionSubclass():
            if name in _PLAIN_QUERIES and len(args) == 1:
                return function(*args, **kwargs)
            return _call(function, name, args, kwargs)

    @override
    def __deepcopy__(self, memo: Any) -> Tensor:
        self.detach()  # in a Trainer's callback, any read gives this tensor its value
        if type(self) not in (Released, ReleasedParameter):
            return copy.deepcopy(self, memo)
        twin = torch.empty(self.shape, dtype=self.dtype, device="meta")
        twin = nn.Parameter(twin, self.requires_grad) if isinstance(self, nn.Parameter) else twin
        return release(twin, self._location)

    @override
    def __reduce_ex__(self, protocol: Any) -> Any:
        raise _no_value(self)

    @override
    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        return f"<{self._location}>"

    @override
    def __format__(self, specification: str) -> str:
        if specification:
            raise _no_value(self)
        return repr(self)


class ReleasedParameter(Released, nn.Parameter):
    """A released parameter."""


def release(tensor: Tensor, location: str, stage_device: torch.device | None = None) -> Tensor:
    """Free a tensor's memory and make it `Released`, in place; return it.

    Args:
        stage_device: what a model's `device` property answers if it looks at this tensor.
    """
    if not isinstance(tensor, Released):
        tensor.grad = None
        if is_wrapper(tensor):
            skeleton = map_inner(tensor, lambda inner: inner.to("meta"))
            vars(tensor).update(inner_tensors(skeleton), **{SKELETON: skeleton})
        set_value(tensor, torch.empty(tensor.shape, dtype=tensor.dtype, device="meta"))
        patches.RELEASED_TENSORS.note()
        vars(tensor)["_own_class"] = type(tensor)
        tensor.__class__ = ReleasedParameter if isinstance(tensor, nn.Parameter) else Released
    vars(tensor).update(_location=location, _stage_device=stage_device)
    return tensor


def release_other_stages(locations: Sequence[tuple[Tensor, str]], stage_device: torch.device) -> None:
    """Release these tensors when a stage is built; see `before_release`."""
    keep = _KEEPER.get()
    if keep is not None:
        keep([tensor for tensor, _ in locations])
    for tensor, location in locations:
        release(tensor, location, stage_device)


@contextmanager
def before_release(keep: Callable[[Sequence[Tensor]], None]) -> Iterator[None]:
    """Call `keep` with the other stages' tensors while they still have values, if a stage is built in the body."""
    token = _KEEPER.set(keep)
    try:
        yield
    finally:
        _KEEPER.reset(token)


def give_value(tensor: Tensor, value: Tensor) -> None:
    """Make `value` the memory of a tensor, which may be released or on the meta device."""
    if isinstance(tensor, Released):
        del vars(tensor)["_location"]
        vars(tensor).pop("_stage_device", None)
        tensor.__class__ = vars(tensor).pop("_own_class")
    set_value(tensor, value)


def parameter_like(parameter: Tensor, value: Tensor) -> nn.Parameter:
    """Return `value` as a parameter with the class and the attributes of `parameter`, which may be released."""
    attributes = {
        key: attribute for key, attribute in vars(parameter).items() if key not in ("_location", "_stage_device")
    }
    kind = attributes.pop("_own_class", type(parameter))
    if issubclass(kind, nn.Parameter) and type(value) is Tensor:
        twin: Any = Tensor._make_subclass(kind, value, parameter.requires_grad)
        vars(twin).update(attributes)
        return twin  # type: ignore[no-any-return]
    twin = nn.Parameter(value, parameter.requires_grad)  # a wrapper subclass, whose attributes are its value
    vars(twin).update(attributes | vars(twin) if type(twin) is kind else {})
    return twin  # type: ignore[no-any-return]


def _call(function: Any, name: str, args: Any, kwargs: Any) -> Any:
    tensors = tensors_in((kwargs.get("out"), args, kwargs))
    source = next(tensor for tensor in tensors if isinstance(tensor, Released))
    first = tensors[0]
    device = FORWARD_DEVICE.get()
    if device is None and name == "device" and _in_device_property():
        device = source._stage_device
    if name in METADATA or (name in FIRST_ARGUMENT_ONLY and not isinstance(first, Released)):
        if device is not None:
            args = tree_map_only(Released, lambda released: placeholder(released.shape, released.dtype, device), args)
            return function(*args, **kwargs)
        if name in ("to", "type_as"):  # the result would lose its values
            raise _no_value(source)
        return tree_map_only(Tensor, lambda derived: _derived(derived, source), function(*args, **kwargs))
    writes = writes_in_place(function) or kwargs.get("out") is not None
    if name in _MEMORY or (not isinstance(first, Released) and (writes or first.dim())):
        raise _no_value(source)
    if writes or (name == "grad" and len(args) > 1):
        return None if name in ("data", "grad", "__setitem__") or name.startswith("_foreach_") else first
    if name not in GRAD_FLAGS:
        args, kwargs = tree_map_only(
            Tensor, lambda tensor: tensor if tensor.is_meta else tensor.to("meta"), (args, kwargs)
        )
    try:
        result = function(*args, **kwargs)
    except (NotImplementedError, RuntimeError, TypeError) as error:
        raise _no_value(source) from error
    return tree_map_only(Tensor, lambda derived: _derived(derived, source), result)


def _in_device_property() -> bool:
    """Return whether the caller is a model's `device` property, which returns the device of the first parameter.

    transformers reads the property in `train` and `eval`, and scripts move their batches to that device.
    """
    frame: FrameType | None = sys._getframe(3)  # the caller of `Tensor.device`
    for _ in range(2):  # the property may use a generator or a helper
        if frame is None or frame.f_code.co_name == "device":
            break
        frame = frame.f_back
    return frame is not None and frame.f_code.co_name == "device"


def _derived(result: Tensor, source: Released) -> Tensor:
    if not result.is_meta or isinstance(result, Released):
        return result
    vars(result).update(_location=source._location, _own_class=Tensor)
    result.__class__ = Released
    return result


def _one_by_one(function: Any, args: Sequence[Any], kwargs: Any) -> Any:
    """Call a `_foreach_` function once per item, since its lists may hold the tensors of several stages."""
    results = [
        function(
            *([argument[index]] if isinstance(argument, list | tuple) else argument for argument in args), **kwargs
        )
        for index in range(len(args[0]))
    ]
    return args[0] if writes_in_place(function) else [part[0] for part in results]


def _no_value(tensor: Released) -> UserError:
    if FORWARD_DEVICE.get() is not None:
        return UserError(
            f"{tensor._location}, but the forward pass reads its value outside its layer, as the update of a momentum "
            "encoder does; move that code to the training loop, between two calls of the model"
        )
    return UserError(
        f"{tensor._location}, so this rank cannot read or save its value; write all weights with export, or skip the "
        "tensors whose is_meta is True; to run the model, use Result.generate or Pipeline.generate"
    )
