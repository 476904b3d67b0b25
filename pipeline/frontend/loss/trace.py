"""Record how a loss is computed, as a graph of torch's operators that holds no activation.

The graph shows the batch's entries and the outputs of layers. It also notes where Python has read a value of the batch,
since the operators that follow may then differ from batch to batch.
"""

import operator
import threading
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, override
from weakref import WeakKeyDictionary

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from pipeline.core.signatures import signature_of
from pipeline.models.python_reads import CHECKING, NUMBER_READS, OTHER_READS, calling_packages, is_in_module
from pipeline.models.replay.deferred_logits import DeferredLogits
from pipeline.models.tensor_access import function_name, tensors_in
from pipeline.torch_internals import DisableTorchFunction, TorchDispatchMode

# Nodes that are not operators.
ENTRY = "an entry of the batch"
GIVEN_COUNT = "a count that heturun supplies"
CONSTANT = "a constant"
LAYER = "a layer"  # its argument is the operator that made the layer's output
WRITE = "a write to a view"  # its arguments are the earlier value, and the operator that wrote
CROSS_ENTROPY = "cross_entropy"  # with class indices, whatever torch makes of it
OPAQUE = "an unknown tensor"

MAX_KEPT_ELEMENTS = 1 << 18  # constants up to this size keep their values, as class weights need
_PRINTS = ("__repr__", "__format__")
_TO_NUMBERS = ("__int__", "tolist", "numpy")
_BOUNDS = ("max", "min", "amax", "amin")  # a forward reads these to trim or check its inputs
_PUT_BACK = (WRITE, "index_put", "index_add", "index_copy", "scatter", "scatter_add", "masked_scatter")
_SIZES = ("shape", "size", "numel", "nelement", "__len__", "unbind")


@dataclass(eq=False)
class Node:
    """A tensor at one time, and the call that made it.

    Attributes:
        name: the operator's name without the underscore of a write, or one of the kinds above.
        arguments: by name, with nodes in place of tensors.
        output: which of the operator's results it is.
        key: an entry's key, if it lies directly in the batch.
        value: that of an entry or a small constant.
        is_of_library: whether only libraries with known losses have computed it from the entries and layers.
        is_selected: whether its shape depends on values.
        is_subset: whether the program has selected it by a mask of the batch that happens to keep every element.
            Layers preserve this, until the elements are put back.
    """

    name: str
    shape: torch.Size
    arguments: dict[str, Any] = field(default_factory=dict)
    op: Any = None
    output: int = 0
    key: Any = None
    value: Tensor | None = None
    is_trained: bool = False
    is_of_batch: bool = False
    is_of_library: bool = True
    is_selected: bool = False
    is_subset: bool = False
    follows_layer: bool = False
    is_mask: bool = False

    @property
    def parents(self) -> list[Node]:
        return nodes_in(self.arguments.values())


def nodes_in(values: Any) -> list[Node]:
    """Return the nodes among these arguments, also those in lists."""
    flat = (item for value in values for item in (value if isinstance(value, list) else [value]))
    return [item for item in flat if isinstance(item, Node)]


@dataclass
class _Memory:
    """The nodes of a storage's views, each with the number of writes that it includes, and the writes."""

    views: dict[tuple[Any, ...], tuple[Node, int]] = field(default_factory=dict)
    writes: list[Node] = field(default_factory=list)


class LossTrace:
    """The graph of one call of a loss function.

    Args:
        libraries: the packages whose losses, and whose reads of values, are known.
        falsifies: whether numbers that Python reads are changed, so that a loss which uses one differs.

    Attributes:
        has_read: whether Python may have chosen operators or their arguments by a value of the batch.
    """

    def __init__(self, libraries: Collection[str], *, falsifies: bool) -> None:
        self.has_read = False
        self._libraries = libraries
        self._falsifies = falsifies
        self._memories = WeakKeyDictionary[Any, _Memory]()
        self._has_read_in_model = False  # whether a forward has read a value since the last layer
        self._is_in_library = False
        self._are_reads_known = False  # whether the running function's reads are accounted for
        self._thread = threading.get_ident()

    @contextmanager
    def recording(self, batch: Any, columns: Mapping[Any, Tensor], supplied: Mapping[str, Tensor]) -> Iterator[None]:
        """Record the body.

        Args:
            columns: the entries that lie directly in the batch, by key.
            supplied: the tensors of the batch that heturun has added, by their kinds of node.
        """
        keys = {id(tensor): key for key, tensor in columns.items()}
        kinds = {id(tensor): kind for kind, tensor in supplied.items()}
        for tensor in tensors_in(batch):
            kind = kinds.get(id(tensor), ENTRY)
            value = tensor.to("cpu", copy=True)
            self._set(
                tensor, Node(kind, tensor.shape, key=keys.get(id(tensor)), value=value, is_of_batch=kind == ENTRY)
            )
        with warnings.catch_warnings(), nn.modules.module.register_module_forward_hook(self._end_layer):
            warnings.filterwarnings("ignore", "Using `torch.compile.*global hooks")
            with _Operators(self), _Functions(self):
                yield
        self.has_read |= self._has_read_in_model

    def node_of(self, tensor: Tensor) -> Node:
        """Return the node of a tensor's present values."""
        with DisableTorchFunction():
            if isinstance(tensor, DeferredLogits):
                tensor = vars(tensor)["hidden"]  # it has the same rows
            memory = self._memory_of(tensor)
            if memory is None:
                return Node(OPAQUE, torch.Size(), is_of_batch=True, is_of_library=False)
            view = _view_of(tensor)
            seen = 0
            if view in memory.views:
                node, seen = memory.views[view]
            elif any(other.is_of_batch for other, _ in memory.views.values()):
                node = Node(OPAQUE, tensor.shape, is_of_batch=True, is_of_library=False)
            else:
                node = Node(CONSTANT, tensor.shape)
                node.value = tensor if tensor.dim() < 2 and tensor.numel() <= MAX_KEPT_ELEMENTS else None
            for write in memory.writes[seen:]:
                node = _derived(WRITE, tensor.shape, {"self": node, "other": write}, is_of_library=True)
            memory.views[view] = node, len(memory.writes)
            node.is_trained |= tensor.requires_grad
            node.is_mask = tensor.dtype is torch.bool
        return node

    def _memory_of(self, tensor: Tensor) -> _Memory | None:
        if tensor.layout is not torch.strided or tensor.is_nested:
            return None
        return self._memories.setdefault(tensor.untyped_storage(), _Memory())

    def _set(self, tensor: Tensor, node: Node, *, is_write: bool = False) -> None:
        with DisableTorchFunction():
            memory = self._memory_of(tensor)
            if memory is not None:
                if is_write:
                    memory.writes.append(node)
                memory.views[_view_of(tensor)] = node, len(memory.writes)

    def _as_nodes(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [self._as_nodes(item) for item in value]
        return self.node_of(value) if isinstance(value, Tensor) else value

    def run_operator(self, op: Any, args: Any, kwargs: Mapping[str, Any]) -> Any:
        """Call an operator, and record it."""
        schema = op._schema.arguments
        given = dict(zip((argument.name for argument in schema), args, strict=False)) | dict(kwargs)
        arguments = {
            argument.name: self._as_nodes(given.get(argument.name, argument.default_value)) for argument in schema
        }
        result = op(*args, **kwargs)
        name = op.overloadpacket.__name__
        if name == "_local_scalar_dense" and not self._are_reads_known:  # a tensor is passed in place of a number
            self._note_read(args[0])
        selects = torch.Tag.dynamic_output_shape in op.tags
        if name == "index":
            selects = any(index is not None and index.dtype in (torch.bool, torch.uint8) for index in args[1])
        is_write = op._schema.is_mutable and torch.Tag.inplace_view not in op.tags
        for output, tensor in enumerate(tensors_in(result)):
            node = _derived(name.removesuffix("_"), tensor.shape, arguments, is_of_library=self._is_in_library)
            node.op = op
            node.output = output
            node.is_selected |= selects and node.is_of_batch and not name.endswith(("one_hot", "ctc_loss"))
            if selects and name in ("index", "masked_select") and tensor.numel() == args[0].numel():
                masks = node.parents[1:]
                is_by_entries = all(mask.is_of_batch and not mask.follows_layer for mask in masks)
                node.is_subset |= is_by_entries and not self._is_in_library
            self._set(tensor, node, is_write=is_write and any(tensor is argument for argument in given.values()))
        return result

    def run_function(self, function: Any, args: Any, kwargs: Mapping[str, Any]) -> Any:
        """Call a function of torch, and note what its caller learns of the batch."""
        name = function_name(function)
        caller, owner = calling_packages()
        self._is_in_library = owner in self._libraries
        is_checked = caller in CHECKING or self._is_in_library
        is_functional = getattr(function, "__module__", None) in ("torch.nn.functional", "torch._C._nn")
        self._are_reads_known = is_checked or is_functional or name in (*_PRINTS, *NUMBER_READS)
        for value in (*args, *kwargs.values()):
            self.has_read |= isinstance(value, _Read)
        if name in OTHER_READS and not is_checked:
            for tensor in tensors_in(args):
                is_number = name in _TO_NUMBERS and not tensor.dim()
                self._note_read(tensor, is_total=is_number and self.node_of(tensor).name not in _BOUNDS)
        elif name in _SIZES and not is_checked and self.node_of(args[0]).is_selected:
            self._note_read(args[0])

        node = self._cross_entropy(function, args, kwargs) if function in (F.cross_entropy, F.nll_loss) else None
        result = function(*args, **kwargs)
        if node is not None:
            node.shape = result.shape
            self._set(result, node)
        if name in NUMBER_READS and not is_checked and self.node_of(args[0]).is_of_batch:
            if type(result) not in (int, float):
                self._note_read(args[0])
                return result
            number = result + 1 if self._falsifies else result
            return number if name == "__float__" else _Read.of(number, self)
        return result

    def _cross_entropy(self, function: Any, args: Any, kwargs: Mapping[str, Any]) -> Node | None:
        bound = signature_of(function).bind(*args, **kwargs)
        bound.apply_defaults()
        given = bound.arguments
        if given["target"].is_floating_point() or given["size_average"] is not None or given["reduce"] is not None:
            return None
        arguments = {name: self._as_nodes(value) for name, value in given.items()}
        return _derived(CROSS_ENTROPY, torch.Size(), arguments, is_of_library=self._is_in_library)

    def _note_read(self, tensor: Tensor, *, is_total: bool = False) -> None:
        """Note a read. The next layer clears one in a forward, unless Python may keep it as a total of the batch."""
        if not self.node_of(tensor).is_of_batch:
            return
        if is_in_module() and not is_total:
            self._has_read_in_model = True
        else:
            self.has_read = True

    def _end_layer(self, module: nn.Module, args: Any, result: Any) -> None:
        """Mark the outputs of a module that has weights, and no parts other than torch's own."""
        has_weights = any(weight is not None for weight in module._parameters.values())
        is_whole = not module._modules or type(module).__module__.startswith("torch.")
        if not (has_weights and is_whole and threading.get_ident() == self._thread):
            return
        for tensor in tensors_in(result):
            node = self.node_of(tensor)
            if node.is_of_batch and node.shape and not isinstance(tensor, DeferredLogits):
                layer = Node(LAYER, node.shape, {"self": node}, is_of_batch=True, follows_layer=True)
                layer.is_subset = node.is_subset
                self._set(tensor, layer)
                self._has_read_in_model = False


def _derived(name: str, shape: torch.Size, arguments: dict[str, Any], *, is_of_library: bool) -> Node:
    parents = nodes_in(arguments.values())
    shaping = parents[:1] if name in _PUT_BACK else parents
    return Node(
        name,
        shape,
        arguments,
        is_trained=any(parent.is_trained for parent in parents),
        is_of_batch=any(parent.is_of_batch for parent in parents),
        is_of_library=is_of_library and all(parent.is_of_library or not parent.is_of_batch for parent in parents),
        is_selected=bool(shape) and any(parent.is_selected for parent in parents),
        is_subset=bool(shape) and not name.startswith("new_") and any(parent.is_subset for parent in shaping),
        follows_layer=any(parent.follows_layer for parent in parents),
    )


def _view_of(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype


class _Operators(TorchDispatchMode):  # type: ignore[no-untyped-call]
    def __init__(self, trace: LossTrace) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._trace = trace

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._trace.run_operator(func, args, kwargs or {})


class _Functions(TorchFunctionMode):
    def __init__(self, trace: LossTrace) -> None:
        super().__init__()
        self._trace = trace

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._trace.run_function(func, args, kwargs or {})


class _Read:
    """A result of `item()`. It may be logged, also after arithmetic; a comparison of it counts as a read."""

    trace: LossTrace

    @staticmethod
    def of(number: Any, trace: LossTrace) -> Any:
        if type(number) not in (int, float):
            return number
        read: _Read = _ReadInt(number) if type(number) is int else _ReadFloat(number)
        read.trace = trace
        return read

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        number = _plain(self)
        return type(number), (number,)

    @override
    def __hash__(self) -> int:
        return hash(_plain(self))


def _plain(value: Any) -> Any:
    if isinstance(value, _Read):
        return int.__int__(value) if isinstance(value, int) else float.__float__(value)  # type: ignore[arg-type]
    return value


def _following(operation: Callable[..., Any], *, is_reflected: bool = False) -> Callable[..., Any]:
    """Return the method for an operator, whose result is a `_Read` again if it is a number."""

    def method(self: _Read, *others: Any) -> Any:
        operands = list(map(_plain, (self, *others)))
        result = operation(*(operands[::-1] if is_reflected else operands))
        self.trace.has_read |= type(result) not in (int, float)
        return _Read.of(result, self.trace)

    return method


def _with_operators[T: type](kind: T) -> T:
    for name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow"):
        setattr(kind, f"__{name}__", _following(getattr(operator, name)))
        setattr(kind, f"__r{name}__", _following(getattr(operator, name), is_reflected=True))
    for name in ("neg", "abs", "lt", "le", "gt", "ge", "eq", "ne"):
        setattr(kind, f"__{name}__", _following(getattr(operator, name)))
    kind.__bool__ = _following(bool)  # type: ignore[attr-defined]
    return kind


@_with_operators
class _ReadInt(_Read, int):
    pass


@_with_operators
class _ReadFloat(_Read, float):
    pass
