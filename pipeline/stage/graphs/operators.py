"""Record the operators of a trial pass or a capture, and undo a trial's writes to tensors that outlive it."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import zip_longest
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.models.tensor_access import tensors_in
from pipeline.torch_internals import TorchDispatchMode

MAX_SHOWN_ELEMENTS = 64  # of a host tensor whose values count as an operator's numbers
MAX_ERASED_BYTES = 64 << 20  # what a capture keeps in order to erase it takes room in the graph's pool
_PRODUCTS = frozenset({"mm", "addmm", "bmm", "baddbmm", "_grouped_mm", "_scaled_mm", "convolution"})
_BOOKKEEPING = frozenset({"detach", "alias"})  # how often torch calls them depends on reference counts
_NUMBERS = (bool, int, float, complex, str, type(None), torch.dtype)


class PassMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A dispatch mode under which compiled code stays compiled; it sees only the kernels that such code calls."""

    supports_higher_order_operators = True

    @classmethod
    @override
    def ignore_compile_internals(cls) -> bool:
        return True


class Operators(PassMode):
    """The operators that have run in this mode.

    Attributes:
        calls: each operator with its numbers and the shapes of its tensors.
        reads: the values that the host has read from the GPU, on which later calls may depend.
        products: how often each matrix product and each kernel of attention has run.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.calls: list[str] = []
        self.reads: list[str] = []
        self.products = Counter[str]()
        self._allocated: set[int] = set()
        self._on_host: list[Tensor] = []  # kept alive, so that no other tensor takes their addresses

    @override
    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = name_of(op)
        if name not in _BOOKKEEPING:
            self.calls.append(f"{name}{self._describe([*args, *kwargs.values()], with_values=name == 'lift_fresh')}")
        if name in _PRODUCTS or "attention" in name:
            self.products[name] += 1
        self._before(op, args, kwargs)
        result = op(*args, **kwargs)
        operands = tensors_in((args, kwargs))
        known = set() if name == "lift_fresh" else set(map(address_of, operands))
        allocated = [tensor for tensor in tensors_in(result) if address_of(tensor) not in known]
        self._allocated.update(map(address_of, allocated))
        self._on_host += (tensor.detach() for tensor in allocated if tensor.is_cpu and _is_small(tensor))
        self._after(op, allocated)
        if any(tensor.is_cuda for tensor in operands) and _has_read(op, result):
            self.reads.append(self._describe(result, with_values=True))
        return result

    def _before(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        """Act before an operator runs."""

    def _after(self, op: Any, allocated: Sequence[Tensor]) -> None:
        """Act on the tensors that an operator has allocated."""

    def _describe(self, value: Any, *, with_values: bool = False) -> str:
        if isinstance(value, list | tuple):
            return f"({', '.join(self._describe(item, with_values=with_values) for item in value)})"
        if not isinstance(value, Tensor):
            return repr(value) if isinstance(value, _NUMBERS) else type(value).__name__
        # A host tensor that a recorded operator has made follows from that operator, or is not initialised.
        if value.is_cpu and _is_small(value) and (with_values or address_of(value) not in self._allocated):
            return f"tensor({value.tolist()})"
        return "nested" if value.is_nested else str(list(value.shape))

    def difference_from(self, earlier: Operators) -> str | None:
        """Return the first call that differs from those of an earlier pass, as a clause; None if there is none."""
        for now, before in zip_longest(self.calls, earlier.calls, fillvalue="nothing"):
            if now != before:
                return f"its passes now call {now:.100} in place of {before:.100}"
        return None


class TrialOperators(Operators):  # type: ignore[no-untyped-call]
    """Also keeps the values that operators overwrite in tensors from before the pass.

    Args:
        lasting: the addresses of the tensors that may be from before the pass; by default, all that no operator has
            allocated. Compiled code allocates without an operator.
    """

    def __init__(self, lasting: Collection[int] | None = None) -> None:
        super().__init__()
        self._lasting = lasting
        self._overwritten: dict[object, tuple[Tensor, Tensor]] = {}

    @override
    def _before(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        for tensor in filter(_is_dense, written_by(op, args, kwargs)):
            address = address_of(tensor)
            is_lasting = address not in self._allocated and (self._lasting is None or address in self._lasting)
            key = view_key(tensor)
            if is_lasting and tensor.numel() and key not in self._overwritten:
                self._overwritten[key] = tensor.detach(), tensor.detach().clone()

    def undo_writes(self) -> list[Tensor]:
        """Restore the tensors from before the pass that it has written, and return them."""
        written = []
        while self._overwritten:
            _, (tensor, before) = self._overwritten.popitem()  # the last first, since views may overlap
            written.append(tensor.data.copy_(before))  # autograd does not see a write to `.data`
        return written


class CapturedOperators(Operators):  # type: ignore[no-untyped-call]
    """Also keeps the tensors that the graph reads, and those that an extension may have filled.

    A kernel that ignores the current stream runs once during the capture, and is missing from the graph.

    Args:
        is_compiled: whether compiled code may run, whose temporaries look like tensors from before the capture.

    Attributes:
        operands: the tensors from before the capture, which their owner, such as a cache, may drop later.
    """

    def __init__(self, *, is_compiled: bool = False) -> None:
        super().__init__()
        self.operands: dict[int, Tensor] = {}
        self._is_compiled = is_compiled
        self._filled_by_others: list[Tensor] = []
        self._bytes_left = MAX_ERASED_BYTES

    @override
    def _before(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        for tensor in filter(_is_dense, () if self._is_compiled else tensors_in((args, kwargs))):
            if tensor.is_cuda and address_of(tensor) not in self._allocated:
                self.operands[address_of(tensor)] = tensor.detach()

    @override
    def _after(self, op: Any, allocated: Sequence[Tensor]) -> None:
        if "empty" not in name_of(op) and getattr(op, "namespace", None) == "aten":
            return
        for tensor in filter(_is_dense, allocated):
            if tensor.is_cuda and tensor.nbytes <= self._bytes_left:
                self._bytes_left -= tensor.nbytes
                self._filled_by_others.append(tensor.detach())

    def erase_results(self) -> None:
        """After the capture, erase what such a kernel has left, so that a replay cannot pass for right by it."""
        while self._filled_by_others:
            self._filled_by_others.pop().data.zero_()


def name_of(op: Any) -> str:
    return str(op.__name__).partition(".")[0]


def address_of(tensor: Tensor) -> int:
    """Return a number that a tensor shares with its views, and with no other tensor that is alive."""
    return tensor.data_ptr() - int(tensor.storage_offset()) * tensor.itemsize if _is_dense(tensor) else id(tensor)


def view_key(tensor: Tensor) -> tuple[object, ...]:
    """Return a key that is equal for tensors with the same elements in the same memory."""
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def written_by(op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Iterator[Tensor]:
    """Yield the arguments whose values an operator declares that it changes."""
    schema = getattr(op, "_schema", None)
    if schema is None or not schema.is_mutable or torch.Tag.inplace_view in op.tags:
        return
    for position, argument in enumerate(schema.arguments):
        if argument.alias_info is not None and argument.alias_info.is_write:
            yield from tensors_in(args[position] if position < len(args) else kwargs.get(argument.name))


def _has_read(op: Any, result: Any) -> bool:
    tags = getattr(op, "tags", ())
    is_copy = name_of(op) == "_to_copy" and result.is_cpu
    return is_copy or torch.Tag.data_dependent_output in tags or torch.Tag.dynamic_output_shape in tags


def _is_small(tensor: Tensor) -> bool:
    return _is_dense(tensor) and tensor.numel() <= MAX_SHOWN_ELEMENTS


def _is_dense(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_nested
