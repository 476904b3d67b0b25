"""The weights of one stage: flat buffers, in as many versions as micro-batches in flight need (weight stashing).

    version 7   | conv1.weight | bn1.weight | ...        <- F8 used this one, so B8 will too
    version 8   | conv1.weight | bn1.weight | ...        <- newest: the next forward and the next update use it

A forward holds the newest version until its backward is over. An update writes in place if the newest version is not
held, and into a copy otherwise (copy on write). So GPipe and 1F1B need one version, and PipeDream `stages - stage`,
without configuration. Gradients of an old version are applied to the newest (PipeDream, section 3.3). Under 2BW the
forwards hold a *kept* version instead, which may be older than the newest, so two versions exist.

There is one flat buffer per dtype. A frozen parameter (`requires_grad=False`) has no versions and stays in its module,
unless its block's code may unfreeze it later.

The modules keep their Parameter objects, so hooks, closures and optimisers that refer to them stay valid. Installing a
version points their `.data` at its buffer; a backward installs the version of its forward again. Each version also has
private leaf tensors over the same memory, through which the newest version can be written while another is installed.
An update whose gradients are still arriving is applied to each leaf when a forward reaches it (`DeferredUpdate`).
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from threading import Lock, RLock
from time import perf_counter
from types import MappingProxyType

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from pipeline.errors import UserError
from pipeline.models.tensor_access import hook_tables, views_of_others
from pipeline.torch_internals import preserving_versions

ForParameters = Callable[[Collection[int]], object]  # a function that acts on the parameters with these slot numbers


ParameterRef = tuple[nn.Module, str]  # (module, attribute name) of a parameter


# An update of the weights that is applied parameter by parameter, while its inputs are still arriving.
#
# U5    F6: | block 0 ─── | block 1 ─── | block 2 ───        each block waits only for its own parameters;
#           ^ update 0, 1 ^ 2, 3        ^ 4, 5               reading all weights waits for the rest


class DeferredUpdate:
    """A pending update of `count` parameters; safe for the compute thread and for threads that copy the weights.

    Args:
        ready: blocks until the inputs for these parameters have arrived.
        change: updates these parameters.
    """

    def __init__(self, count: int, ready: ForParameters, change: ForParameters) -> None:
        self._pending = set(range(count))
        self._ready = ready
        self._change = change
        self._lock = RLock()

    @property
    def is_over(self) -> bool:
        return not self._pending

    def reach(self, slots: Collection[int]) -> float:
        """Apply the update to these parameters if it is still pending, and return the seconds spent waiting."""
        started = perf_counter()
        with self._lock:
            due = sorted(self._pending.intersection(slots))
            if due:
                self._ready(due)
            waited_s = perf_counter() - started
            if due:
                self._change(due)
                self._pending.difference_update(due)
        return waited_s


@dataclass(frozen=True)
class Slot:
    """One parameter's full name, the module attributes that refer to it, and its place in its dtype's buffer."""

    name: str
    homes: tuple[ParameterRef, ...]
    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype
    offset: int
    size: int

    def view(self, flats: Mapping[torch.dtype, Tensor]) -> Tensor:
        """Return the parameter's view of its dtype's buffer, in its memory format; the buffer may itself be a view."""
        flat = flats[self.dtype]
        return flat.as_strided(self.shape, self.stride, flat.storage_offset() + self.offset)


class Version:
    """One version of all parameters: a buffer per dtype, a leaf per parameter, and a count of its holders.

    Attributes:
        generation: rises whenever it gets a first holder. Its values cannot change while it has any.
    """

    def __init__(self, flats: Mapping[torch.dtype, Tensor], slots: Sequence[Slot]) -> None:
        self.flats = dict(flats)
        # each leaf has its own version counter
        self.leaves = [nn.Parameter(slot.view(self.flats).data) for slot in slots]
        self.addresses = [leaf.data_ptr() for leaf in self.leaves]
        self.holders = 0
        self.generation = 0


class Weights:
    """All trained parameters of a stage, in flat buffers per version; the newest is installed in the modules.

    Args:
        modules: (prefix, module) pairs; a parameter's full name is prefix + local name.
        exclude: full names of tied parameters that another worker owns.
        owners: secondary name of a tied parameter -> the name of its slot.
        unfreezable: full names of frozen parameters that get a slot anyway.

    Attributes:
        parameters: the modules' Parameter object of each slot.
        slot_of: every name of a trained parameter -> the number of its slot.
        views: slot -> the slot whose memory its parameter shares. The first slot's part of the buffer is unused.
        versions: the number of versions allocated, which is the peak needed at one time.
        frozen: full name -> parameter, for the parameters that are not trained.
        gradients: the gradient accumulated per slot since the last update, or None.
        gradient_buffers: each slot's place in the buckets of all-reduce, if there are any.
        pending: set while gradients are still arriving, in the order of the flat buffer (one dtype only); `pending(n)`
            blocks until the first n elements are there.
        late: whether a deferred update of the newest version is pending.
        copied: side stream -> the event after which it has finished reading the newest version. Writes wait for it.
    """

    def __init__(
        self,
        modules: Sequence[tuple[str, nn.Module]],
        *,
        exclude: frozenset[str] = frozenset(),
        owners: Mapping[str, str] = MappingProxyType({}),
        unfreezable: Collection[str] = (),
    ) -> None:
        refs = [ref for ref in parameter_refs(modules) if ref[0] not in exclude]
        trained = {id(parameter) for name, _, parameter in refs if parameter.requires_grad or name in unfreezable}
        self.slots = _lay_out([ref for ref in refs if id(ref[2]) in trained], owners)
        self.frozen = {owners.get(name, name): parameter for name, _, parameter in refs if id(parameter) not in trained}
        self._frozen_homes = {owners.get(name, name): home for name, home, _ in reversed(refs)}
        self.parameters: list[nn.Parameter] = [
            vars(module)["_parameters"][name] for module, name in (slot.homes[0] for slot in self.slots)
        ]
        numbers = {id(parameter): number for number, parameter in enumerate(self.parameters)}
        self.slot_of = {name: numbers[id(parameter)] for name, _, parameter in refs if id(parameter) in trained}
        self.slot_of |= {slot.name: number for number, slot in enumerate(self.slots)}
        self.device = _device_of(modules)
        flats = {
            dtype: torch.zeros(span.stop, dtype=dtype, device=self.device)
            for dtype, span in spans_of(self.slots).items()
        }
        self.views = {numbers[id(view)]: numbers[id(base)] for view, base in views_of_others(self.parameters)}
        self._places = [
            replace(slot, offset=self.slots[self.views.get(n, n)].offset) for n, slot in enumerate(self.slots)
        ]
        self._newest = self._installed = Version(flats, self._places)
        for parameter, leaf in zip(self.parameters, self._newest.leaves, strict=True):
            leaf.data.copy_(parameter.data)
            parameter.grad = None
            parameter.data = leaf.data
        self._kept: Version | None = None
        self._pinned = False  # whether the modules keep their version even if a newer one appears
        self._installing = Lock()
        self._deferred: DeferredUpdate | None = None
        self._free: list[Version] = []
        self.copied: dict[torch.cuda.Stream, torch.cuda.Event] = {}
        self.versions = 1
        self.pending: Callable[[int], object] | None = None
        self.gradients: list[Tensor | None] = [None] * len(self.slots)
        self.gradient_buffers: Sequence[Tensor] | None = None
        self._empty = True  # whether all gradients are None
        self._hooks: list[tuple[nn.Parameter, RemovableHandle]] = []
        self._hook_counts = Counter[int]()  # by slot

    def on_gradient(self, slot: int, hook: Callable[[Tensor], None]) -> None:
        """Call `hook(parameter)` whenever a backward has added to a slot's gradient, after the model's own hooks."""
        parameter = self.parameters[slot]
        trained = parameter.requires_grad
        parameter.requires_grad_()  # autograd refuses a hook on a frozen leaf
        self._hooks.append((parameter, parameter.register_post_accumulate_grad_hook(hook)))  # type: ignore[no-untyped-call]
        parameter.requires_grad_(trained)
        self._hook_counts[slot] += 1

    def has_users_hooks(self) -> bool:
        """Return whether a parameter has a gradient hook other than those of `on_gradient`."""
        return sum(len(table) for parameter in self.parameters for table in hook_tables(parameter)) > len(self._hooks)

    def has_users_post_hook(self, slot: int) -> bool:
        """Return whether a hook other than those of `on_gradient` sees a slot's accumulated gradient."""
        return len(self.parameters[slot]._post_accumulate_grad_hooks or ()) > self._hook_counts[slot]

    def accept_changes(self) -> None:
        """Take over the changes that the user's code has made to the parameters since the last step.

        Raises:
            UserError: a parameter has another shape or dtype.
        """
        for parameter in (*self.parameters, *self.frozen.values()):
            parameter.grad = None  # a backward in the user's code may have left a gradient
        self.reclaim()
        for parameter, handle in self._hooks:
            hooks = parameter._post_accumulate_grad_hooks
            if len(hooks) > 1:
                hooks[handle.id] = hooks.pop(handle.id)  # move heturun's hook after any that the user has added

    def close(self) -> None:
        """Leave the newest version in the modules, without the hooks of `on_gradient` and without gradients."""
        while self._hooks:
            self._hooks.pop()[1].remove()
        self._hook_counts.clear()
        for parameter in self.parameters:
            parameter.grad = None
        self._install(self._newest)

    def _install(self, version: Version) -> None:
        if version is not self._installed:
            self._installed = version
            for parameter, leaf in zip(self.parameters, version.leaves, strict=True):
                parameter.data = leaf

    # --- the newest version

    @property
    def newest(self) -> Version:
        """The version that forwards use and updates write to; reading it completes any deferred update."""
        self.reach()
        return self._newest

    @property
    def late(self) -> bool:
        return self._deferred is not None

    def change(self, change: ForParameters) -> None:
        """Apply `change` to all slots of the newest version: now, or on demand if its inputs are still arriving."""
        if self.pending is None:
            change(range(len(self.slots)))
        else:
            self._deferred = DeferredUpdate(len(self.slots), self._take_pending(), change)

    def _take_pending(self) -> ForParameters:
        """Consume `pending`, and return a function that waits for the data of the given slots."""
        wait_for = self.pending or (lambda count: None)
        self.pending = None
        stops = [slot.offset + slot.size for slot in self.slots]
        return lambda slots: wait_for(max((stops[slot] for slot in slots), default=0))

    def reach(self, slots: Collection[int] | None = None) -> float:
        """Complete the deferred update of these slots (default: all), and return the seconds spent waiting."""
        late = self._deferred
        if late is None:
            return 0.0
        waited_s = late.reach(range(len(self.slots)) if slots is None else slots)
        if late.is_over:
            self._deferred = None
        return waited_s

    def hold(self) -> Version:
        """Return a forward's version, which no update changes until `release`. Call `reach` before using a slot."""
        version = self._kept or self._newest
        version.generation += not version.holders
        version.holders += 1
        return version

    def keep(self) -> None:
        """Give forwards the present newest version, whatever updates follow, until the next `keep` or `drop`."""
        self.drop()
        self._kept = self.hold()

    def keep_blank(self) -> Version:
        """Like `keep`, but give forwards a separate, uninitialised version, and return it for the caller to fill."""
        self.drop()
        self._kept = self._spare()
        return self.hold()

    def drop(self) -> None:
        """Release the kept version, if there is one, and give forwards the newest again."""
        kept_version = self._kept
        self._kept = None
        if kept_version is not None:
            self.release(kept_version)

    def release(self, version: Version) -> None:
        """Release a version after its micro-batch's backward."""
        version.holders -= 1
        if version.holders == 0 and version is not self._newest:
            self._free.append(version)

    @contextmanager
    def installed(self, version: Version) -> Iterator[None]:
        """Make the modules use `version` instead of the newest, for a forward or its recomputation."""
        with self._installing:
            self._pinned = True
            self._install(version)
        try:
            yield
        finally:
            with self._installing:
                self._pinned = False
                self._install(self._newest)

    def stepping(self) -> AbstractContextManager[object]:
        """Return a context in which `parameters` may be written without invalidating the graphs of other versions."""
        if self.versions == 1:
            return nullcontext()
        return preserving_versions(self.parameters)

    def reclaim(self) -> None:
        """Move parameters that the model's code has rebound (`weight.data = ...`) back into the installed buffer.

        Version copies and synchronisers work on the buffer, and would miss every later update of such a parameter.

        Raises:
            UserError: the parameter has another shape or dtype now.
        """
        with self._installing:
            for index, (parameter, address) in enumerate(zip(self.parameters, self._installed.addresses, strict=True)):
                if parameter.data_ptr() == address:
                    continue
                slot = self.slots[index]
                if (parameter.shape, parameter.dtype) != (slot.shape, slot.dtype):
                    raise UserError(
                        f"{slot.name} was changed from {slot.dtype} {tuple(slot.shape)} to {parameter.dtype} "
                        f"{tuple(parameter.shape)}; set its final shape and dtype when the model is built"
                    )
                parameter.data = self._installed.leaves[index].data.copy_(parameter.data)

    def lend_gradients(self) -> None:
        """Before a backward, give the parameters the accumulated gradients to add to."""
        if self._empty:
            return
        for parameter, gradient in zip(self.parameters, self.gradients, strict=True):
            parameter.grad = gradient

    def collect_gradients(self) -> None:
        """After a backward, take the accumulated gradients back from the parameters."""
        gradients = self.gradients
        for index, parameter in enumerate(self.parameters):
            gradient = parameter.grad
            parameter.grad = None
            if gradient is not None and gradient.is_sparse:
                gradient = gradient.to_dense()
            gradients[index] = gradient
        self._empty = False

    def add_gradient(self, slot: int, gradient: Tensor) -> None:
        """Add a gradient of parameter `slot` that was computed elsewhere."""
        present = self.gradients[slot]
        self.set_gradient(slot, gradient if present is None else present.add_(gradient))

    def set_gradient(self, slot: int, gradient: Tensor) -> None:
        """Make this tensor the accumulated gradient of parameter `slot`."""
        self.gradients[slot] = gradient
        self._empty = False

    def all_gradients(self) -> list[Tensor | None]:
        """Wait until all gradients have arrived, and return `gradients`."""
        self._take_pending()(range(len(self.slots)))
        return self.gradients

    def forget_gradients(self) -> None:
        """Clear the accumulated gradients."""
        self.gradients[:] = [None] * len(self.slots)
        self._empty = True

    def wait_for_copy(self) -> None:
        """Make the GPU's further work wait for the side streams in `copied`. The host does not wait."""
        while self.copied:
            _, event = self.copied.popitem()
            torch.cuda.current_stream(self.device).wait_event(event)

    def make_writable(self) -> bool:
        """Copy the newest version if a micro-batch holds it, and return whether it was copied."""
        self.wait_for_copy()
        newest = self.newest
        if newest.holders == 0:
            return False
        version = self._spare()
        with torch.no_grad():
            for dtype, flat in version.flats.items():
                flat.copy_(newest.flats[dtype])
        with self._installing:
            self._newest = version
            if not self._pinned:
                self._install(version)
        return True

    def _spare(self) -> Version:
        if self._free:
            return self._free.pop()
        self.versions += 1
        return self.blank_version()

    def blank_version(self) -> Version:
        """Return new, uninitialised memory for all parameters."""
        flats = {dtype: torch.empty_like(flat) for dtype, flat in self._newest.flats.items()}
        return Version(flats, self._places)

    def current_frozen(self) -> dict[str, nn.Parameter]:
        """Return the modules' present frozen parameters, which an update of a teacher model may have replaced."""
        frozen = dict(self.frozen)
        for name in frozen:
            module, key = self._frozen_homes[name]
            if isinstance(parameter := module._parameters.get(key), nn.Parameter):
                frozen[name] = parameter
        return frozen

    def value(self, name: str) -> Tensor:
        """Return a view of a parameter's newest value, by its full name."""
        if name in self.frozen:
            return self.frozen[name].detach()
        slot = self.slot_of[name]
        self.reach([slot])
        return self._newest.leaves[slot].detach()


def _device_of(modules: Sequence[tuple[str, nn.Module]]) -> torch.device:
    for _, module in modules:
        for parameter in module.parameters():
            return parameter.device
    return torch.device("cpu")


def parameter_refs(modules: Iterable[tuple[str, nn.Module]]) -> Iterator[tuple[str, ParameterRef, nn.Parameter]]:
    """Yield (full name, reference, parameter) in module order, once for each name of a parameter."""
    for prefix, module in modules:
        for path, child in module.named_modules(remove_duplicate=False):
            for local, parameter in child._parameters.items():
                if parameter is not None:
                    yield f"{prefix}{path}.{local}" if path else f"{prefix}{local}", (child, local), parameter


def _lay_out(
    parameters: Iterable[tuple[str, ParameterRef, nn.Parameter]], owners: Mapping[str, str]
) -> tuple[Slot, ...]:
    """Return one slot per distinct parameter, in order."""
    homes: dict[int, list[ParameterRef]] = {}
    first: dict[int, tuple[str, nn.Parameter]] = {}
    for name, home, parameter in parameters:
        homes.setdefault(id(parameter), []).append(home)
        first.setdefault(id(parameter), (owners.get(name, name), parameter))
    slots: list[Slot] = []
    ends: dict[torch.dtype, int] = {}
    for key, (name, parameter) in first.items():
        size = parameter.numel()
        dtype = parameter.dtype
        offset = ends.get(parameter.dtype, 0)
        slots.append(Slot(name, tuple(homes[key]), parameter.shape, _dense_stride(parameter), dtype, offset, size))
        ends[dtype] = _padded(offset + size)
    return tuple(slots)


def spans_of(slots: Sequence[Slot]) -> dict[torch.dtype, slice]:
    """Return the elements that consecutive slots take in each dtype's buffer, with their padding."""
    spans: dict[torch.dtype, slice] = {}
    for slot in slots:
        start = spans[slot.dtype].start if slot.dtype in spans else slot.offset
        spans[slot.dtype] = slice(start, _padded(slot.offset + slot.size))
    return spans


def _padded(offset: int) -> int:
    """Round `offset` up to 16 elements (64 bytes in float32), for aligned SIMD and GPU access."""
    return math.ceil(offset / 16) * 16


def _dense_stride(parameter: Tensor) -> tuple[int, ...]:
    """Return the strides of a dense copy of the parameter, preserving `channels_last`."""
    return torch.empty_like(parameter, memory_format=torch.preserve_format).stride()
