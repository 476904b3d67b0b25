"""Check that what the small traces show also holds for one sample, and for as many as a real batch has.

These traces run on meta tensors, and so take no memory. They are compared by the calls of torch's functions, which
unlike the operators behind them do not depend on the device or on strides.
"""

import gc
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.core.program_code import is_users_file
from pipeline.frontend.loss.structure import SIZES
from pipeline.frontend.loss.trace import Call
from pipeline.models.python_state import is_ours
from pipeline.models.tensor_access import tensors_in
from pipeline.torch_internals import TorchDispatchMode

MAX_REAL_ELEMENTS = 1 << 18  # masks and labels up to this size keep their values, since a forward may read them
_META = torch.device("meta")
_READING = {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output}


class OnMeta(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Runs an operator on meta tensors, unless it reads no weight, and its arguments and results are small."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._results: dict[str, Tensor] = {}  # meta kernels are slow, and a model repeats its layers

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        if name == "_to_copy" and kwargs.get("device") == _META and not args[0].is_meta:
            # The caller may keep what it moves to its input's device, in an object that no trial restores.
            if kwargs.get("dtype", args[0].dtype) == args[0].dtype:
                return args[0]
            kwargs = kwargs | {"device": args[0].device}
        is_real = not any(each.is_meta or isinstance(each, nn.Parameter) for each in tensors_in((args, kwargs)))
        reads = not _READING.isdisjoint(func.tags) and name != "index"
        if is_real and (func.is_view or reads):
            return func(*args, **kwargs)
        if name == "_local_scalar_dense":  # a value that is logged or checked
            return {torch.bool: True}.get(args[0].dtype, 1.0 if args[0].is_floating_point() else 1)
        if name == "_ctc_loss":  # it has no meta kernel; its second result serves only the backward
            return torch.empty(args[0].shape[1], dtype=args[0].dtype, device="meta"), torch.empty(0, device="meta")
        if name == "masked_select" and not args[1].is_meta:
            copies = max(1, args[0].numel() // args[1].numel())
            return torch.empty(copies * int(args[1].sum()), dtype=args[0].dtype, device="meta")
        given = _mapped(_to_meta, args)
        options = {key: _mapped(_to_meta, value) for key, value in kwargs.items()}
        if "device" in options or name == "_to_copy":
            options |= {"device": _META, "pin_memory": False}
        if name == "index":  # the result's shape depends on a mask's values
            result = func(given[0], args[1])
        elif func.is_view or func._schema.is_mutable or name == "_unsafe_view":
            result = func(*given, **options)
        else:
            key = repr((func.name(), _mapped(_layout, (args, list(kwargs.items())))))
            known = self._results.get(key)
            result = func(*given, **options) if known is None else torch.empty_like(known)
            if isinstance(result, Tensor):
                self._results[key] = result.detach()
        if is_real and all(tensor.numel() <= MAX_REAL_ELEMENTS for tensor in tensors_in(result)):
            return func(*args, **kwargs)
        return args[0] if given and result is given[0] else result


@contextmanager
def clearing_caches() -> Iterator[None]:
    """Clear the user's `functools` caches that the body adds to, since their new entries may be meta tensors."""
    kind = type(cache(len))
    misses = {}
    for wrapper in gc.get_referrers(kind):
        code = getattr(wrapper.__wrapped__, "__code__", None) if type(wrapper) is kind else None
        if code is not None and is_users_file(code.co_filename) and not is_ours(wrapper.__module__):
            misses[wrapper] = wrapper.cache_info().misses
    try:
        yield
    finally:
        for wrapper, before in misses.items():
            if wrapper.cache_info().misses > before:
                wrapper.cache_clear()


def _mapped(function: Callable[[Tensor], Any], value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_mapped(function, item) for item in value]
    return function(value) if isinstance(value, Tensor) else value


def _to_meta(tensor: Tensor) -> Tensor:
    return tensor if tensor.is_meta else torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")


def _layout(tensor: Tensor) -> Any:
    return tensor.shape, tensor.stride(), tensor.dtype


def are_alike(few: Sequence[Call], other: Sequence[Call]) -> bool:
    """Whether two traces call the same functions, with results of the same ranks."""

    def outline(calls: Sequence[Call]) -> list[Any]:
        return [(call.name, [len(shape) for shape in call.shapes]) for call in calls]

    return outline(few) == outline(other)


def are_continued(few: Sequence[Call], many: Sequence[Call], real: Sequence[Call], size: int) -> bool:
    """Whether the calls for `size` samples have the numbers and shapes that those of the small traces predict."""
    if not are_alike(few, real):
        return False
    for calls in zip(few, many, real, strict=True):
        first, second, third = ([*call.numbers, *(n for shape in call.shapes for n in shape)] for call in calls)
        if len(first) != len(second):  # a list with a number for each sample
            continue
        if len(third) != len(first) or not all(map(_is_continued, first, second, third, [size] * len(first))):
            return False
    return True


def _is_continued(first: float, second: float, third: float, size: int) -> bool:
    if repr(first) == repr(second):
        return repr(third) == repr(first)
    if math.isclose(first * SIZES[0], second * SIZES[1]):
        return math.isclose(third * size, first * SIZES[0])
    is_linear = isinstance(first, int) or math.isclose(first * SIZES[1], second * SIZES[0])
    return not is_linear or math.isclose(third, first + (second - first) * (size - SIZES[0]))
