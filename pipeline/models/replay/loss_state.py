"""The numbers and tensors that a loss function writes, such as a count of steps, a running centre or a queue.

A stage leaves the function at the next stage's first layer. So a write is made by the stage at whose position it lies,
and by later stages, but never by earlier ones:

    stage 0    step += 1   layer0  | leave
    stage 1    step += 1   ......    layer1   centre.lerp_(...)

The model's weights and buffers have their own place in a checkpoint, and are left out here.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from types import CellType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.core.log import get_logger
from pipeline.models.probe import code_of
from pipeline.models.python_state import HolderKey, Reachable, Variable, contents_of, fill, is_users_class
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.plan import END, Plan
from pipeline.models.replay.run import run_trial, run_whole
from pipeline.models.replay.shell import ModuleTree
from pipeline.models.replay.trial import Trial
from pipeline.torch_internals import DisableTorchFunction, tree_map_only

logger = get_logger(__name__, rank_zero_only=True)

IN_PLACE = "in place"  # the key of a tensor's own values
STAMPED_ELEMENTS = 64  # how many values of a tensor are compared, since a write through `.data` leaves no other mark
LONGEST_LIST = 2000  # the most entries that `extrapolated` adds to a list
_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))

Name = tuple[str, str | int | None]  # a holder's name in a `Reachable`, and a dict's key, `IN_PLACE` or None


class Place(NamedTuple):
    """An entry of a dict, a variable, the items of a list, or the values of a tensor."""

    holder: Any
    key: str | int | None

    def read(self) -> Any:
        if isinstance(self.holder, Tensor):
            return self.holder
        contents = contents_of(self.holder)
        if isinstance(contents, dict):
            return contents.get(self.key)
        if isinstance(self.holder, list | deque):
            return contents
        return contents[0] if contents else None

    def write(self, value: Any) -> None:
        if isinstance(self.holder, Tensor):
            self.holder.data = value.to(self.holder.device, copy=True)
        elif isinstance(self.holder, dict):
            fill(self.holder, contents_of(self.holder) | {self.key: value})
        else:
            fill(self.holder, value if isinstance(self.holder, list | deque) else [value])


class Places:
    """Where a loss can keep state now: outside the model, and in the attributes of the user's modules around the units.

    Attributes:
        holders: name -> a container or a variable.
        tensors: name -> a tensor.
        of_model: the names of those holders and tensors that belong to the model's modules.
    """

    def __init__(self, tree: ModuleTree, loss: Loss, reachable: Reachable | None = None) -> None:
        reachable = reachable or Reachable(tree.model, code_of(loss))
        inside = Reachable(tree.model, functions=False)
        of_model = {*map(id, inside.holders.values()), *inside.tensors}
        tables = [vars(module) for module in tree.outer_modules.values() if is_users_class(type(module))]
        tensors = [value for table in tables for value in table.values() if isinstance(value, Tensor)]
        skipped = of_model - set(map(id, (*tables, *tensors))) | {home.identity for home in tree.homes.values()}
        self.holders = {
            name: holder
            for name, holder in reachable.holders.items()
            if isinstance(holder, dict | list | deque | Variable | CellType) and id(holder) not in skipped
        }
        self.tensors: dict[str, Tensor] = {}
        for identity, (name, tensor) in reachable.tensors.items():
            if identity not in skipped and not tensor.is_meta and tensor.layout is torch.strided:
                key = HolderKey(name)
                while key.text in self.tensors:
                    key = HolderKey(name, key.occurrence + 1)
                self.tensors[key.text] = tensor
        self.of_model = {name for name, each in (*self.holders.items(), *self.tensors.items()) if id(each) in of_model}

    def get(self, name: Name) -> Place | None:
        holder = (self.tensors if name[1] == IN_PLACE else self.holders).get(name[0])
        return None if holder is None else Place(holder, name[1])

    def values_in(self, holders: Collection[str]) -> Iterator[tuple[Name, Any]]:
        """Yield the name and the value of every place in these holders."""
        for name in (name for name in holders if name in self.holders):
            holder = self.holders[name]
            if not isinstance(holder, dict):
                yield (name, None), Place(holder, None).read()
                continue
            for key, value in contents_of(holder).items():
                if type(key) in (str, int) and key not in _MODULE_ATTRIBUTES:
                    yield (name, key), value


def describe(name: Name) -> str:
    """Return a place's name as a program would write it.

    >>> describe(("loss._buffers", "centre")), describe(("queue #2", None)), describe(("loss.centre", IN_PLACE))
    ('loss.centre', 'queue', 'loss.centre')
    """
    holder = HolderKey.parse(name[0]).name.removesuffix("._buffers")
    return holder if name[1] in (None, IN_PLACE) else f"{holder}.{name[1]}".removeprefix(".")


def is_state(value: Any) -> bool:
    """Whether a value consists of numbers, and of tensors without a graph."""
    if type(value) in (list, tuple, deque):
        return all(map(is_state, value))
    if type(value) is dict:
        return all(type(key) in (str, int) for key in value) and all(map(is_state, value.values()))
    if type(value) is Tensor:
        return not (value.requires_grad or value.is_meta) and value.layout is torch.strided
    return isinstance(value, int | float | np.number | np.ndarray) and np.asarray(value).dtype != object


def find_writes(plan: Plan, trial: Trial, loss: Loss, batch: Callable[[], Any], changed: Collection[str]) -> None:
    """Set the plan's `loss_writes` and `loss_logs` from two more forwards, if the trial's earlier ones wrote anything.

    Args:
        changed: the names of the holders that those forwards have changed.
    """
    probe = trial.probe
    trial.reset()
    if not changed and not probe.written:
        return
    tree = ModuleTree(trial.model, plan)
    places = Places(tree, loss, probe.reachable)
    tensors = {name: tensor for name, tensor in places.tensors.items() if id(tensor) in probe.written}
    if not tensors and places.holders.keys().isdisjoint(changed):
        return
    first_values = dict(places.values_in(places.holders))
    positions: dict[Name, int] = {}
    position = 0

    def stamps() -> dict[Name, Any]:
        with DisableTorchFunction():
            of_tensors: dict[Name, Any] = {(name, IN_PLACE): _stamp(tensor) for name, tensor in tensors.items()}
        return of_tensors | dict(places.values_in(changed))

    def note_writes() -> None:
        now = stamps()
        written = (name for name, value in now.items() if not is_same(before.get(name), value))
        positions.update({name: max(position, positions.get(name, 0)) for name in written})
        before.update(now)

    def compute(unit: Unit, call: Callable[[], Any]) -> Any:
        nonlocal position
        note_writes()
        position = max(position, plan.positions.get(unit.path, 0))
        return trial.compute(unit, call)

    def forward() -> None:
        nonlocal position
        position = 0
        with trial.forward():
            run_whole(tree, loss, batch(), None, compute)
        note_writes()

    before = stamps()
    forward()  # the first call may only make the state
    first_positions = positions.copy()
    positions.clear()
    forward()
    written_again = set(positions)
    positions |= {name: max(first, positions.get(name, 0)) for name, first in first_positions.items()}
    last_values = dict(places.values_in(places.holders))
    positions = {(name, IN_PLACE): END for name in tensors} | positions
    for name, value in last_values.items():
        if not is_same(first_values.get(name), value):
            positions.setdefault(name, END)
    for name, position in positions.items():
        value = last_values.get(name)
        if name[1] == IN_PLACE or (is_state(value) and not is_same(first_values.get(name), value)):
            plan.loss_writes.append((*name, position))
            if _is_log(places.holders.get(name[0]), first_values.get(name), value):
                plan.loss_logs.add(name[0])
    stored = [(holder, key) for holder, key, _ in plan.loss_writes if holder not in plan.loss_logs]
    if stored and (lost := _lost_set_up(trial, places, stored, lambda: run_trial(trial, loss, batch()))):
        plan.loss_logs.update(holder for holder, _ in stored)
        if not written_again.isdisjoint(stored):
            logger.warning(
                f"warning: a resumed run starts {describe(min(written_again.intersection(stored), key=str))} afresh, "
                f"since with its stored value the loss would not set {describe(lost)}; set that before training"
            )
    trial.reset()


def _lost_set_up(trial: Trial, places: Places, stored: Sequence[Name], forward: Callable[[], Any]) -> Name | None:
    """Return what the forwards so far have set up, such as a log writer, and a resumed run would not set up again."""

    def set_up() -> set[Name]:
        changed = {name: place for name in trial.probe.python_state.changes().values() if (place := places.get(name))}
        entries = {name: place for name, place in changed.items() if not isinstance(place.holder, list | deque)}
        return {name for name, place in entries.items() if place.key == "training" or not is_state(place.read())}

    made = set_up()
    if not made:
        return None
    found = [place for name in stored if (place := places.get(name))]
    values = [tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), place.read()) for place in found]
    trial.reset()
    for place, value in zip(found, values, strict=True):
        place.write(value)
    try:
        forward()
    except Exception as error:
        logger.debug("the loss fails with its stored state: %r", error)
    return min(made - set_up(), key=str, default=None)


def _stamp(tensor: Tensor) -> str:
    return repr((tensor._version, tensor.data_ptr(), tensor.detach().flatten()[:STAMPED_ELEMENTS].tolist()))


def is_same(one: Any, other: Any) -> bool:
    """Whether a place has kept its value; a tensor counts by its identity."""
    if type(one) is list and type(other) is list:
        return len(one) == len(other) and all(map(is_same, one, other))
    return one is other or (type(one) is type(other) and type(one) in (int, float, str) and one == other)


def _is_log(holder: Any, first: Any, last: Any) -> bool:
    """Whether a list has only gained scalars, and so grows with the run."""
    is_unbounded = isinstance(holder, list) or (isinstance(holder, deque) and holder.maxlen is None)
    if not is_unbounded or not isinstance(last, list) or len(last) <= len(first or ()):
        return False
    return not getattr(last[-1], "ndim", 0)


def extrapolated(before: Any, after: Any, calls: int) -> Any:
    """Guess a value after this many calls of the loss, from what the first call has made of it.

    >>> extrapolated(0, 1, 100), extrapolated(1.0, 0.5, 2), extrapolated([], [7], 3), extrapolated(None, 5, 3)
    (100, 0.25, [7, 7, 7], 5)
    """
    if isinstance(before, list) and isinstance(after, list):
        if len(before) == len(after):
            return [extrapolated(one, other, calls) for one, other in zip(before, after, strict=True)]
        return after + after[-1:] * min(calls - 1, LONGEST_LIST)
    if isinstance(before, Tensor) and isinstance(after, Tensor):
        if (before.shape, before.device) != (after.shape, after.device) or torch.bool in (before.dtype, after.dtype):
            return after
    elif not all(isinstance(value, int | float | np.number) and type(value) is not bool for value in (before, after)):
        return after
    elif isinstance(after, float) and 0 < after < before:  # a decay must not become negative
        return before * (after / before) ** calls
    return before + calls * (after - before)
