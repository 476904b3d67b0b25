"""Derive the `Plan` of a model: from its traces, or as one block if it trains on one stage."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence

import torch
from torch import nn

from pipeline.errors import UserError, attempt
from pipeline.models.boundary import Tensors
from pipeline.models.forward_code import may_recompute
from pipeline.models.replay.batch import BatchFormat, Loss
from pipeline.models.replay.plan import END, EXTRA_STATE, Contents, Plan, Span
from pipeline.models.replay.shell import ModuleTree, homes_of
from pipeline.models.replay.trace import Tracer
from pipeline.models.replay.trial import Trial, explained
from pipeline.models.replay.units import find_units, has_extra_state, held_tensors
from pipeline.models.tensor_access import views_of_others
from pipeline.torch_internals import NormBase

Positions = dict[str, set[int]]  # a unit's path, or a parameter's or buffer's full name -> its positions
Trace = Callable[..., Tracer]


def single_block(model: nn.Module) -> Plan:
    """Return the plan of a model that is not cut. Its units are still seeded, and compiled, one by one."""
    plan = Plan(find_units(model), starts=[0], is_traced=False, recomputes=may_recompute(model), evaluation_error="")
    plan.positions = {path: position for position, path in enumerate(plan.units)}
    _assign_state(ModuleTree(model, plan), {}, {})
    return plan


def empty_plan(model: nn.Module, *, levels: bool) -> Plan:
    """Return what is known of a model before it is traced."""
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    views = [(names[id(base)], names[id(view)]) for view, base in views_of_others(model.parameters())]
    return Plan(find_units(model, levels=levels), views=views)


def make_plan(plan: Plan, trial: Trial, batches: BatchFormat, loss: Loss, example: Tensors, *, evaluates: bool) -> Plan:
    """Trace the model of a trial, and return its `empty_plan` completed.

    Args:
        evaluates: whether the model may be evaluated. Otherwise evaluation mode is traced only to find the units that
            training has skipped, as LayerDrop does.
    """

    def trace(watched: Collection[str] = ()) -> Tracer:
        trial.reseed(0)
        return Tracer(trial, plan, watched).trace(batches, loss, example)

    while True:
        known = set(plan.random_functions)
        tracers = _trace_training(trial, plan, trace)
        training = tracers[0]
        if evaluates or len(training.order) < len(plan.units):
            evaluation = attempt(lambda: _trace_evaluation(trial, trace))
            error = str(evaluation) if isinstance(evaluation, UserError) else ""
            plan.evaluation_error = error if evaluates else None
            tracers = tracers if isinstance(evaluation, UserError) else [evaluation, *tracers]
        if plan.random_functions == known:  # else the first calls of new random functions were not yet events
            break
    trial.reset()
    _divide(ModuleTree(trial.model, plan), tracers, trial.probe.written)
    _find_repeats(plan, training)
    return plan


def _trace_training(trial: Trial, plan: Plan, trace: Trace) -> list[Tracer]:
    """Trace one forward; or two in a row, if it leaves something behind for the next."""
    trial.reset()
    first = trace()
    inside = tuple(f"{path}." for path in plan.units)
    state = {home.name for home in homes_of(trial.model)}
    buffers = dict(trial.model.named_buffers())
    plan.written = {name for name, tensor in held_tensors(trial.model) if id(tensor) in trial.probe.written} - state
    plan.written_state = {
        f"{path}.{name}".removeprefix(".")
        for path, module in trial.model.named_modules()
        for name, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False))
        if id(tensor) in trial.probe.written and not isinstance(module, NormBase)
    } & state
    changing = [
        name
        for name, tensor in held_tensors(trial.model)
        if name in plan.written
        or (name not in state and name.startswith(inside) and name in first.changed and name in buffers)
    ]
    if not first.changed and not changing:
        return [first]
    trial.reset()
    first = trace(first.changed)
    before = {name: tensor.clone() for name, tensor in held_tensors(trial.model) if name in changing}
    second = trace(first.changed)
    second.follow_attributes()
    after = held_tensors(trial.model)
    counters = {name for name, tensor in after if name in before and not torch.equal(tensor, before[name])}
    plan.counters = {name for name in counters if name.startswith(inside)}
    plan.carried |= counters - plan.counters
    return [first, second]


def _trace_evaluation(trial: Trial, trace: Trace) -> Tracer:
    remedy = "make the loss function work after model.eval() and without gradients, or disable evaluation"
    with explained(f"the loss of {type(trial.model).__name__} fails in evaluation mode", remedy):
        trial.reset(training=False)
        return trace()


def _divide(tree: ModuleTree, tracers: Sequence[Tracer], written: Collection[int]) -> None:
    """Complete the plan: merge the traces, find the possible cuts, and give the state to the blocks."""
    plan = tree.plan
    order = _merged_order([list(tracer.order) for tracer in tracers])
    plan.positions = {path: position for position, path in enumerate(order)}
    calls = defaultdict[str, set[int]](set)
    reads = defaultdict[str, set[int]](set)
    spans: set[Span] = set()
    for tracer in tracers:
        moved = {-1: -1, 0: 0, END: END} | _running_maximum(tracer.order, plan.positions)
        for origin, position in tracer.last_read.items():
            key = origin._replace(position=moved[origin.position])
            plan.last_read[key] = max(plan.last_read.get(key, -1), moved[position])
        for merged, traced in ((calls, tracer.calls), (reads, tracer.state_reads)):
            for name, positions in traced.items():
                merged[name].update(moved[position] for position in positions)
        spans |= {Span(moved[start], moved[stop], reason) for start, stop, reason in tracer.spans}
        plan.assigned |= {name: moved[position] for name, position in tracer.assigned.items()}
        plan.changed |= tracer.changed
        plan.temporary |= tracer.temporary
    changing = {name for name, home in tree.homes.items() if home.identity in written or name in plan.changed}
    spans |= set(_state_spans(tree, calls, reads, changing))
    for path in (path for path in plan.units if path in plan.changed):
        spans.add(Span(0, END, f"the forward pass replaces {path}; run the model once before training"))
    spans = {span._replace(stop=min(span.stop, len(order) - 1)) for span in spans}
    plan.joined = sorted((span for span in spans if span.start < span.stop), key=lambda s: (s.start - s.stop, s))
    inside = {cut for start, stop in {span[:2] for span in plan.joined} for cut in range(start + 1, stop + 1)}
    plan.starts = [0, *(cut for cut in range(1, len(order)) if cut not in inside)]
    _assign_state(tree, calls, reads)


def _merged_order(orders: Sequence[list[str]]) -> list[str]:
    """Merge the orders of the modes: a unit that only a later mode calls goes after its predecessor in that mode."""
    merged = list(orders[0])
    for order in orders[1:]:
        for index, path in enumerate(order):
            if path not in merged:
                merged.insert(merged.index(order[index - 1]) + 1 if index else 0, path)
    return merged


def _running_maximum(order: Iterable[str], positions: dict[str, int]) -> dict[int, int]:
    """Map a trace's positions to the plan's positions; like a run's position, they never decrease."""
    moved = {}
    latest = 0
    for index, path in enumerate(order):
        moved[index] = latest = max(latest, positions[path])
    return moved


def _state_spans(tree: ModuleTree, calls: Positions, reads: Positions, changing: set[str]) -> Iterable[Span]:
    """Yield the uses of what cannot live in two blocks: a unit's buffer, and any state that the forward changes."""
    uses = defaultdict[int | str, set[int]](set)
    for path, positions in calls.items():
        for home in homes_of(tree.model.get_submodule(path), path):
            uses[home.identity] |= positions
    for name, positions in reads.items():
        if name in tree.homes and (tree.homes[name].identity in uses or name in changing):
            uses[tree.homes[name].identity] |= positions
    for names in tree.plan.views:
        positions = set[int]().union(*(uses[tree.homes[name].identity] | reads[name] or {0} for name in names))
        yield Span(min(positions), max(positions), f"{' and '.join(names)} are two Parameters that share memory")
    for name, home in tree.homes.items():
        if (home.is_buffer or name in changing) and (positions := uses.pop(home.identity, set())):
            what = f"the forward pass changes {name}" if name in changing else f"{name} is a buffer"
            yield Span(min(positions), max(positions), f"{what}, and all these layers use it")


def _assign_state(tree: ModuleTree, calls: Positions, reads: Positions) -> None:
    """Give every unit, parameter and persistent buffer to the blocks that use it; what is unused joins a neighbour.

    Extra state outside the units goes to the last block, which runs all of the code outside the units.
    """
    plan = tree.plan
    model = tree.model
    homes = tree.homes

    def blocks_of(positions: Iterable[int]) -> list[int]:
        return sorted({bisect_right(plan.starts, position) - 1 for position in positions})

    units: list[list[str]] = [[] for _ in plan.starts]
    holders = defaultdict[int | str, set[int]](set)  # identity of a tensor -> the blocks that have it
    blocks = [0]
    for path in plan.units:
        blocks = blocks_of(calls[path]) if path in calls else blocks[:1]
        for block in blocks:
            units[block].append(path)
            for home in homes_of(model.get_submodule(path), path):
                holders[home.identity].add(block)
    readers = {}
    for name in (name for name in reads if name in homes and reads[name]):
        readers[homes[name].identity] = blocks_of(reads[name])
        if len(readers[homes[name].identity]) > 1 and homes[name].is_buffer:
            readers[homes[name].identity] = [0]
            plan.shared_buffers.append(name)
    outer = tree.outer_modules
    tensors: list[list[str]] = [[] for _ in plan.starts]
    for name, home in homes.items():
        unread = []
        if name.rpartition(".")[0] in outer:
            unread = [min(holders[home.identity], default=0)]
        for block in readers.get(home.identity, unread):
            tensors[block].append(name)
    tensors[-1] += [f"{path}.{EXTRA_STATE}".lstrip(".") for path, module in outer.items() if has_extra_state(module)]
    plan.contents = [Contents(tuple(paths), tuple(names)) for paths, names in zip(units, tensors, strict=True)]


def _find_repeats(plan: Plan, tracer: Tracer) -> None:
    """Find the blocks, other than the first and the last, that compute the same as an earlier one."""
    signatures: list[list[object]] = [[] for _ in plan.starts]
    for index, position in _running_maximum(tracer.order, plan.positions).items():
        signatures[bisect_right(plan.starts, position) - 1] += tracer.signatures[index]
    first: dict[str, int] = {}
    for block, signature in enumerate(signatures[1:-1], 1):
        if signature and first.setdefault(repr(signature), block) != block:
            plan.repeats[block] = first[repr(signature)]
