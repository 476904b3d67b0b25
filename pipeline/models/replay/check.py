"""Compare a model in stages with the whole model, on the example, before it trains.

Both run two training forwards in a row, and one in evaluation mode, with the same dropout masks. The losses and the
results of all units must agree. No backward runs, since that would need all activations at once. Instead the paths
from the loss to each parameter are counted in the two autograd graphs: with equal values, a gradient can differ only
if a path is lost or added. Nor may the graphs of the two forwards share a node, unless the whole model's do.

State that the loss writes on a later stage may matter only late in a run, as a count of steps in a schedule does. So
the earlier stages must compute the same with that state extrapolated as with its first value, which they keep.
"""

import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.core.host_data import is_host_data
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt
from pipeline.models.boundary import Tensors
from pipeline.models.global_rng import seeded
from pipeline.models.layered import block_seed
from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.replay.blocks import Instance, Recipe, Segment
from pipeline.models.replay.errors import CannotCut
from pipeline.models.replay.intercept import Unit, UnitSeeds
from pipeline.models.replay.loss_state import Name, Places, describe, extrapolated
from pipeline.models.replay.trial import Trial, explained, trial_of, without_collectives
from pipeline.models.replay.units import COPY_REMEDY
from pipeline.models.tensor_access import autograd_graph, tensors_in
from pipeline.torch_internals import DisableTorchFunction, has_storage, tree_map_only

logger = get_logger(__name__)

TOLERANCE = 1e-4  # relative to a value's norm, as are the next two tolerances
TF32_TOLERANCE = 1e-2
HALF_TOLERANCE = 5e-2
NOISE = 10  # this multiple of the difference between two runs of the whole model is tolerated, up to HALF_TOLERANCE
FOLD = 251  # values compared per result; a prime, so that a row, which may sum to 0, is spread over them
PRIME = 2**61 - 1  # modulus of the path counts
TRIED_CUTS = 8  # most cuts that are checked in search of one that works
REMEDY = (
    "make its layers pass tensors only as arguments and results, not through a store of their own, and draw random "
    "numbers with torch"
)
NAMED_WRITES = 8  # most values of a loss's state that are tried one by one
LATER_CALLS = (59, 15 * 720_720 - 1)  # counts of calls, each just before a multiple of many periods
ALTERNATIVE = "the model as a list of blocks"


@dataclass
class Outcome:
    """What one forward has computed.

    Attributes:
        results: (a unit's path, the number of its call) -> place in its result -> folded values, in order of the calls.
        calls: how often each unit was called.
        paths: the number of paths from the loss to each parameter.
        crosses_forwards: whether the loss depends on a result of the other forward.
    """

    results: dict[tuple[str, int], dict[int, Tensor]] = field(default_factory=dict)
    calls: Counter[str] = field(default_factory=Counter)
    loss: Tensor = field(init=False)
    paths: dict[str, int] = field(default_factory=dict)
    crosses_forwards: bool = False


def check_cut(recipe: Recipe, starts: Sequence[int], *, original: nn.Module | None = None) -> UserError | None:
    """Run the model whole, and in stages that begin with the blocks `starts`.

    Args:
        original: the module that the recipe's template is a copy of; it is the reference.

    Returns:
        The error with which the stages fail in evaluation mode, if they do.

    Raises:
        UserError: the stages fail in training mode.
    """
    _check_late_writes(recipe, starts)
    compare = partial(_compare, recipe, starts, original)
    try:
        compare(training=True)
    except CannotCut as error:
        if error.general_remedy != REMEDY or len(starts) == 1:
            raise
        raise cannot_cut(error.problem, working_partition(recipe)) from error
    if recipe.plan.evaluation_error is None:
        return None
    if recipe.plan.evaluation_error:
        return UserError(recipe.plan.evaluation_error)
    return attempt(lambda: compare(training=False))


def _check_late_writes(recipe: Recipe, starts: Sequence[int]) -> None:
    """Raise `UserError` if the loss depends on state that a stage reads, and that only a later stage writes."""
    plan = recipe.plan
    writes: dict[Name, int] = {(holder, key): position for holder, key, position in plan.loss_writes}
    late = [name for name in writes if len(starts) > 1 and writes[name] >= plan.starts[starts[1]]]
    if not late:
        return
    changes = _first_changes(recipe, writes)
    late = [name for name in late if name in changes]
    tolerance = _tolerance(recipe)

    def run(values: Mapping[Name, Any], stale: Collection[Name]) -> Tensors | None:
        def prepare(places: Places, positions: range) -> None:
            for name, value in values.items():
                place = places.get(name)
                if place is not None and (name not in stale or writes[name] < positions.stop):
                    place.write(tree_map_only(Tensor, Tensor.clone, value))

        try:
            return _inputs_of_last_stage(recipe, starts, prepare)
        except Exception as error:  # a guess may be out of range, or a stage may take another path
            logger.debug("a forward with extrapolated state fails: %r", error)
            return None

    def check(values: Mapping[Name, Any]) -> bool:
        """Refuse a name whose first value changes what the earlier stages compute; return whether they run."""
        expected = run(values, ())

        def differs(stale: Collection[Name]) -> bool:
            actual = run(values, stale)
            return actual is None or not _are_close(expected or (), actual, tolerance)

        if expected is not None and differs(late) and not differs(()):
            name = next((name for name in late[:NAMED_WRITES] if differs([name])), late[0])
            raise UserError(
                f"the loss depends on {describe(name)}, which an earlier stage reads but only a later stage changes, "
                "so the earlier stage would keep its first value; change it before the loss calls the model, or use "
                "one stage"
            )
        return expected is not None

    are_logs = all(holder in plan.loss_logs for holder, _ in late)
    for calls in LATER_CALLS[-1:] if are_logs else LATER_CALLS:
        if late and not check({name: extrapolated(*change, calls) for name, change in changes.items()}):
            for name in late[:NAMED_WRITES]:  # one guess, such as a queue's pointer, must not hide the others
                check({name: extrapolated(*changes[name], calls)})


def _inputs_of_last_stage(recipe: Recipe, starts: Sequence[int], prepare: Callable[[Places, range], None]) -> Tensors:
    """Run one forward through the other stages, for each of which `prepare` changes the loss's state.

    The last stage is left out, so that the code after the model logs and saves nothing for a step that is made up.
    """
    model = recipe.module()
    with trial_of(model, recipe.loss, recipe.conditions) as trial, seeded(0):
        instance = Instance(recipe, model)
        tensors = recipe.example
        for first, stop in pairwise(starts):
            trial.reset()
            segment = Segment(instance, range(first, stop), recipe.conditions.device, trial.compute)
            prepare(Places(instance, recipe.loss, trial.probe.reachable), segment.positions)
            tensors = _forward(trial, segment, tensors, 0)
        return tuple(tensor if is_host_data(tensor) else tensor.detach() for tensor in tensors)


def _are_close(expected: Tensors, actual: Tensors, tolerance: float) -> bool:
    """Whether a stage has sent the same tape twice, and the same tensors up to rounding."""

    def is_close(one: Tensor, other: Tensor) -> bool:
        if one.is_complex() and other.is_complex():
            return is_close(torch.view_as_real(one), torch.view_as_real(other))
        return relative_error(one, other) <= tolerance if one.is_floating_point() else one.tolist() == other.tolist()

    return len(expected) == len(actual) and all(map(is_close, expected, actual))


def _first_changes(recipe: Recipe, names: Collection[Name]) -> dict[Name, tuple[Any, Any]]:
    """Return the values of these places before and after one forward; the trace follows the model's own attributes."""
    model = recipe.module()
    with trial_of(model, recipe.loss, recipe.conditions) as trial, seeded(0):
        instance = Instance(recipe, model)
        places = Places(instance, recipe.loss, trial.probe.reachable)
        found = {name: place for name in names if name[0] not in places.of_model and (place := places.get(name))}

        def read() -> list[Any]:
            return [tree_map_only(Tensor, lambda each: each.detach().clone(), place.read()) for place in found.values()]

        before = read()
        if found:
            segment = Segment(instance, range(len(recipe.plan.starts)), recipe.conditions.device, trial.compute)
            _forward(trial, segment, recipe.example, 0)
        return dict(zip(found, zip(before, read(), strict=True), strict=True))


def working_partition(recipe: Recipe) -> str | None:
    """Return the most even --partition into two stages that passes the check in training mode, if one is found."""
    blocks = len(recipe.plan.starts)
    cuts = sorted(range(1, blocks), key=lambda cut: abs(2 * cut - blocks))
    for cut in cuts[:TRIED_CUTS]:
        if attempt(partial(_compare, recipe, [0, cut], None, training=True)) is None:
            return f"{cut},{blocks - cut}"
    return None


def cannot_cut(problem: str, partition: str | None) -> CannotCut:
    """Return the error for layers that depend on each other in a hidden way, given their `working_partition`."""
    layout = "one stage"
    if partition is not None:
        layout = f"a --partition that keeps these layers together, such as {partition} on two stages"
    return CannotCut(problem, f"{REMEDY}; or use {layout}", ALTERNATIVE)


def _compare(recipe: Recipe, starts: Sequence[int], original: nn.Module | None, *, training: bool) -> None:
    name = type(recipe.template).__name__
    mode = "training" if training else "evaluation"

    def run(model: nn.Module, starts: Sequence[int]) -> list[Outcome]:
        what = "when run in stages" if len(starts) > 1 else "in a trial forward pass"
        with explained(f"{name} cannot be cut: {what}, it fails in {mode} mode", REMEDY, ALTERNATIVE):
            return _run(recipe, model, starts, training=training)

    reference = recipe.module() if original is None else original
    expected = run(reference, [0])
    actual = run(recipe.module(), starts)
    tolerance = _tolerance(recipe)
    if _difference(expected, actual, tolerance, mode) is None:
        return
    noise = max(_errors(expected, run(reference, [0])), default=0.0)
    tolerance = min(max(tolerance, NOISE * noise), max(tolerance, HALF_TOLERANCE))
    if (what := _difference(expected, actual, tolerance, mode)) is None:
        return
    if not noise <= tolerance:
        raise CannotCut(
            f"{name} gives different results each time it runs with the same seed, so its stages cannot be checked",
            "use only torch's random number generators",
            "pass check=False",
        )
    if original is not None and (of_copy := _difference(expected, run(recipe.module(), [0]), tolerance, mode)):
        raise UserError(
            f"a hook or closure of {name} does not carry over to a copy (in the copy, {of_copy}); {COPY_REMEDY}"
        )
    changed = sorted({**recipe.plan.changed, **recipe.plan.temporary})
    hint = f" (the forward pass changes {', '.join(changed[:3])}{', ...' * (len(changed) > 3)})" if changed else ""
    raise CannotCut(f"{name} cannot be cut: when run in stages, {what}{hint}", REMEDY, ALTERNATIVE)


def _tolerance(recipe: Recipe) -> float:
    weights = (parameter for parameter in recipe.template.parameters() if parameter.is_floating_point())
    if recipe.conditions.autocast is not None or any(weight.element_size() < 4 for weight in weights):
        return HALF_TOLERANCE
    return TF32_TOLERANCE if recipe.conditions.device.type == "cuda" else TOLERANCE


def _run(recipe: Recipe, model: nn.Module, starts: Sequence[int], *, training: bool) -> list[Outcome]:
    """Run stage after stage, each from the model's original state and through all forwards, as its worker would."""
    with trial_of(model, recipe.loss, recipe.conditions) as trial, seeded(0):
        instance = Instance(recipe, model)
        forwards = range(2 if training else 1)
        tensors = [recipe.example for _ in forwards]
        outcomes = [Outcome() for _ in forwards]
        for first, stop in pairwise((*starts, len(recipe.plan.starts))):
            trial.reset(training=training)
            for number in forwards:
                compute = partial(_compute, trial, outcomes[number])
                segment = Segment(instance, range(first, stop), recipe.conditions.device, compute)
                tensors[number] = _forward(trial, segment, tensors[number], number)
        names = {id(parameter): name for name, parameter in model.named_parameters()}
        # All stages run in this process, so a tensor that bypasses a cut in a global store still arrives. But the
        # store then holds the last forward's tensor for both forwards.
        graphs = [
            {node for node in autograd_graph([loss.grad_fn]) if not hasattr(node, "variable")} for loss, *_ in tensors
        ]
        outcomes[0].crosses_forwards = training and not graphs[0].isdisjoint(graphs[1])
        for outcome, (loss, *_) in zip(outcomes, tensors, strict=True):
            outcome.loss = loss.detach().float()
            outcome.paths.update({names[key]: count for key, count in _paths(loss).items() if key in names})
    return outcomes


def _forward(trial: Trial, segment: Segment, inputs: Tensors, number: int) -> Tensors:
    reseed = partial(_reseed, trial, number)
    reseed(0)
    seeds = UnitSeeds(reseed, number if segment.instance.plan.draws_on_host else None)
    with trial.forward(), without_collectives(segment.instance.plan.is_traced):
        outputs = segment(trial.on_device(inputs), seeds)
        return tuple(output if is_host_data(output) else output.clone() for output in outputs)  # may be a weight


def _reseed(trial: Trial, forward: int, unit: int) -> None:
    trial.reseed(block_seed(forward, unit))


def _compute(trial: Trial, outcome: Outcome, unit: Unit, call: Callable[[], Any]) -> Any:
    result = trial.compute(unit, call)
    folded = {}
    with DisableTorchFunction():
        for place, tensor in enumerate(tensors_in(result)):
            is_dense = has_storage(tensor) and not tensor.is_nested
            if is_dense and tensor.grad_fn is not None and not tensor.is_complex():
                folded[place] = fold(tensor)
    outcome.results[unit.path, outcome.calls[unit.path]] = folded
    outcome.calls[unit.path] += 1
    return result


def fold(tensor: Tensor) -> Tensor:
    """Add up the elements whose indices are equal modulo `FOLD`; sums that are not finite become 0."""
    flat = tensor.detach().flatten()
    whole = len(flat) // FOLD * FOLD
    folded = flat[:whole].view(-1, FOLD).sum(0, dtype=torch.float32)
    folded[: len(flat) - whole] += flat[whole:]
    return folded.nan_to_num(0.0, 0.0, 0.0)


def _paths(loss: Tensor) -> dict[int, int]:
    """Return id(leaf) -> the number of paths to it in the graph of `loss`; a custom Function multiplies them."""
    graph = autograd_graph([loss.grad_fn])
    waiting = Counter(child for children in graph.values() for child in children)
    ready: list[Any] = [] if loss.grad_fn is None else [loss.grad_fn]
    counts = Counter(ready)
    path_counts = Counter[int]()
    for node in ready:
        is_custom = isinstance(node, torch.autograd.function.BackwardCFunction)
        count = counts[node] * (zlib.crc32(node.name().encode()) if is_custom else 1) % PRIME
        if hasattr(node, "variable") and not is_custom:
            path_counts[id(node.variable)] = (path_counts[id(node.variable)] + count) % PRIME
        for child in graph[node]:
            counts[child] += count
            waiting[child] -= 1
            if not waiting[child]:
                ready.append(child)
    return path_counts


def _errors(expected: Sequence[Outcome], actual: Sequence[Outcome]) -> list[float]:
    """Return the relative error of each value, over all forwards."""
    errors = []
    for one, other in zip(expected, actual, strict=True):
        errors += [error for _, error in _result_errors(one, other)]
        errors.append(relative_error(one.loss, other.loss))
    return errors


def _result_errors(expected: Outcome, actual: Outcome) -> Iterator[tuple[str, float]]:
    """Yield the unit's path and the relative error for each result of one forward."""
    for call, values in (actual.results | expected.results).items():
        path, _ = call
        if call in expected.results and call in actual.results:
            # A leaf that layers pass on, as T5's position bias, gets a graph at a cut and is recorded in stages only.
            # A result that has lost its graph shows in the paths.
            for place in values.keys() & actual.results[call].keys():
                yield path, relative_error(values[place], actual.results[call][place])
        elif values:
            yield path, float("inf")


def relative_error(expected: Tensor, actual: Tensor) -> float:
    """Return |actual - expected| / |expected| in the L2 norm; infinity if the shapes differ, or only one has a NaN."""
    expected = expected.cpu()
    actual = actual.cpu()
    if expected.shape != actual.shape or bool(expected.isnan().any() != actual.isnan().any()):
        return float("inf")
    expected, actual = (tensor.double().nan_to_num(0.0, 1e30, -1e30) for tensor in (expected, actual))
    return float((actual - expected).norm() / expected.norm().clamp(min=1e-12))


def _difference(expected: Sequence[Outcome], actual: Sequence[Outcome], tolerance: float, mode: str) -> str | None:
    """Describe the first difference between two runs, if there is one."""
    for number, (one, other) in enumerate(zip(expected, actual, strict=True)):
        when = " in the second forward pass" if number else ""
        first = next((path for path, error in _result_errors(one, other) if error > tolerance), None)
        if relative_error(one.loss, other.loss) > tolerance:
            source = "" if first is None else f", starting at {first}"
            return f"its {mode} loss is {float(other.loss):.6g} instead of {float(one.loss):.6g}{when}{source}"
        if first is not None:
            return f"the result of {first} differs{when}"
        for name in {**one.paths, **other.paths}:
            if one.paths.get(name) != other.paths.get(name):
                return f"the gradient of {name} differs{when}"
        if other.crosses_forwards and not one.crosses_forwards:
            return "a layer gets a tensor of another forward pass"
    return None


def _holder_ids(reachable: Reachable) -> set[int]:
    return {id(holder) for holder in reachable.holders.values() if not isinstance(holder, tuple)}  # not variables


def check_copy_is_private(recipe: Recipe, original: nn.Module, *, threads: bool) -> None:
    """Refuse a model whose copy changes the original.

    In `threads`, a hook must also not change what all copies share with the loss, or an object that was copied with it.

    Raises:
        UserError: the copy or a hook makes such a change.
    """
    copy = recipe.module()
    of_copy = Reachable(copy)
    of_loss = Reachable(None, {"loss": recipe.loss})
    modules = {id(vars(part)) for part in original.modules()} | {id(part._buffers) for part in original.modules()}
    # The state that only hooks and closures reach.
    of_code = _holder_ids(of_copy) - _holder_ids(Reachable(copy, functions=False))
    shared = _holder_ids(of_copy) & _holder_ids(of_loss) | of_code - _holder_ids(Reachable(original))
    reachable = Reachable(copy, {"loss": recipe.loss})
    ids = modules | shared if threads else modules
    watched = {name: holder for name, holder in reachable.holders.items() if id(holder) in ids}
    tensors = {id(tensor): name for name, tensor in (*original.named_parameters(), *original.named_buffers())}
    if not watched and tensors.keys().isdisjoint(reachable.tensors):
        return
    changed: list[str] = []
    with trial_of(copy, recipe.loss, recipe.conditions) as trial:
        before = PythonState(watched)

        def compute(unit: Unit, call: Callable[[], Any]) -> Any:
            result = trial.compute(unit, call)
            changed.extend(before.changes())
            return result

        segment = Segment(Instance(recipe, copy), range(len(recipe.plan.starts)), recipe.conditions.device, compute)
        _forward(trial, segment, recipe.example, 0)
        trial.probe.note_writes()
        changed += [tensors[key] for key in trial.probe.written if key in tensors]
        changed += [name for name, (holder, _) in before.changes().items() if id(watched[holder]) in modules]
    if changed:
        raise UserError(
            f"a hook or closure changes {changed[0]}, which a copy of the model would share with the original; "
            f"{COPY_REMEDY}"
        )
