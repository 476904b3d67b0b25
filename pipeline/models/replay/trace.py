"""Trace the example in training and in evaluation mode, and derive the `Plan`."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
import torch.utils.checkpoint
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.errors import UserError
from pipeline.models.replay import tape
from pipeline.models.replay.batch import BatchFormat, Loss, loss_and_metrics
from pipeline.models.replay.plan import Contents, Origin, Plan
from pipeline.models.replay.run import END, METADATA, Run, function_name
from pipeline.models.replay.shell import Shell, Unit
from pipeline.models.replay.units import alias, copy_modules, find_units, named_state


class Tracer(Run):
    """Computes a whole forward, and records which tensors and weights are read where.

    Positions count the units in the order of this trace.

    Attributes:
        order: the units in the order of their first calls.
        calls: unit -> the positions at which it is called.
        last_read: origin -> the last position at which such a tensor is read.
        state_reads: full name of a parameter or buffer -> the positions at which code outside the units reads it.
        written: the full names of the buffers that such code changes.
        uncuttable: (a, b) such that there must be no cut after position a and up to b.
    """

    def __init__(self, shell: Shell, plan: Plan) -> None:
        super().__init__(shell, plan, 0, len(plan.starts))
        self.order: dict[str, int] = {}
        self.calls = defaultdict[str, set[int]](set)
        self.last_read: dict[Origin, int] = {}
        self.state_reads = defaultdict[str, set[int]](set)
        self.written: set[str] = set()
        self.uncuttable: set[tuple[int, int]] = set()
        self._state = {name: (tensor, tensor._version) for name, tensor in named_state(shell.model)}
        self._names = {id(tensor): name for name, (tensor, _) in reversed(self._state.items())}
        self._origins: Any = WeakIdKeyDictionary()  # result of an event -> (origin, whether it had a graph)
        self._escaped: Any = WeakIdKeyDictionary()  # tensor made inside a unit -> its position
        self._storages: dict[int, int] = {}  # address of a result's storage -> its position
        self._derived: Any = WeakIdKeyDictionary()  # untracked tensor with a graph -> the position that it stems from
        self._previous = 0  # the position of the last event
        self._regions: dict[Any, int] = {}  # frame of a torch.utils.checkpoint call -> the position at its start

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, function_name(function)
        tensors = tape.tensors_in((args, kwargs))
        if self._inside:
            return self._inside_unit(name, tensors, lambda: function(*args, **kwargs))
        self._check_escaped(tensors)
        if name in ("grad", "backward"):  # these walk the graph, which must be on one stage
            self._forbid(min((self._origins[t][0].position for t in tensors if t in self._origins), default=0))
        state, events = torch.get_rng_state(), len(self._events)
        result = super().__torch_function__(function, types, args, kwargs)
        if len(self._events) == events and name not in METADATA:
            if not torch.equal(state, torch.get_rng_state()):
                self._plan.random_functions.add(name)
            sources = [self._source_of(tensor) for tensor in tensors if tensor.requires_grad]
            self._derived.update(dict.fromkeys(tape.tensors_in(result), min(sources)) if sources else {})
        return result

    def _inside_unit(self, name: str, tensors: Sequence[Tensor], compute: Callable[[], Any]) -> Any:
        """Note the tensors that reach a unit other than as arguments, for example through a cache or an attribute."""
        for tensor in tensors:
            if tensor in self._origins:
                self._read_result(tensor, metadata_only=name in METADATA)
            elif tensor in self._escaped:
                self._forbid(self._escaped[tensor])
        result = compute()
        for tensor in tape.tensors_in(result):
            if not any(tensor is each for each in tensors) and not self._is_tracked(tensor):
                self._escaped.setdefault(tensor, self._position)
        return result

    def _check_escaped(self, tensors: Iterable[Tensor]) -> None:
        """Every later stage would run this code too, and lack a tensor that has left a unit unseen."""
        for tensor in tensors:
            if tensor in self._escaped and tensor not in self._origins:
                self.uncuttable.add((self._escaped[tensor], END))

    def _source_of(self, tensor: Tensor) -> int:
        """Return the position that an untracked tensor with a graph stems from, such as a custom Function's result."""
        if tensor in self._derived:
            return int(self._derived[tensor])
        return self._storages.get(_address(tensor), self._previous)

    def _position_of(self, unit: Unit) -> int:
        position = self.order.setdefault(unit.path, len(self.order))
        self.calls[unit.path].add(max(position, self._position))
        return position

    def _compute(self, unit: Unit, call: Callable[[], Any]) -> tuple[Any, list[Any], list[Any]]:
        def call_and_watch() -> Any:
            before = _attribute_tensors(unit.module)
            with self:
                result = call()
            homes = self._plan.attributes.setdefault(unit.path, [])
            after = _attribute_tensors(unit.module).items()
            homes += [home for home, tensor in after if tensor is not before.get(home) and home not in homes]
            return result

        return super()._compute(unit, call_and_watch)

    def _read(self, tensors: Sequence[Tensor], name: str) -> None:
        self._check_escaped(tensors)
        for tensor in tensors:
            if id(tensor) in self._names:
                self.state_reads[self._names[id(tensor)]].add(self._position)
            elif isinstance(tensor, nn.Parameter) and tensor.requires_grad:
                raise _foreign_parameter(name)
            elif tensor.requires_grad and tensor not in self._origins:
                self._forbid(self._source_of(tensor))
            if tensor in self._origins:
                self._read_result(tensor)
        region = _checkpoint_region()
        if region is not None:  # its backward runs all of it again
            self._plan.recomputes = True
            self._forbid(self._regions.setdefault(region, self._position))
        self._previous = self._position

    def _read_result(self, tensor: Tensor, *, metadata_only: bool = False) -> None:
        origin, had_graph = self._origins[tensor]
        if not metadata_only:
            self.last_read[origin] = max(self.last_read[origin], self._position)
        if not had_graph and tensor.grad_fn is not None and not tensor._version:  # a custom Function returned it
            self._forbid(origin.position)

    def _track(self, tensor: Tensor, origin: Origin, *, real: bool = True) -> None:
        super()._track(tensor, origin)
        self._origins[tensor] = origin, tensor.grad_fn is not None
        self._storages[_address(tensor)] = origin.position
        self.last_read.setdefault(origin, -1)

    def _forbid(self, since: int) -> None:
        if since < self._position:
            self.uncuttable.add((since, self._position))

    def _finish(self, result: Any) -> tuple[Tensor, ...]:
        self._plan.metrics = tuple(loss_and_metrics(result)[1])
        for name, tensor in named_state(self._shell.model):
            before, version = self._state.get(name, (None, 0))
            if tensor is not before or tensor._version != version:
                self.written.add(name)
        return super()._finish(result)


def _address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided else id(tensor)


def _attribute_tensors(module: nn.Module) -> dict[tuple[str, str], Tensor]:
    return {
        (path, name): value
        for path, part in module.named_modules()
        for name, value in vars(part).items()
        if isinstance(value, Tensor)
    }


def _checkpoint_region() -> Any:
    """Return the frame of the outermost torch.utils.checkpoint call in progress, or None."""
    frame: Any = sys._getframe()
    region = None
    while frame is not None:
        if (
            frame.f_code.co_filename == torch.utils.checkpoint.__file__
            and frame.f_code.co_name != "checkpoint_sequential"
        ):
            region = frame
        frame = frame.f_back
    return region


def _foreign_parameter(name: str) -> UserError:
    return UserError(
        f"the forward uses a trainable parameter in {name} that is not registered in the model, or reaches it through "
        "a global or a closure; use the `model` argument of the loss function, and freeze what is not part of it"
    )


def make_plan(template: nn.Module, batches: BatchFormat, loss: Loss) -> Plan:
    """Trace throwaway copies of the model, and return the plan."""
    plan = Plan(find_units(template))
    trace = partial(_trace, template, plan, batches, loss)
    tracers = [trace(training=False), trace(training=True)]
    if plan.random_functions:  # their first calls were not yet events
        tracers = [trace(training=False), trace(training=True)]
    order = _merged_order([list(tracer.order) for tracer in tracers])
    plan.positions = {path: position for position, path in enumerate(order)}
    calls, reads = defaultdict[str, set[int]](set), defaultdict[str, set[int]](set)
    uncuttable: set[tuple[int, int]] = set()
    for tracer in tracers:
        moved = {-1: -1, 0: 0, END: END} | _running_maximum(tracer.order, plan.positions)
        for origin, position in tracer.last_read.items():
            key = origin._replace(position=moved[origin.position])
            plan.last_read[key] = max(plan.last_read.get(key, -1), moved[position])
        for found, traced in ((calls, tracer.calls), (reads, tracer.state_reads)):
            for name, positions in traced.items():
                found[name].update(moved[position] for position in positions)
        uncuttable |= {(moved[start], moved[stop]) for start, stop in tracer.uncuttable}
    uncuttable |= _buffer_spans(template, plan, calls, reads, {name for each in tracers for name in each.written})
    cuts = [cut for cut in range(1, len(order)) if not any(start < cut <= stop for start, stop in uncuttable)]
    plan.starts = [0, *cuts]
    _assign_state(template, plan, calls, reads)
    return plan


def _trace(template: nn.Module, plan: Plan, batches: BatchFormat, loss: Loss, training: bool) -> Tracer:
    model = copy_modules(template, alias)
    units = {path: model.get_submodule(path) for path in plan.units}
    holders = {name: model.get_submodule(name.rpartition(".")[0]) for name, _ in named_state(model)}
    shell = Shell(template, plan, units, holders, device=torch.device("cpu"))
    shell.model.train(training)
    tracer = Tracer(shell, plan)
    with torch.enable_grad():
        tracer(batches, loss, tuple(tensor.clone() for tensor in batches.example))
    return tracer


def _merged_order(orders: Sequence[list[str]]) -> list[str]:
    """Merge the orders of the modes: a unit that only a later one calls goes after its predecessor there."""
    merged = list(orders[0])
    for order in orders[1:]:
        for index, path in enumerate(order):
            if path not in merged:
                merged.insert(merged.index(order[index - 1]) + 1 if index else 0, path)
    return merged


def _running_maximum(order: Iterable[str], positions: dict[str, int]) -> dict[int, int]:
    """Map a trace's positions to those of the plan; like a run's position, they never decrease."""
    moved, latest = {}, 0
    for index, path in enumerate(order):
        moved[index] = latest = max(latest, positions[path])
    return moved


def _buffer_spans(
    template: nn.Module, plan: Plan, calls: dict[str, set[int]], reads: dict[str, set[int]], written: set[str]
) -> set[tuple[int, int]]:
    """Return the ranges that must stay in one block, because a persistent buffer cannot live in two."""
    uses = defaultdict[int, set[int]](set)
    for path, positions in calls.items():
        for _, tensor in named_state(template.get_submodule(path)):
            uses[id(tensor)] |= positions
    state = dict(named_state(template))
    for name, positions in reads.items():
        if id(state[name]) in uses or name in written:
            uses[id(state[name])] |= positions
    parameters = {id(parameter) for parameter in template.parameters()}
    return {(min(each), max(each)) for key, each in uses.items() if key not in parameters}


def _assign_state(template: nn.Module, plan: Plan, calls: dict[str, set[int]], reads: dict[str, set[int]]) -> None:
    """Give every unit, parameter and persistent buffer to the blocks that use it; what is unused joins a neighbour."""

    def blocks_of(positions: Iterable[int]) -> list[int]:
        return sorted({sum(start <= position for start in plan.starts) - 1 for position in positions})

    units: list[list[str]] = [[] for _ in plan.starts]
    holders = defaultdict[int, set[int]](set)  # id of a tensor -> the blocks that have it
    blocks = [0]
    for path in plan.units:
        blocks = blocks_of(calls[path]) if path in calls else blocks[:1]
        for block in blocks:
            units[block].append(path)
            for _, tensor in named_state(template.get_submodule(path)):
                holders[id(tensor)].add(block)
    state, readers = dict(named_state(template)), {}
    for name, positions in reads.items():
        readers[id(state[name])] = blocks_of(positions)
        if len(readers[id(state[name])]) > 1 and not isinstance(state[name], nn.Parameter):
            readers[id(state[name])] = [0]
            plan.shared_buffers.append(name)
    inside = {id(part) for path in plan.units for part in template.get_submodule(path).modules()}
    tensors: list[list[str]] = [[] for _ in plan.starts]
    for name, tensor in state.items():
        loose = id(template.get_submodule(name.rpartition(".")[0])) not in inside
        unread = sorted(holders[id(tensor)])[:1] or [0] if loose else []
        for block in readers.get(id(tensor), unread):
            tensors[block].append(name)
    plan.contents = [Contents(tuple(paths), tuple(names)) for paths, names in zip(units, tensors, strict=True)]
