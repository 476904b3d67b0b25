"""Record how a loss is computed, as a graph of torch's operators that holds no activation.

The graph shows the batch's entries and the outputs of layers. It also notes where Python has read a value of the batch,
since the operators that follow may then differ from batch to batch.
"""

import ast
import linecache
import operator
import re
import sys
import threading
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, cached_property, lru_cache, partial
from types import FrameType
from typing import Any, override
from weakref import WeakKeyDictionary

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.overrides import TorchFunctionMode

from pipeline.loading.counting import cross_entropy_arguments
from pipeline.models.python_reads import CHECKING, NUMBER_READS, OTHER_READS, calling_packages, is_in_module
from pipeline.models.python_state import is_users_class
from pipeline.models.replay.deferred_logits import DeferredLogits
from pipeline.models.tensor_access import autograd_graph, function_name, tensors_in
from pipeline.torch_internals import DisableTorchFunction, TorchDispatchMode, tree_map_only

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
_COPYING = ("detach", "alias", "clone", "_to_copy")  # whether a call needs these depends on strides and devices
_REPORTS = re.compile(r"(print|.*\.(write|log|debug|info|warning|add_scalar))\(.*\)")


@dataclass(eq=False)
class Call:
    """A call of a torch function by code other than a known library's: its numbers, and its results' shapes."""

    name: str
    numbers: list[float]
    shapes: list[torch.Size] = field(default_factory=list)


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
    call: Call | None = None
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
    is_drawn: bool = False

    @cached_property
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
        has_read: whether Python may have chosen the loss's operators or their arguments by a value of the batch.
        has_branched: whether it may have chosen any operator so, also before a layer.
        follows_draws: whether a random value may have decided on an operator or a shape.
        has_squeezed: whether `squeeze()` would have removed the axis of a single sample.
        backwards: calls of the user's gradient hooks and backwards on made-up gradients.
        doubt: what else prevents a proof, as a predicate of "the loss".
        operators: how many have been called.
        reads_sizes: whether the user's code has read a size of a tensor of the batch.
    """

    def __init__(self, libraries: Collection[str], *, falsifies: bool) -> None:
        self.has_read = False
        self.has_branched = False
        self.follows_draws = False
        self.has_squeezed = False
        self.backwards: list[Callable[[], Any]] = []
        self.doubt = ""
        self.operators = 0
        self.reads_sizes = False
        self._calls: list[Call] = []
        self._call: Call | None = None
        self._last_layer = -1  # the number that autograd has given to the latest layer's output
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
        self._calls = []
        keys = {id(tensor): key for key, tensor in columns.items()}
        kinds = {id(tensor): kind for kind, tensor in supplied.items()}
        for tensor in tensors_in(batch):
            kind = kinds.get(id(tensor), ENTRY)
            value = None if tensor.is_meta else tensor.detach().to("cpu", copy=True)
            self._set(
                tensor, Node(kind, tensor.shape, key=keys.get(id(tensor)), value=value, is_of_batch=kind == ENTRY)
            )
        with warnings.catch_warnings(), nn.modules.module.register_module_forward_hook(self._end_layer):
            warnings.filterwarnings("ignore", "Using `torch.compile.*global hooks")
            with _Operators(self), _Functions(self):
                yield
        self.has_read |= self._has_read_in_model

    def calls_behind(self, loss: Node) -> list[Call]:
        """Return the latest recording's calls that the loss depends on, in their order."""
        found = {loss}
        pending = [loss]
        while pending:
            parents = set(pending.pop().parents) - found
            found |= parents
            pending += parents
        calls = {node.call for node in found if node.name not in _COPYING}
        return [call for call in self._calls if call in calls]

    def own_gradients(self, loss: Tensor) -> list[Node]:
        """Trace the user's hooks and backwards on made-up gradients. A library's count only after the last layer."""
        for step in autograd_graph([loss.grad_fn]):
            kind: Any = getattr(step, "_forward_cls", None)
            if not isinstance(step, BackwardCFunction) or self._is_known(kind):
                continue
            node: Any = step
            if is_users_class(kind) or node._sequence_nr() > self._last_layer:
                self.backwards.append(partial(_called, node.apply, *map(Form.of, node._input_metadata)))
        gradients: list[Node] = []
        for backward in list(self.backwards):
            with suppress(Exception), torch.no_grad(), _Operators(self):  # it may reject what is made up
                gradients += map(self.node_of, tensors_in(backward()))
        return gradients

    def _is_known(self, code: Any) -> bool:
        return is_known_code(code, self._libraries)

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
        storage = tensor.untyped_storage()
        return self._memories.get(storage) or self._memories.setdefault(storage, _Memory())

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
        self.operators += 1
        name, defaults, is_write, selects = _schema_of(op)
        given = dict(zip(defaults, args, strict=False)) | dict(kwargs)
        arguments = {key: self._as_nodes(value) for key, value in (defaults | given).items()}
        result = op(*args, **kwargs)
        if name == "_local_scalar_dense" and not self._are_reads_known:  # a tensor is passed in place of a number
            self._note_read(args[0])
        if name == "index":
            selects = any(index is not None and index.dtype in (torch.bool, torch.uint8) for index in args[1])
        if selects and not self._is_in_library:
            deciding = nodes_in(arguments.values())[name in ("index", "masked_select") :]
            self.follows_draws |= any(node.is_drawn for node in deciding)
        if arguments.get("scale_grad_by_freq"):
            self.doubt = "scales an embedding's gradient by frequencies in the batch"
        for output, tensor in enumerate(tensors_in(result)):
            node = _derived(name.removesuffix("_"), tensor.shape, arguments, is_of_library=self._is_in_library)
            node.op = op
            node.is_drawn |= torch.Tag.nondeterministic_seeded in op.tags
            node.call = self._call
            if is_write and self._call is not None:  # an assignment has no result that would show what it covers
                self._call.shapes = [tensor.shape]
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
            self.has_read |= isinstance(value, Read)
        if not is_checked:
            self._note_use(name, args, kwargs)
        if name in OTHER_READS and not is_checked:
            for tensor in tensors_in(args):
                is_number = name in _TO_NUMBERS and not tensor.dim()
                self._note_read(tensor, is_total=is_number and self.node_of(tensor).name not in _BOUNDS)
        elif name in _SIZES and not is_checked and self.node_of(args[0]).is_selected:
            self._note_read(args[0])

        node = self._cross_entropy(cross_entropy_arguments(function, args, kwargs))
        is_own = caller != "pipeline" and not self._is_in_library
        call = self._call = Call(name, list(_numbers_in((args, kwargs)))) if is_own else None
        try:
            result = function(*args, **kwargs)
        finally:
            self._call = None
        if call is not None:
            call.shapes = [tensor.shape for tensor in tensors_in(result)] or call.shapes
            self._calls.append(call)
        if function is F.kl_div and kwargs["reduction"] == "batchmean" and self.node_of(args[0]).is_selected:
            total = self.node_of(result).arguments["self"]  # torch has divided it by the number of selected rows
            node = _derived("mean", result.shape, total.arguments, is_of_library=self._is_in_library)
        if node is not None:
            node.shape = result.shape
            node.is_selected = bool(node.shape) and any(parent.is_selected for parent in node.parents)
            node.call = call
            self._set(result, node)
        if name in NUMBER_READS and not is_checked and self.node_of(args[0]).is_of_batch:
            if type(result) not in (int, float):
                self._note_read(args[0])
                return result
            number = result + 1 if self._falsifies else result
            return number if name == "__float__" else Read.of(number, self)
        return result

    def _note_use(self, name: str, args: Any, kwargs: Mapping[str, Any]) -> None:
        """Note the calls of the user's whose operators do not show all that they do."""
        has_one_argument = len(args) + len(kwargs) == 1
        self.reads_sizes |= name in _SIZES and self.node_of(args[0]).is_of_batch
        if name in ("squeeze", "squeeze_") and has_one_argument:
            (tensor,) = tensors_in((args, kwargs))
            self.has_squeezed |= tensor.numel() > 1 and self.node_of(tensor).is_of_batch
        elif name == "one_hot" and (has_one_argument or -1 in _numbers_in((args, kwargs))):
            self.doubt = "calls one_hot without num_classes, which then depends on the batch"
        elif name == "register_hook":
            self.backwards.append(partial(_called, args[1], Form.of(args[0])))
        elif name == "grad_fn":
            self.doubt = "reads a grad_fn, to which it may add a hook"

    def _cross_entropy(self, given: Mapping[str, Any] | None) -> Node | None:
        if given is None or given["size_average"] is not None or given["reduce"] is not None:
            return None
        arguments = {name: self._as_nodes(value) for name, value in given.items()}
        return _derived(CROSS_ENTROPY, torch.Size(), arguments, is_of_library=self._is_in_library)

    def _note_read(self, tensor: Tensor, *, is_total: bool = False) -> None:
        """Note a read. The next layer clears one in a forward, unless Python may keep it as a total of the batch."""
        self.follows_draws |= self.node_of(tensor).is_drawn
        if not self.node_of(tensor).is_of_batch:
            return
        self.has_branched |= not _only_reports(sys._getframe())
        if is_in_module() and not is_total:
            self._has_read_in_model = True
        else:
            self.has_read = True

    def _end_layer(self, module: nn.Module, args: Any, result: Any) -> None:
        """Mark the outputs of a known module that has weights, and no parts other than torch's own."""
        if threading.get_ident() != self._thread:
            return
        for hook in (*module._backward_hooks.values(), *module._backward_pre_hooks.values()):
            if not self._is_known(hook):
                sides = (args, result) if hook in module._backward_hooks.values() else (result,)
                forms = [tuple(map(Form.of, tensors_in(side))) for side in sides]
                self.backwards.append(partial(_called, partial(hook, module), *forms))
        has_weights = any(weight is not None for weight in module._parameters.values())
        is_whole = not module._modules or type(module).__module__.startswith("torch.")
        if not (has_weights and is_whole and self._is_known(type(module))):
            return
        for tensor in tensors_in(result):
            node = self.node_of(tensor)
            if node.is_of_batch and node.shape and not isinstance(tensor, DeferredLogits):
                layer = Node(LAYER, node.shape, {"self": node}, is_of_batch=True, follows_layer=True)
                layer.is_subset = node.is_subset
                layer.is_drawn = node.is_drawn
                self._set(tensor, layer)
                self._has_read_in_model = False
                with DisableTorchFunction():
                    self._last_layer = tensor.grad_fn._sequence_nr() if tensor.grad_fn else self._last_layer


@cache
def _schema_of(op: Any) -> tuple[str, dict[str, Any], bool, bool]:
    """Return an operator's name and default arguments, whether it writes, and whether values decide its shape."""
    defaults = {argument.name: argument.default_value for argument in op._schema.arguments}
    is_write = op._schema.is_mutable and torch.Tag.inplace_view not in op.tags
    return op.overloadpacket.__name__, defaults, is_write, torch.Tag.dynamic_output_shape in op.tags


def is_known_code(code: Any, libraries: Collection[str]) -> bool:
    """Whether a class or a hook is part of torch's modules, of heturun or of these libraries."""
    module = str(getattr(code.func if isinstance(code, partial) else code, "__module__", None))
    is_of_torch = module.startswith("torch.") and module != "torch.nn.functional"
    return is_of_torch or module.partition(".")[0] in ("pipeline", "heturun", *libraries)


@dataclass(frozen=True)
class Form:
    """A tensor without its values."""

    shape: torch.Size
    dtype: torch.dtype
    device: torch.device

    @staticmethod
    def of(tensor: Any) -> Form:
        return Form(torch.Size(tensor.shape), tensor.dtype, tensor.device)

    def zeros(self) -> Tensor:
        return torch.zeros(self.shape, dtype=self.dtype, device=self.device)


def _called(backward: Callable[..., Any], *gradients: Any) -> Any:
    return backward(*tree_map_only(Form, Form.zeros, gradients))


def _numbers_in(value: Any) -> Iterator[float]:
    if isinstance(value, int | float):
        yield plain(value)
    elif isinstance(value, slice):
        yield from _numbers_in((value.start, value.stop, value.step))
    elif isinstance(value, tuple | list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _numbers_in(item)


def _only_reports(frame: FrameType) -> bool:
    """Whether the program is in the condition of an `if` that does nothing but print or log."""
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in CHECKING:
        frame = frame.f_back
    branch = _branches("".join(linecache.getlines(frame.f_code.co_filename))).get(frame.f_lineno)
    if branch is None:
        return False
    return all(_REPORTS.fullmatch(ast.unparse(statement)) for statement in (*branch.body, *branch.orelse))


@lru_cache(maxsize=8)
def _branches(source: str) -> dict[int, ast.If]:
    """Return the `if` statements of a file, by their first lines."""
    try:
        return {node.lineno: node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.If)}
    except SyntaxError:  # a notebook's cell
        return {}


def _derived(name: str, shape: torch.Size, arguments: dict[str, Any], *, is_of_library: bool) -> Node:
    node = Node(name, shape, arguments, is_of_library=is_of_library)
    for number, parent in enumerate(node.parents):
        node.is_trained |= parent.is_trained
        node.is_of_batch |= parent.is_of_batch
        node.is_of_library &= parent.is_of_library or not parent.is_of_batch
        node.follows_layer |= parent.follows_layer
        node.is_drawn |= parent.is_drawn
        if shape:
            node.is_selected |= parent.is_selected
            node.is_subset |= parent.is_subset and not name.startswith("new_") and not (number and name in _PUT_BACK)
    return node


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


class Read:
    """A result of `item()`, or a stored number. It may be computed with and logged; a comparison is a read."""

    trace: LossTrace

    @staticmethod
    def of(number: Any, trace: LossTrace) -> Any:
        if type(number) not in (int, float):
            return number
        read: Read = _ReadInt(number) if type(number) is int else _ReadFloat(number)
        read.trace = trace
        return read

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        number = plain(self)
        return type(number), (number,)

    @override
    def __hash__(self) -> int:
        return hash(plain(self))


def plain(value: Any) -> Any:
    if isinstance(value, Read):
        return int.__int__(value) if isinstance(value, int) else float.__float__(value)  # type: ignore[arg-type]
    return value


def _following(operation: Callable[..., Any], *, is_reflected: bool = False) -> Callable[..., Any]:
    """Return the method for an operator, whose result is a `Read` again if it is a number."""

    def method(self: Read, *others: Any) -> Any:
        operands = list(map(plain, (self, *others)))
        result = operation(*(operands[::-1] if is_reflected else operands))
        if type(result) not in (int, float):
            self.trace.has_read = True
            self.trace.has_branched |= not (isinstance(result, Tensor) or _only_reports(sys._getframe()))
        return Read.of(result, self.trace)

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
class _ReadInt(Read, int):
    pass


@_with_operators
class _ReadFloat(Read, float):
    pass
