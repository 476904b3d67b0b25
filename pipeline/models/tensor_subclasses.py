"""Tensor subclasses that wrap plain tensors, as torchao's quantised weights and optimiser state do.

Such a wrapper has no memory of its own, and supports few operations. So it is stored, copied and sent as its inner
tensors, which torch's `__tensor_flatten__` protocol lists: `proj.weight` becomes `proj.weight.qdata` and
`proj.weight.scale`.

An export keeps torchao's weights quantised only if `from_pretrained` quantised them, since the config then says how.
After `quantize_`, or in a single file, the export holds their values as floats.
"""

import sys
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from pipeline.errors import UserError

SKELETON = "_skeleton"  # the attribute in which a released wrapper keeps its structure, on the meta device


def is_wrapper(value: Any) -> bool:
    """Whether a value is a tensor whose data are in inner tensors."""
    return isinstance(value, Tensor) and hasattr(type(value), "__tensor_flatten__")


def inner_tensors(wrapper: Any) -> dict[str, Tensor]:
    """Return the tensors that a wrapper holds directly, by attribute."""
    return {name: getattr(wrapper, name) for name in wrapper.__tensor_flatten__()[0]}


def flattened(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Replace each wrapper by its plain tensors, which share its memory."""
    flat: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        if is_wrapper(tensor):
            flat |= flattened({f"{name}.{key}": part for key, part in inner_tensors(tensor).items()})
        else:
            flat[name] = tensor
    return flat


def unflattened(like: Tensor, name: str, tensors: Mapping[str, Tensor]) -> Tensor | None:
    """Rebuild tensor `name`, with the structure of `like`, from `flattened` tensors; None if it is not among them."""
    like = vars(like).get(SKELETON, like)
    if name in tensors or not is_wrapper(like):
        return tensors.get(name)
    inner = {key: unflattened(part, f"{name}.{key}", tensors) for key, part in inner_tensors(like).items()}
    return None if any(part is None for part in inner.values()) else _with_inner(like, inner)


def dequantised(tensor: Tensor) -> Tensor:
    """Return the values of a quantised weight as a plain tensor, and any other tensor as it is."""
    if not is_wrapper(tensor):
        return tensor
    if type(tensor).dequantize is not Tensor.dequantize:
        return tensor.dequantize().to(tensor.dtype)
    identity = torch.eye(tensor.shape[1], dtype=tensor.dtype, device=tensor.device)
    return torch.nn.functional.linear(identity, tensor).T  # every quantised format supports `linear`


def map_inner(wrapper: Tensor, function: Callable[[Tensor], Tensor]) -> Tensor:
    """Return a new wrapper with `function(tensor)` for each of its plain tensors."""
    inner = inner_tensors(wrapper).items()
    return _with_inner(wrapper, {k: map_inner(v, function) if is_wrapper(v) else function(v) for k, v in inner})


def _with_inner(like: Any, inner: Mapping[str, Any]) -> Tensor:
    made: Tensor = type(like).__tensor_unflatten__(inner, like.__tensor_flatten__()[1], like.shape, like.stride())
    return made


def describe_wrapper(wrapper: Any) -> list[Any]:
    """Return all that `rebuild_wrapper` needs apart from the inner tensors."""
    kind = type(wrapper)
    return [kind.__module__, kind.__name__, wrapper.__tensor_flatten__()[1], wrapper.shape, wrapper.stride()]


def rebuild_wrapper(description: list[Any], inner: Mapping[str, Tensor]) -> Tensor:
    """Invert `describe_wrapper`. The description comes from a file or a peer, so no module is imported for it.

    Raises:
        UserError: the description names no wrapper class that is already imported.
    """
    module, name, *arguments = description
    kind: Any = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if not (isinstance(kind, type) and issubclass(kind, torch.Tensor) and hasattr(kind, "__tensor_unflatten__")):
        raise UserError(
            f"the saved state contains a {module}.{name}, which is not a tensor class that this script has imported; "
            "install the library version that the state was saved with"
        )
    made: Tensor = kind.__tensor_unflatten__(inner, *arguments)
    return made
