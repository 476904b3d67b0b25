"""Tensors whose values are on a serving stage.

A `Remote` has the shape, dtype and device that it would have in one process, and no memory. Every operator that torch
runs on it reaches `operations.py`, so optimisers, clipping and moving averages need no rule of their own. What does not
pass through torch's dispatcher, such as `numpy` and pickling, is served or refused here.

Tensors are guarded, not functions, because libraries clip, step and average in too many ways to intercept by name.
"""

import copy
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, ClassVar, override

import torch
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.models.checksums import fast_checksum
from pipeline.models.nested import Node
from pipeline.models.tensor_access import METADATA, function_name, tensors_in, writes_in_place
from pipeline.split.link import CPU
from pipeline.split.refusal import refusal
from pipeline.split.servers import Handle, Servers
from pipeline.torch_internals import (
    DisableTorchFunction,
    DisableTorchFunctionSubclass,
    InferenceMode,
    TensorBase,
    swap_tensor_impl,
)
from pipeline.unchanged.mapped_loading.promised import MEMORY, WRITERS_OF_FILES, calling_module

_QUERIES = (METADATA | {"stride", "storage_offset", "is_contiguous", "is_leaf", "grad_fn"}) - {"__repr__"}
_BY_VALUE = frozenset({"tolist", "numpy", "__array__", "__repr__", "__format__"})
_REFUSED = frozenset({"share_memory_", "__dlpack__", "__cuda_array_interface__", "apply_", "map_", "as_subclass"})
_HOOKS = frozenset({"register_hook", "register_post_accumulate_grad_hook"})
GRAD = TensorBase.grad


def is_query(function: Any) -> bool:
    """Whether a torch function reads neither the values nor the gradient of a tensor, and changes nothing."""
    name = function_name(function)
    return name in _QUERIES or (name == "requires_grad" and function.__name__ == "__get__")


def only_read(function: Any, args: Any, kwargs: Any) -> Any:
    """Return the arguments of a torch function that reads only their values; None if it writes, or reads `.grad`."""
    if writes_in_place(function) or function_name(function) == "grad" or "out" in kwargs:
        return None
    return args, kwargs


class Remote(Tensor):
    """A tensor on another stage.

    Attributes:
        operations: the `Operations` that runs the operators of all remote tensors.
        weight_name: name of the model's tensor whose memory this tensor shares, or "".
    """

    operations: ClassVar[Any]
    _handle: Handle
    weight_name: str

    @classmethod
    @override
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        servers = cls.operations.servers
        if not is_query(function):
            servers.settle(only_read(function, args, kwargs))
        with servers.turn(), DisableTorchFunctionSubclass():
            name = function_name(function)
            if name in _BY_VALUE:
                return _read(function, name, args, kwargs)
            if name in MEMORY and _is_for_a_file():
                return function(cls.operations.snapshot(args[0]), *args[1:], **kwargs)
            if name in MEMORY or name in _REFUSED or (name in _HOOKS and args[0].is_leaf):
                remote = next(tensor for tensor in tensors_in(args) if isinstance(tensor, Remote))
                raise refusal(
                    f"{name} cannot be used on {describe(remote)}; use torch's operators on it instead, and save it "
                    "with torch.save or safetensors"
                )
            return function(*args, **kwargs)

    @classmethod
    @override
    def __torch_dispatch__(cls, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        with cls.operations.servers.turn(), DisableTorchFunction():
            return cls.operations.run(operator, args, kwargs or {})

    @property  # type: ignore[explicit-override]
    def grad(self) -> Any:
        """Torch's `grad`, without the detour through `__torch_function__`: loops read it for every weight."""
        self.operations.servers.settle()
        with DisableTorchFunctionSubclass():
            return GRAD.__get__(self)

    @grad.setter
    def grad(self, gradient: Tensor | None) -> None:
        self.operations.servers.settle()
        with DisableTorchFunctionSubclass():
            GRAD.__set__(self, gradient)

    @grad.deleter
    def grad(self) -> None:
        self.grad = None

    @override
    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        with torch.no_grad():
            twin = self.clone().requires_grad_(self.requires_grad)
        twin.__class__ = type(self)
        memo[id(self)] = twin
        vars(twin).update(copy.deepcopy(_attributes(self), memo))
        return twin

    @override
    def __reduce_ex__(self, protocol: Any) -> Any:
        self.operations.servers.settle(self)
        with self.operations.servers.turn():
            (value,) = fetch([self], CPU)
        if isinstance(self, nn.Parameter):
            value = nn.Parameter(value, self.requires_grad)
            vars(value).update(_attributes(self))
        return value.requires_grad_(self.requires_grad).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]


def _attributes(remote: Remote) -> dict[str, Any]:
    return {
        key: value for key, value in vars(remote).items() if key not in ("_handle", "snapshot_in_use", "weight_name")
    }


@cache
def remote_class(kind: type) -> Any:
    """Return the remote subclass of `kind`. It keeps the class name, by which peft recognises quantised weights."""
    if kind is Tensor:
        return Remote
    return type(kind)(kind.__name__, (Remote, kind), {"to": Tensor.to, "cuda": Tensor.cuda, "cpu": Tensor.cpu})


def new_remote(handle: Handle, layout: Node, device: torch.device) -> Remote:
    """Return the tensor of a handle, given its dtype, shape, strides, offset, and whether it is on the host."""
    dtype, shape, stride, offset, on_host = layout
    if on_host:
        device = CPU
    with InferenceMode(False):  # a view of a normal tensor cannot be an inference tensor
        remote: Remote = Tensor._make_wrapper_subclass(
            Remote, shape, strides=stride, storage_offset=offset, dtype=getattr(torch, dtype), device=device
        )
    vars(remote).update(_handle=handle, weight_name="")
    return remote


def received_remote(servers: Servers, stage: int, node: Node) -> Remote:
    """Return a tensor that a stage has described as ["remote", its number, its layout]."""
    return new_remote(Handle(servers, stage, node[1]), node[2], servers.link.device)


def become(tensor: Tensor, remote: Remote) -> None:
    """Turn a leaf into `remote` in place, consuming `remote`. Optimisers and closures keep their references."""
    gradient = tensor.grad
    remote.requires_grad_(tensor.requires_grad)
    swap_tensor_impl(tensor, remote)
    if not isinstance(tensor, Remote):
        patches.GUARDED_TENSORS.note()
        tensor.__class__ = remote_class(type(tensor))
    vars(tensor).update(vars(remote))
    if gradient is not None and gradient.shape == tensor.shape:
        tensor.grad = gradient.to(tensor.device, tensor.dtype)


def stage_of(tensor: Tensor) -> int | None:
    """Return the serving stage that has a tensor's values, or None if they are here."""
    return tensor._handle.stage if isinstance(tensor, Remote) else None


def describe(remote: Remote) -> str:
    return f"{remote.weight_name or 'a tensor'}, which is on stage {remote._handle.stage}"


def fetch(tensors: Sequence[Tensor], device: torch.device | None = None) -> list[Tensor]:
    """Return the tensors, with a local copy of each remote one: on `device`, or else on that tensor's device."""
    copies = {}
    for stage in {stage_of(tensor) for tensor in tensors} - {None}:
        remotes: list[Any] = list({id(tensor): tensor for tensor in tensors if stage_of(tensor) == stage}.values())
        nodes, parcel = remotes[0]._handle.servers.ask(stage, "values", [remote._handle.number for remote in remotes])
        for remote, node in zip(remotes, nodes, strict=True):
            copies[id(remote)] = parcel.take(node, device or remote.device)
    return [copies.get(id(tensor), tensor) for tensor in tensors]


@contextmanager
def brought_here(remotes: Sequence[Remote]) -> Iterator[None]:
    """Context without gradients in which these very objects are local. What is written to them then travels back."""
    with DisableTorchFunction():
        values = fetch(remotes)
        kinds = [type(remote) for remote in remotes]
        for remote, value, kind in zip(remotes, values, kinds, strict=True):
            swap_tensor_impl(remote, value.requires_grad_(remote.requires_grad))
            remote.__class__ = kind.__bases__[-1]
        checksums = [fast_checksum(remote) for remote in remotes]
    try:
        yield
    finally:
        torch.clear_autocast_cache()  # the cache would keep every layer's weights
        with DisableTorchFunction(), torch.no_grad():
            for remote, value, kind in zip(remotes, values, kinds, strict=True):
                swap_tensor_impl(remote, value)
                remote.__class__ = kind
            for remote, value, before in zip(remotes, values, checksums, strict=True):
                if fast_checksum(value) == before:
                    continue
                if (value.shape, value.dtype) == (remote.shape, remote.dtype):
                    remote.copy_(value)
                else:
                    remote.data = value.clone()


def _read(function: Callable[..., Any], name: str, args: Any, kwargs: Any) -> Any:
    (value,) = fetch(args[:1])
    result = function(value.requires_grad_(args[0].requires_grad), *args[1:], **kwargs)
    if name in ("numpy", "__array__"):
        result.flags.writeable = False  # a write would be lost
        Remote.operations.array_source = describe(args[0])
    return result


def _is_for_a_file() -> bool:
    """Whether a library that saves weights asks for their memory. Any other code might write to it."""
    return calling_module(sys._getframe(2)).partition(".")[0] in WRITERS_OF_FILES
