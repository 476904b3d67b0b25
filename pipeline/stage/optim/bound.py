"""A user's optimiser, which may have been built on the whole model, or on the original of a copy.

    between steps    param_groups: the user's parameters, all of them       state[user's parameter]
    during step()    param_groups: the parameters of this stage             state[stage's parameter]

So the object stays a normal torch optimiser: its owner may change, add or save groups, and use it again afterwards.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.models.tensor_subclasses import is_wrapper, map_inner
from pipeline.stage.optim.checks import is_of_known_library, needs_closure, refusing_collectives
from pipeline.stage.optim.named_state import owners_by_key
from pipeline.stage.optim.state import STEP
from pipeline.stage.weights import Weights

MEMBER_LISTS: tuple[str, ...] = ("params", "param_names")  # the entries of a group that are not options
KERNELS = ("fused", "foreach", "capturable")  # optimiser options that scripts choose by the device


class Move(NamedTuple):
    """A stage's part in redividing the state of an optimiser that an earlier run has divided among its stages.

    Attributes:
        held: the stage's parameters, by all their names.
        others: the other stages' parameters, each by its first name.
        left: the entries of `optimizer.state` that this rank had for `others`.
    """

    held: Mapping[str, Tensor]
    others: Mapping[str, Tensor]
    left: Mapping[Any, Any]


class BoundOptimizer:
    """Steps `optimizer` on a stage's weights.

    Args:
        parameters: per slot of `weights`, the object by which the optimiser knows the parameter.
        scheduler: the optimiser's learning-rate scheduler; the worker steps it.
        lr_factors: each group's learning rate as a multiple of the run's; None if the run does not set these rates.
        unclipped: the slots whose gradients are not clipped, and do not count in the norm.
        as_built: the `configured_options` with which the script has built its optimiser object; None for a plugin.
        foreign_keys: the keys of `optimizer.state` that would be named after the other stages' parameters.

    Attributes:
        refusal: why the optimiser must not step these weights, if so; the worker raises it before it trains.
        move: the state that the stages have yet to exchange, if any; the worker does so.
        is_split: whether other ranks step other stages; the worker sets it.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        weights: Weights,
        parameters: Sequence[Tensor],
        *,
        scheduler: LRScheduler | None = None,
        lr_factors: Sequence[float] | None = None,
        unclipped: frozenset[int] = frozenset(),
        as_built: Sequence[Mapping[str, str]] | None = None,
        foreign_keys: Collection[str] = (),
    ) -> None:
        self.optimizer = optimizer
        self.scheduler = scheduler
        self.lr_factors = lr_factors
        self.unclipped = unclipped
        self.as_built = as_built
        self.foreign_keys = foreign_keys
        self.refusal: str | None = None
        self.move: Move | None = None
        self.is_split = False
        self._weights = weights
        self._parameters = tuple(parameters)
        self._slot_of = {id(parameter): slot for slot, parameter in enumerate(parameters)}  # a tensor's hash is slow
        self._placed: object = None  # the `optimizer.state` whose tensors are on the stage's device
        # The schedule may advance before this worker's first step: after an overflow, or on a slow pipeline.
        patches.SCHEDULER_ORDER.mark(optimizer, "_opt_called", reader=LRScheduler.step)

    @property
    def entries(self) -> dict[Any, Any]:
        """`optimizer.state`, whose keys need not be parameters."""
        return self.optimizer.state

    def groups(self) -> dict[int, dict[str, Any]]:
        """Return the parameter group of each slot that has a group."""
        pairs = ((id(parameter), group) for group in self.optimizer.param_groups for parameter in group["params"])
        return {self._slot_of[key]: group for key, group in pairs if key in self._slot_of}

    def groups_at(self, learning_rate: float) -> dict[int, dict[str, Any]]:
        """Return `groups` with the learning rates that `step` would give them, without changing the optimiser."""
        groups = self.groups()
        if self.lr_factors is None:
            return groups
        copies = {}
        for group, factor in zip(self.optimizer.param_groups, self.lr_factors, strict=True):
            copies[id(group)] = dict(group)
            set_rate(copies[id(group)], learning_rate * factor)
        return {slot: copies[id(group)] for slot, group in groups.items()}

    def states(self) -> list[dict[str, Any]]:
        """Return the live state of each slot; a parameter in no group has an empty state."""
        groups = self.groups()
        state = self.entries
        slot_states: list[dict[str, Any]] = [
            state[parameter] if slot in groups else {} for slot, parameter in enumerate(self._parameters)
        ]
        if state is not self._placed:  # at first, and after `load_state_dict`
            self._placed = state
            leaves = self._weights.newest.leaves
            entries = [(slot, slot_states[slot]) for slot in groups]
            entries += [(slot, state[key]) for key, slot in self.named_slots().items() if isinstance(state[key], dict)]
            for slot, entry in entries:
                entry.update({key: _placed(key, value, leaves[slot], groups[slot]) for key, value in entry.items()})
        return slot_states

    def named_slots(self) -> dict[str, int]:
        """Return the slot that owns each key of `optimizer.state` that is named after a parameter of this stage."""
        keys = [key for key in self.entries if isinstance(key, str)]
        if not keys:
            return {}
        weights = self._weights
        groups = self.groups()
        owners = owners_by_key(name for name, slot in weights.slot_of.items() if slot in groups)
        return {key: weights.slot_of[owners[key]] for key in keys if key in owners}

    def add_state(self, entries: Mapping[Any, Any]) -> None:
        """Add entries, on any device, to `optimizer.state`."""
        self.entries.update(entries)
        self._placed = None

    def step(self, learning_rate: float) -> None:
        """Call the optimiser's `step` once, hooks included, with the accumulated gradients on the newest weights.

        Raises:
            UserError: the optimiser asks for a closure, or calls a collective that start-up has not seen.
        """
        weights = self._weights
        if self.lr_factors is not None:
            for group, factor in zip(self.optimizer.param_groups, self.lr_factors, strict=True):
                set_rate(group, learning_rate * factor)
        weights.all_gradients()
        weights.reach()
        weights.lend_gradients()
        try:
            with self._holding(weights.parameters), weights.stepping(), self._guarded():
                self.optimizer.step()
        except (AssertionError, RuntimeError, TypeError, ValueError) as error:
            if "closure" in str(error).lower():
                raise needs_closure(self.optimizer) from error
            raise
        for parameter in weights.parameters:
            parameter.grad = None
        weights.reclaim()  # hand-written optimisers assign to `parameter.data`

    def _guarded(self) -> AbstractContextManager[None]:
        if self.is_split and not is_of_known_library(self.optimizer):
            return refusing_collectives(type(self.optimizer))
        return nullcontext()

    @contextmanager
    def _holding(self, leaves: Sequence[Tensor]) -> Iterator[None]:
        """Make the optimiser see these leaves in place of its parameters, and no parameter of another stage."""
        self.states()
        groups = self.optimizer.param_groups
        state = self.optimizer.state
        member_lists = [{key: group[key] for key in MEMBER_LISTS if key in group} for group in groups]
        copies = (slot for slot in self.groups() if self._parameters[slot] is not leaves[slot])
        pairs = [(self._parameters[slot], leaves[slot]) for slot in copies]
        for group, lists in zip(groups, member_lists, strict=True):
            slots = [self._slot_of.get(id(parameter)) for parameter in lists["params"]]
            if _has_own_member_lists(group):  # positions matter, so other stages' parameters stay, without gradients
                members = zip(lists["params"], slots, strict=True)
                group["params"] = [parameter if slot is None else leaves[slot] for parameter, slot in members]
                continue
            group["params"] = [leaves[slot] for slot in slots if slot is not None]
            if "param_names" in lists:
                named = zip(lists["param_names"], slots, strict=True)
                group["param_names"] = [name for name, slot in named if slot is not None]
        for parameter, leaf in pairs:
            state[leaf] = state.pop(parameter)
        try:
            yield
        finally:
            for parameter, leaf in pairs:
                state[parameter] = state.pop(leaf, {})
            for group, lists in zip(groups, member_lists, strict=True):
                group.update(lists)


@runtime_checkable
class OptimizerBinder(Protocol):
    """Provides a stage's optimiser once its weights exist; an alternative to an `OptimizerFactory`."""

    def bind(self, weights: Weights) -> BoundOptimizer: ...


def set_rate(group: dict[str, Any], rate: float) -> None:
    """Set a group's learning rate; a tensor stays a tensor, as torchao's optimisers need."""
    group["lr"] = torch.full_like(group["lr"], rate) if isinstance(group.get("lr"), Tensor) else rate


def configured_options(optimizer: Optimizer) -> list[dict[str, str]]:
    """Return each group's numbers and switches as text, without the changes that a scheduler makes to them.

    Under a scheduler, "lr" is the rate that the schedule is based on.
    """
    groups = []
    for group in optimizer.param_groups:
        options = {name: value for name, value in group.items() if name not in (*MEMBER_LISTS, *KERNELS)}
        if "max_lr" in options:  # OneCycleLR ignores the optimiser's rate, and derives `initial_lr` from `max_lr`
            options.pop("lr", None)
        elif "initial_lr" in options:
            options["lr"] = options.pop("initial_lr")
        if "max_momentum" in options:  # OneCycleLR and CyclicLR cycle the momentum
            options.pop("momentum", None)
            options.pop("betas", None)
        texts = {name: _as_text(value) for name, value in options.items()}
        groups.append({name: text for name, text in texts.items() if text})
    return groups


def _as_text(value: Any) -> str:
    """Return a number, a switch or a pair of them as a script would write it, and "" for any other value."""
    if isinstance(value, Tensor) and value.numel() == 1 and not value.is_meta:
        value = value.item()
    if value is None or isinstance(value, bool):
        return str(value)
    if isinstance(value, int | float):
        return f"{value:.7g}"  # the digits of a float32 tensor
    if isinstance(value, tuple | list) and value and all(map(_as_text, value)):
        return f"({', '.join(map(_as_text, value))})"
    return ""


def _has_own_member_lists(group: dict[str, Any]) -> bool:
    """Whether a group has a list of its own with an entry for each parameter, such as the names of peft's LoRA-FA."""
    options = (value for key, value in group.items() if key not in (*MEMBER_LISTS, "betas"))
    return any(isinstance(value, list) and len(value) == len(group["params"]) for value in options)


def _placed(key: str, value: Any, leaf: Tensor, group: dict[str, Any]) -> Any:
    """Return a state entry on the device, and in the memory format, in which a step of `leaf` needs it."""
    if not isinstance(value, Tensor):
        return value
    if value.is_meta:
        raise UserError(
            "the optimiser has state on the meta device, which has no values; choose an optimiser that creates its "
            "state in its first step, such as AdamW"
        )
    if key == STEP and not (group.get("fused") or group.get("capturable")):
        return value
    if is_wrapper(value):
        return value if value.device == leaf.device else map_inner(value, lambda inner: inner.to(leaf.device))
    if value.shape == leaf.shape and value.stride() != leaf.stride():
        return torch.empty_like(leaf.detach(), dtype=value.dtype).copy_(value)
    return value.to(leaf.device)
