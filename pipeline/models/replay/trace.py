"""Trace the example, and derive the `Plan`."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.errors import UserError
from pipeline.models.boundary import Tensors
from pipeline.models.python_reads import (
    CHECKING,
    KNOWN_LIBRARIES,
    NUMBER_READS,
    OTHER_READS,
    calling_packages,
    is_in_module,
)
from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.replay.batch import BatchFormat, Loss, loss_and_metrics
from pipeline.models.replay.carried import AttributeWatch, dependencies
from pipeline.models.replay.intercept import INTERCEPTED, Unit, checkpoint_region
from pipeline.models.replay.plan import END, Origin, Plan, Span
from pipeline.models.replay.run import Run
from pipeline.models.replay.shell import ModuleTree, Shell
from pipeline.models.replay.trial import Trial
from pipeline.models.tensor_access import GRAD_FLAGS, METADATA, function_name, tensors_in
from pipeline.torch_internals import has_storage

_ESCAPED = "a layer passes a tensor on through a hook, a list or a non-dataclass object instead of returning it"
_CUSTOM = "a custom autograd Function or a backward hook spans them"
_SELECTIONS = ("nonzero", "argwhere", "masked_select", "unique")  # the lengths of their results are values too
_NUMBERS = ("idx", "index", "_id", "number", "layer")  # endings of the attributes that only number a layer


class Tracer(Run):
    """Computes a whole forward in a trial, and records which tensors and weights are read where.

    Positions count the units in the order of this trace.

    Args:
        watched: the full names of the attributes whose reads and writes are to be recorded.

    Attributes:
        order: the units in the order of their first calls.
        calls: unit -> the positions at which it is called.
        last_read: origin -> the last position at which such a tensor is read.
        state_reads: full name of a parameter or buffer -> the positions at which code outside its unit uses it.
        spans: the positions that must not be separated.
        signatures: position -> what is computed there, and on which shapes.
        changed, temporary, assigned: as in `Plan`.
    """

    def __init__(self, trial: Trial, plan: Plan, watched: Collection[str] = ()) -> None:
        self._trial = trial
        self._tree = ModuleTree(trial.model, plan)
        super().__init__(Shell(self._tree, None, trial.conditions.device, trial.compute), plan, range(0))
        self.order: dict[str, int] = {}
        self.calls = defaultdict[str, set[int]](set)
        self.last_read: dict[Origin, int] = {}
        self.state_reads = defaultdict[str, set[int]](set)
        self.spans: set[Span] = set()
        self.signatures = defaultdict[int, list[Any]](list)
        self.changed: dict[str, tuple[str, Any]] = {}
        self.temporary: dict[str, tuple[str, Any]] = {}
        self.assigned: dict[str, int] = {}
        self._stop = END + 1
        self._unit: Unit | None = None  # the unit that is computing
        self._own: set[int] = set()  # ids of that unit's parameters and buffers
        self._watch = AttributeWatch(trial.model, watched, lambda: (self._position, self._unit))
        self._state = {name: home.tensor for name, home in self._tree.homes.items() if home.tensor is not None}
        self._names = {id(tensor): name for name, tensor in reversed(self._state.items())}
        self._origins: Any = WeakIdKeyDictionary()  # result of an event -> (origin, whether it had a graph)
        self._escaped: Any = WeakIdKeyDictionary()  # tensor made inside a unit -> its position
        self._storages: Any = WeakIdKeyDictionary()  # storage of a result -> its position
        self._derived: Any = WeakIdKeyDictionary()  # untracked tensor with a graph -> the position that it stems from
        self._foreign_uses = defaultdict[int, set[int]](set)  # id of a parameter outside the model -> positions
        self._may_branch = False  # whether the loss function itself has read a value
        self._may_branch_in_model = False  # whether a forward has, since the last unit
        self._within_reach: set[Origin] = set()  # the results held after such a read, since the last unit
        self._previous = 0  # the position of the last event
        self._regions: dict[Any, int] = {}  # frame of a torch.utils.checkpoint call -> the position at its start
        # All Python state at the start, and the part of it that is outside the units.
        self._before = self._outside = PythonState({})

    def trace(self, batches: BatchFormat, loss: Loss, example: Tensors) -> Tracer:
        """Run the forward, and return this tracer."""
        trial = self._trial
        self._before = PythonState(trial.probe.reachable.holders)
        self._outside = PythonState(_outside_units(trial.probe.reachable, self._tree))
        with trial.forward(), self._watch.watching():
            self(batches, loss, trial.on_device(example))
        self.changed = self._before.changes()
        if any(key == "problem_type" for _, key in self.changed.values()):
            self._plan.problem_type = getattr(getattr(trial.model, "config", None), "problem_type", None)
        if self.temporary:
            lasting = self._before.changes(Reachable(trial.model, {"loss": loss}).holders)
            self.temporary = {  # keys that are not names, such as the numbers of hooks, differ in the next forward
                name: (holder, key if isinstance(key, str) else None)
                for name, (holder, key) in self.temporary.items()
                if name not in lasting
            }
        for name, accesses in self._watch.accesses.items():
            if name in self._tree.homes:  # a buffer that is assigned anew
                self.state_reads[name].update(write.position for write in accesses if write.is_write)
        trial.probe.note_writes()
        for key in self._foreign_uses.keys() & trial.probe.written:
            name = trial.probe.reachable.tensors[key][0]
            positions = self._foreign_uses[key]
            self.spans.add(
                Span(min(positions), max(positions), f"the forward pass changes {name}, and all these layers use it")
            )
        self._regions = {}
        self._state = {}
        return self

    def follow_attributes(self) -> None:
        """Keep positions that a watched attribute connects on one stage, and send carried tensors to every stage."""
        for name, accesses in self._watch.accesses.items():
            followed = [] if name in self._tree.homes else accesses
            spans, is_carried = dependencies(name, followed, is_put_back=self._watch.is_put_back(name))
            self.spans.update(spans)
            writes = [write.position for write in accesses if write.is_write and write.unit is None]
            if writes and name not in self._tree.homes:
                self.assigned[name] = writes[-1]
            if is_carried:
                self._plan.carried.add(name)
                for tensor in tensors_in(self._watch.values[name]):
                    if tensor in self._origins:
                        self.last_read[self._origins[tensor][0]] = END

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function_name(function)
        tensors = tensors_in((args, kwargs))
        if self._inside:
            return self._inside_unit(name, tensors, lambda: function(*args, **kwargs))
        self._check_escaped(tensors)
        self._note_branch(name, tensors)
        if getattr(function, "__name__", "") in ("grad", "backward"):
            first = min((self._origins[source][0].position for source in tensors if source in self._origins), default=0)
            self._forbid(first, "the forward pass computes gradients, whose graph must be on one stage")
        state = self._random_state()
        events = len(self._events)
        result = super().__torch_function__(function, types, args, kwargs)
        self._check_registered(name, tensors, result)
        if len(self._events) == events and name not in METADATA:
            if not all(map(torch.equal, state, self._random_state())):
                self._plan.random_functions.add(name)
            sources = [self._source_of(tensor) for tensor in tensors if tensor.requires_grad]
            if sources:
                self._derived.update(dict.fromkeys(tensors_in(result), min(sources)))
        return result

    def _note_branch(self, name: str, tensors: Sequence[Tensor]) -> None:
        """Note what the loss could read on another path, if the program reads a value and so may take one."""
        is_masking = name == "__getitem__" and any(index.dtype is torch.bool for index in tensors[1:])
        selects = name in _SELECTIONS or is_masking or (name == "where" and len(tensors) == 1)
        reads = selects or name in (*NUMBER_READS, *OTHER_READS)
        if reads and calling_packages()[0] not in (*CHECKING, *KNOWN_LIBRARIES, "trl"):
            if is_in_module():
                self._may_branch_in_model = True
            else:
                self._may_branch = True
        if self._may_branch or self._may_branch_in_model:
            self._within_reach.update(origin for origin, _ in self._origins.values())

    def _random_state(self) -> list[Tensor]:
        device = self._shell.device
        return [torch.get_rng_state(), *([torch.cuda.get_rng_state(device)] if device.type == "cuda" else [])]

    def _inside_unit(self, name: str, tensors: Sequence[Tensor], compute: Callable[[], Any]) -> Any:
        """Note the tensors that reach a unit other than as arguments, for example through a cache or a closure."""
        reads_values = name not in METADATA and name not in GRAD_FLAGS
        for tensor in tensors:
            if id(tensor) not in self._own and reads_values:
                self._note_use(tensor)
            if tensor in self._origins:
                self._read_result(tensor, metadata_only=not reads_values)
            elif tensor in self._escaped:
                self._forbid(self._escaped[tensor], _ESCAPED)
        result = compute()
        self._check_registered(name, tensors, result)
        for tensor in tensors_in(result):
            if not any(tensor is argument for argument in tensors) and not self._is_tracked(tensor):
                self._escaped.setdefault(tensor, self._position)
        return result

    def _note_use(self, tensor: Tensor) -> bool:
        """Record the use of a tensor that existed before the forward; return whether it is the model's state."""
        if id(tensor) in self._names:
            self.state_reads[self._names[id(tensor)]].add(self._position)
        elif isinstance(tensor, nn.Parameter):
            self._foreign_uses[id(tensor)].add(self._position)
        return id(tensor) in self._names

    def _check_registered(self, name: str, tensors: Sequence[Tensor], result: Any) -> None:
        for tensor in tensors:
            if isinstance(tensor, nn.Parameter) and id(tensor) not in self._names and tensor.requires_grad:
                known = self._trial.probe.reachable.tensors.get(id(tensor), ("",))[0]
                if any(output.grad_fn is not None for output in tensors_in(result)) and (known or self._unit is None):
                    raise _foreign_parameter(known, name if self._unit is None else self._unit.path)

    def _check_escaped(self, tensors: Iterable[Tensor]) -> None:
        """Forbid cuts after a unit whose tensor escaped untracked: later stages would run this code without it."""
        for tensor in tensors:
            if tensor in self._escaped and tensor not in self._origins and id(tensor) not in self._names:
                self.spans.add(Span(self._escaped[tensor], END, _ESCAPED))

    def _source_of(self, tensor: Tensor) -> int:
        """Return the position that an untracked tensor with a graph stems from, such as a custom Function's result."""
        if tensor in self._derived:
            return int(self._derived[tensor])
        return int(self._storages.get(_storage(tensor), self._previous))

    @override
    def _position_of(self, unit: Unit) -> int:
        self._may_branch_in_model = False
        self._within_reach.clear()
        position = self.order.setdefault(unit.path, len(self.order))
        self.calls[unit.path].add(max(position, self._position))
        return position

    @override
    def _advance(self, position: int, arguments: Sequence[Any]) -> None:
        if len(self.order) == 1:  # looking at all state at every unit would take quadratic time
            self.temporary |= {
                name: change for name, change in self._before.changes().items() if change[1] not in INTERCEPTED
            }
        self.temporary |= self._outside.changes()
        super()._advance(position, arguments)

    @override
    def _compute(self, unit: Unit, call: Callable[[], Any]) -> tuple[Any, list[Any], list[Any]]:
        def call_and_watch() -> Any:
            before = _attribute_tensors(unit.module)
            self._own = {id(tensor) for tensor in (*unit.module.parameters(), *unit.module.buffers())}
            self._unit = unit
            with self:
                result = call()
            self._unit = None
            homes = self._plan.attributes.setdefault(unit.path, [])
            after = _attribute_tensors(unit.module).items()
            homes += [home for home, tensor in after if tensor is not before.get(home) and home not in homes]
            return result

        outcome = super()._compute(unit, call_and_watch)
        self.temporary |= self._outside.changes()
        return outcome

    @override
    def _read(self, tensors: Sequence[Tensor], name: str) -> None:
        self._check_escaped(tensors)
        unit = self._shell.interceptor.units.get(name) if self._inside else None
        shapes = [(tensor.shape, tensor.dtype, tensor.requires_grad) for tensor in tensors]
        self.signatures[self._position].append((name if unit is None else _signature(unit), shapes))
        for tensor in tensors:
            if (
                not self._note_use(tensor)
                and tensor.requires_grad
                and tensor not in self._origins
                and not isinstance(tensor, nn.Parameter)
            ):
                self._forbid(self._source_of(tensor), _CUSTOM)
            if tensor in self._origins:
                self._read_result(tensor)
        # A checkpoint call reads `requires_grad` of its arguments before its region starts.
        region = None if name == "requires_grad" else checkpoint_region()
        if region is not None:  # the backward pass recomputes the whole region
            self._plan.recomputes = True
            self._forbid(self._regions.setdefault(region, self._position), "torch.utils.checkpoint spans them")
        self._previous = self._position

    def _read_result(self, tensor: Tensor, *, metadata_only: bool = False) -> None:
        origin, had_graph = self._origins[tensor]
        if not metadata_only:
            self.last_read[origin] = max(self.last_read[origin], self._position)
        if not had_graph and tensor.grad_fn is not None and not tensor._version:  # a custom Function returned it
            self._forbid(origin.position, _CUSTOM)

    @override
    def _track(self, tensor: Tensor, origin: Origin, *, real: bool = True) -> None:
        super()._track(tensor, origin)
        self._origins[tensor] = origin, tensor.grad_fn is not None
        self._storages[_storage(tensor)] = origin.position
        self.last_read.setdefault(origin, -1)

    def _forbid(self, since: int, reason: str) -> None:
        if since < self._position:
            self.spans.add(Span(since, self._position, reason))

    @override
    def _finish(self, result: Any) -> tuple[Tensor, ...]:
        self._note_branch("", ())
        self.last_read |= dict.fromkeys(self._within_reach, END)
        names = tuple(loss_and_metrics(result)[1])
        self._plan.metrics = names if self._trial.model.training or not self._plan.metrics else self._plan.metrics
        return super()._finish(result)


def _storage(tensor: Tensor) -> object:
    return tensor.untyped_storage() if has_storage(tensor) else tensor


def _attribute_tensors(module: nn.Module) -> dict[tuple[str, str], Tensor]:
    return {
        (path, name): value
        for path, part in module.named_modules()
        for name, value in vars(part).items()
        if isinstance(value, Tensor)
    }


def _outside_units(reachable: Reachable, tree: ModuleTree) -> dict[str, Any]:
    """Return the holders of Python state, except the attributes of units and torch's own tables in modules."""
    internal = set(vars(nn.Module()))
    skipped = {id(vars(part)) for unit in tree.interceptor.units.values() for part in unit.parts}
    for _, part in reachable.modules.values():
        skipped.update(map(id, map(vars(part).get, internal)))
    return {name: holder for name, holder in reachable.holders.items() if id(holder) not in skipped}


def _signature(unit: Unit) -> Any:
    """Return what a unit's cost depends on: the classes, shapes and options of its parts, but not its number."""

    def options(part: nn.Module) -> list[Any]:
        plain = (
            (key, value) for key, value in vars(part).items() if isinstance(value, bool | int | str | tuple | None)
        )
        return [(key, value) for key, value in plain if not isinstance(value, int) or not key.endswith(_NUMBERS)]

    def shapes(part: nn.Module) -> list[Any]:
        tensors = (*part._parameters.values(), *part._buffers.values())
        return [(tensor.shape, tensor.dtype, tensor.requires_grad) for tensor in tensors if tensor is not None]

    return [(type(part), repr(options(part)), shapes(part), len(part._forward_hooks)) for part in unit.parts]


def _foreign_parameter(parameter: str, place: str) -> UserError:
    return UserError(
        f"the forward pass uses a trainable parameter {f'({parameter}) ' if parameter else ''}in {place} that is not "
        "registered in the model; access the model through the loss function's `model` argument, and freeze any "
        "parameters outside it (with heturun.cut or --launcher threads, a copy of the model is trained, but "
        "closures and globals still refer to the original)"
    )
