"""Run a model to measure or trace it, without changing it.

In a `Probe` the model's Parameter objects stay, but none has its own memory. Each is a placeholder on the probe's
device, or a throwaway copy while it is needed. So the weights cannot be written, and only one layer is on the device at
a time. Buffers and other tensors are copies, and attributes, closures and gradients are restored at the end.

On the CPU, a weight in a mapped file needs no copy: the trial borrows its memory, and the kernel undoes any writes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from threading import RLock
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from pipeline.errors import UserError
from pipeline.models import stand_ins
from pipeline.models.global_rng import kept_generators
from pipeline.models.mapped.memory import discard_writes, equals_its_file
from pipeline.models.python_state import PythonState, Reachable, is_ours
from pipeline.models.quantised import Attached, attached_tensors
from pipeline.models.tensor_access import (
    FIRST_ARGUMENT_ONLY,
    GRAD_FLAGS,
    METADATA,
    function_name,
    hook_tables,
    placeholder,
    set_value,
    tensors_in,
)
from pipeline.models.tensor_subclasses import is_wrapper, map_inner
from pipeline.torch_internals import DisableTorchFunction, forcing_eager, unset_fake_temporarily

LARGE_BUFFER = 1 << 20  # a buffer of at least this many bytes is treated as a weight
COPY_BUDGET = 1 << 30  # bytes of copies of tensors outside the model, such as a teacher's; the smallest are copied
_ONE_AT_A_TIME = RLock()  # workers that are threads share the loss function and what it refers to


@dataclass
class _Original:
    """What a tensor was before the probe.

    Attributes:
        value: the tensor's memory; None if the probe leaves the memory in the tensor.
        device: the device of its copies.
        address, version: the data pointer and version counter of its present copy, to detect writes.
        aliases: results of its `.data`, which have version counters of their own.
    """

    name: str
    tensor: Tensor
    value: Tensor | None
    device: torch.device
    is_weight: bool
    requires_grad: bool
    grad: Tensor | None
    hooks: list[dict[int, Any]]
    address: int = 0
    version: int = 0
    aliases: list[Tensor] = field(default_factory=list)


def code_of(loss: Any) -> dict[str, Any]:
    """Return, by name, the user's code in a loss function; one that wraps such code lists it in `users_code`."""
    users_code = getattr(loss, "users_code", None) if is_ours(type(loss).__module__) else None
    return {"loss": loss} if users_code is None else {"loss": loss, **users_code()}


class Probe(TorchFunctionMode):
    """Sets a model up for trial runs, and restores it; see the module's docstring.

        with Probe(model, device, {"loss": loss}).open() as probe:
            probe.load(layer.parameters())      these have values until `unload`
            with probe: ...                     any other weight is loaded when a torch function reads it

    Weights on the meta device get stand-ins (`stand_ins.py`). A weight's attached tensors are loaded with it.

    Attributes:
        reachable, snapshot: the Python state, as it was before.
        written: the ids of the tensors that were changed in place, as far as `unload` and `reset` have seen.
        in_float32: set it before `open` to get float32 copies of 16-bit tensors.
        substitutes: tensor id -> a value to copy in place of the tensor's own; set it before `open`.
        change_trained: if set, is called with the name and each new copy of a trained weight, to change the copy.
    """

    def __init__(self, model: nn.Module, device: torch.device, code: Mapping[str, Any] | None = None) -> None:
        super().__init__()
        self.model = model
        self.device = device
        self._code = {**code, **code_of(code["loss"])} if code and "loss" in code else code
        self.written: set[int] = set()
        self.in_float32 = False
        self.substitutes: Mapping[int, Tensor] = {}
        self.change_trained: Callable[[str, Tensor], object] | None = None
        self._originals: dict[int, _Original] = {}
        self._loaded: set[int] = set()
        self._borrowed: dict[int, Tensor] = {}  # weight id -> the mapped memory that it has used in place of a copy
        self._moved = ExitStack()  # returns wrapper subclasses, which keep their memory, to their own device
        self._attached: dict[int, list[tuple[Attached, Tensor]]] = {}  # parameter id -> its attached tensors
        self._large: dict[int, str] = {}  # the matrices that can be sketched
        self._sketched: dict[int, str] = {}

    @contextmanager
    def open(self) -> Iterator[Probe]:
        """Take the weights out of the model, and restore everything afterwards."""
        with _ONE_AT_A_TIME, self._kept_generators(), ExitStack() as stack:
            with _plainly():
                self.reachable = Reachable(self.model, self._code)
                self.python_state = PythonState(self.reachable.holders)
                self._originals = self._take_stock()
                stack.callback(self._close)
            stack.enter_context(forcing_eager())  # a trial would use up the recompilations
            self.reset()
            yield self
            self._check_uncopied()

    def _kept_generators(self) -> AbstractContextManager[None]:
        return kept_generators(self.device)

    def _take_stock(self) -> dict[int, _Original]:
        members = {id(tensor) for tensor in (*self.model.parameters(), *self.model.buffers())}
        originals = {}
        budget = COPY_BUDGET
        self._large = stand_ins.large_matrices(self.model)
        self._attached = {}
        attached = {}
        if self.substitutes:  # substitutes take the place of all stand-ins
            self._large = {}
        for scale in attached_tensors(self.model):
            self._attached.setdefault(id(scale.parameter), []).append((scale, scale.tensor))
            attached[id(scale.tensor)] = scale.key, scale.tensor
        members |= attached.keys()
        tensors = [
            named
            for named in (attached | self.reachable.tensors).values()
            if not is_lazy(named[1]) and named[1].is_leaf
        ]
        for name, tensor in sorted(tensors, key=lambda named: named[1].numel()):
            is_member = id(tensor) in members
            value = tensor.data
            device = self.device if is_member or tensor.is_cuda else tensor.device
            is_plain = type(value) is Tensor and value.layout is torch.strided and not tensor.is_inference()
            is_plain &= not (value.is_quantized or value.is_nested or (value.is_meta and not is_member))
            budget -= value.nbytes if is_plain and not is_member else 0
            is_copied = is_plain and (is_member or budget >= 0 or device != tensor.device)
            is_weight = is_plain and is_member and (isinstance(tensor, nn.Parameter) or value.nbytes >= LARGE_BUFFER)
            is_weight |= is_plain and id(tensor) in attached and tensor.dim() > 0
            originals[id(tensor)] = _Original(
                name, tensor, value if is_copied else None, device, is_weight, tensor.requires_grad, tensor.grad,
                [dict(table) for table in hook_tables(tensor)], version=tensor._version if is_plain else -1,
            )  # fmt: skip
        return originals

    def reset(self) -> None:
        """Give the model its original state again, with no weight loaded, and without the hooks of its tensors."""
        self.unload()
        self.note_writes()
        with _plainly():
            self._restore_borrowed()
            self.python_state.restore()
            for original in self._originals.values():
                _clear(original)
                if original.value is not None and original.is_weight:
                    self._empty(original)
                elif original.value is not None:
                    _put(original, self._copy_of(original))

    def _copy_of(self, original: _Original) -> Tensor:
        assert original.value is not None
        dtype = self._dtype_of(original.value)
        if (substitute := self.substitutes.get(id(original.tensor))) is not None:
            return substitute.to(original.device, dtype, copy=True, memory_format=torch.contiguous_format)
        return original.value.to(original.device, dtype, copy=True)

    def _borrow_or_copy(self, original: _Original) -> Tensor:
        value = original.value
        assert value is not None
        is_converted = value.device != original.device or value.dtype != self._dtype_of(value)
        if is_converted or id(original.tensor) in self.substitutes or not equals_its_file(value):
            return self._copy_of(original)
        self._borrowed[id(original.tensor)] = value
        return value

    def _restore_borrowed(self) -> None:
        """Undo all writes to mapped weights, including writes through a view that has outlived `unload`."""
        for value in self._borrowed.values():
            discard_writes(value)

    def _dtype_of(self, value: Tensor) -> torch.dtype:
        is_converted = self.in_float32 and value.dtype in (torch.float16, torch.bfloat16)
        return torch.float32 if is_converted else value.dtype

    def note_writes(self) -> None:
        """Add the buffers and other small tensors that have changed to `written`."""
        with _plainly():
            for key, original in self._originals.items():
                if original.address and not original.is_weight and original.value is not None:
                    now = original.tensor.detach()
                    if _was_written(original) or not _same(now, original.value.to(now.device)):
                        self.written.add(key)

    def load(self, tensors: Iterable[Tensor]) -> None:
        """Give these weights a copy of their values; a weight that is being sketched gets it only when it is read."""
        self._load(candidate for candidate in tensors if id(candidate) not in self._sketched)

    def _load(self, tensors: Iterable[Tensor]) -> None:
        with _plainly():
            for tensor in tensors:
                if is_wrapper(tensor) and id(tensor) in self._originals and tensor.device != self.device:
                    self._moved.callback(vars(tensor).update, dict(vars(tensor)))  # else a trace would see a change
                    self._moved.callback(set_value, tensor, tensor.detach())
                    set_value(tensor, map_inner(tensor, lambda inner: inner.to(self.device)))
                if id(tensor) not in self._loaded:
                    attached = self._attached.get(id(tensor), [])
                    self._fill(tensor, partial(stand_ins.stand_in, quantised=bool(attached)))
                    for place, scale in attached:
                        self._fill(scale, stand_ins.stand_in_scales, tensor.data if place.is_alias else None)

    def _fill(self, tensor: Tensor, stand_in: Callable[..., Tensor], value: Tensor | None = None) -> None:
        original = self._originals.get(id(tensor))
        if original is not None and original.is_weight and id(tensor) not in self._loaded:
            assert original.value is not None
            self._loaded.add(id(tensor))
            if value is None and original.value.is_meta and id(tensor) not in self.substitutes:
                value = stand_in(original.name, original.value, self.device)
            elif value is None:
                value = self._borrow_or_copy(original)
                if original.requires_grad and self.change_trained is not None:
                    self.change_trained(original.name, value)
            _put(original, value)

    @property
    def can_sketch(self) -> bool:
        """Whether the model has large matrices without values, or in mapped files."""
        return bool(self._large)

    def stop_sketching(self) -> None:
        """Compute with the real weights from now on."""
        self._large = {}

    @contextmanager
    def sketching(self) -> Iterator[None]:
        """Context in which linear layers and embeddings use cheap sketches of the large matrices."""
        self._sketched = self._large
        try:
            with stand_ins.sketching_quantised_layers(self._large):
                yield
        finally:
            self._sketched = {}

    def unload(self) -> None:
        """Free the loaded weights and their gradients; what was written to them is lost."""
        with _plainly():
            self._moved.close()
            while self._loaded:
                original = self._originals[self._loaded.pop()]
                if _was_written(original):
                    self.written.add(id(original.tensor))
                if id(original.tensor) in self._borrowed:
                    discard_writes(self._borrowed[id(original.tensor)])
                self._empty(original)

    def _empty(self, original: _Original) -> None:
        assert original.value is not None
        original.tensor.grad = None
        set_value(original.tensor, placeholder(original.value.shape, self._dtype_of(original.value), self.device))
        original.aliases.clear()

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function_name(function)
        if name in METADATA or name in GRAD_FLAGS:
            return function(*args, **kwargs)
        if self._sketched and stand_ins.is_sketched(function, self._sketched, args):
            self.load(tensors_in((args, kwargs)))
            return stand_ins.sketch(function, self._sketched[id(args[1])], *args, **kwargs)
        read = args[:1] if name in FIRST_ARGUMENT_ONLY else (args, kwargs)
        needed = [argument for argument in tensors_in(read) if id(argument) in self._originals]
        if not self._loaded.issuperset(map(id, needed)):
            self._load(needed)
        result = function(*args, **kwargs)
        if name == "data" and needed and result is not None:
            self._originals[id(needed[0])].aliases.append(result)
        return result

    def _check_uncopied(self) -> None:
        for original in self._originals.values():
            if original.value is None and original.version not in (-1, _version_of(original)):
                raise UserError(
                    f"the model's forward changes {original.name}, a large tensor outside the model, so start-up "
                    "cannot undo its test pass; register that tensor as a buffer, or change it only between steps"
                )

    def _close(self) -> None:
        with _plainly():
            self._restore_borrowed()
            self._borrowed.clear()
            self._moved.close()
            self.python_state.restore()
            for original in self._originals.values():
                tensor = original.tensor
                _clear(original)
                if original.value is not None:
                    set_value(tensor, original.value)
                tensor.grad = original.grad
                for hooks, before in zip(hook_tables(tensor), original.hooks, strict=True):
                    hooks.update(before)
        self._originals = {}


@contextmanager
def _plainly() -> Iterator[None]:
    """Run the probe's own tensor operations unseen by any mode."""
    with DisableTorchFunction(), unset_fake_temporarily():
        yield


def _clear(original: _Original) -> None:
    tensor = original.tensor
    tensor.grad = None
    if tensor.is_leaf and tensor.requires_grad != original.requires_grad:
        tensor.requires_grad = original.requires_grad
    for hooks in hook_tables(tensor):
        hooks.clear()


def _put(original: _Original, value: Tensor) -> None:
    set_value(original.tensor, value)
    original.address = value.data_ptr()
    original.version = original.tensor._version
    original.aliases.clear()


def _version_of(original: _Original) -> int:
    return -1 if original.version < 0 else original.tensor._version


def _was_written(original: _Original) -> bool:
    tensor = original.tensor
    moved = tensor.data_ptr() != original.address
    return moved or tensor._version != original.version or any(alias._version for alias in original.aliases)


def _same(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and bool(((one == other) | ((one != one) & (other != other))).all())


@contextmanager
def scratch(module: nn.Module, device: torch.device) -> Iterator[nn.Module]:
    """Set a whole module up for a trial run, with copies of all its weights on `device`."""
    with Probe(module, device).open() as probe:
        probe.load((*module.parameters(), *module.buffers()))
        yield module
