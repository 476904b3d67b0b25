"""A user's optimiser in a run, given as an object or by `--optimizer FILE.py:NAME`: its checks and its stored state.

The parameters' state is stored as tensors (`optimizer_tensors.py`). The groups' options are stored as values: both the
present options and those that the script gave when the run began, so that a resume can detect an edit
(`script_edits.py`).
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau

from pipeline.cluster.world import World, barrier
from pipeline.core.io.formatting import numbered
from pipeline.core.log import get_logger
from pipeline.core.plugins import is_plugin
from pipeline.errors import UserError
from pipeline.models.dtypes import dtype_named
from pipeline.models.layered import LayeredModel
from pipeline.settings import Settings
from pipeline.stage.json_state import decode, encode
from pipeline.stage.optim.base import OptimizerFactory
from pipeline.stage.optim.bound import MEMBER_LISTS, BoundOptimizer, OptimizerBinder, configured_options, set_rate
from pipeline.stage.optim.checks import ProbeFailed, check_independent_updates
from pipeline.stage.optim.named_state import owners_by_key
from pipeline.stage.optim.plugin import PluginOptimizer
from pipeline.stage.optim.state import allocate_state
from pipeline.stage.optim.user import UserOptimizer, describe
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.weights import Weights
from pipeline.sync import make_synchroniser
from pipeline.sync.factory import momentum_before_compression
from pipeline.sync.registry import APPLYING_MOMENTUM
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.saving.gather import gather_weights
from pipeline.train.saving.optimizer_tensors import VALUES, ParameterState, as_tensors, from_tensors, parameter_of

logger = get_logger(__name__)

BUILT = "built"  # key in the optimiser's values: the options that the run began with; absent up to release 0.9.0
# Key in the stored state of a stage's first parameter, if that also holds the entries that no parameter owns.
STAGE_SIZE = "parameters of the stage"
# optimisers whose state starts at zero
RESETTABLE = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.RMSprop)


def check_synchroniser(settings: Settings, user: UserOptimizer | None) -> None:
    """Raise `UserError` if the run has a user's optimiser, and a synchroniser that does the optimiser's work."""
    if user is None and not is_plugin(settings.optimizer):
        return
    name = f"--optimizer {settings.optimizer}" if user is None else f"the {type(user.optimizer).__name__} object"
    sync = f"--sync {settings.sync or settings.synchroniser}"
    if (
        settings.synchroniser in APPLYING_MOMENTUM
        or settings.sync == "ef_sign_sgd"
        or momentum_before_compression(settings)
    ):
        raise UserError(
            f"{sync} cannot use {name}: this synchroniser applies SGD momentum itself, before compression; choose "
            "--sync ef_sgd without --momentum-order, or the built-in --optimizer sgd"
        )
    if settings.synchroniser == "dist_async" or make_synchroniser(settings).server_side_optimizer:
        raise UserError(
            f"{sync} cannot use {name}: its parameter servers apply the updates; "
            "choose --sync dist_sync, or a built-in --optimizer"
        )
    resettable = user is not None and isinstance(user.optimizer, RESETTABLE)
    quantised = user is not None and type(user.optimizer).__module__.startswith(("bitsandbytes.", "torchao."))
    if settings.sync_momentum == "reset":
        is_supported = resettable
    elif settings.sync_momentum == "average":
        is_supported = not quantised
    else:
        is_supported = settings.sync_momentum != "quasi-global"
    if not is_supported:
        raise UserError(
            f"--sync-momentum {settings.sync_momentum} cannot rewrite the state of {name}; "
            "remove it, or choose the built-in --optimizer sgd"
        )


def choose_optimizer(
    settings: Settings, user: UserOptimizer | None, model: LayeredModel, *, threads: bool
) -> OptimizerFactory | OptimizerBinder:
    """Return the source of a stage's optimiser; workers that are `threads` each get a copy of a user's object."""
    check_synchroniser(settings, user)
    if user is not None:
        return user.copy() if threads else user
    if is_plugin(settings.optimizer):
        return PluginOptimizer(settings)
    return make_optimizer_factory(settings, model)


def check_splittable(bound: BoundOptimizer | None, *, workers: int, warns: bool) -> None:
    """Raise `UserError` if a pipeline has several `workers`, and the user's optimiser needs all parameters at once.

    Args:
        warns: whether this rank logs a warning if the optimiser cannot be checked.
    """
    if bound is None or workers == 1:
        return
    bound.is_split = True
    try:
        with GENERATOR_LOCK:
            check_independent_updates(bound.optimizer)
    except ProbeFailed as failure:
        if warns:
            logger.warning(
                f"warning: could not check that {type(bound.optimizer).__name__} updates each parameter independently, "
                f"since {failure}; it sees only one stage's parameters, so its updates will be wrong if it needs the "
                "whole model, e.g. for a global norm"
            )


def move_state(bound: BoundOptimizer | None, world: World) -> None:
    """Give each layer the optimiser's state that an earlier run has left on another stage. All stages call this."""
    if bound is None or bound.move is None or world.num_stages == 1:
        return
    held, others, left = bound.move
    bound.move = None
    optimizer = bound.optimizer
    owners = owners_by_key(others)
    named: dict[str, dict[Any, Any]] = {}
    for key, entry in left.items():
        if key in owners:
            named.setdefault(owners[key], {})[key] = entry
    offered: dict[str, Tensor] = {}
    for name, parameter in others.items():
        state = ParameterState(left.get(parameter, {}), named.get(name, {}))
        offered |= as_tensors(optimizer, name, parameter.dtype, state)

    lacking = {name for name, parameter in held.items() if not optimizer.state.get(parameter)}
    barrier(world.pipeline_group(), world.timeout_s)  # unlike a transfer, a barrier waits for a slow start-up
    received = dict(gather_weights(offered, world, wants=lambda name: parameter_of(name) in lacking))
    for name, state in from_tensors(received, world.device).items():
        bound.add_state(state.named)
        if state.own:
            bound.add_state({held[name]: state.own})


def check_same_optimizer(states: Mapping[str, Any], user: UserOptimizer | None, *, directory: str) -> None:
    """Raise `UserError` unless a checkpoint with these `states` has the same kind of optimiser object as the run."""
    stored = states.get(UserOptimizerState.name, {}).get("kind")
    current = None if user is None else describe(user.optimizer, user.scheduler)
    if stored != current:
        built_in = "an optimiser chosen by --optimizer"
        raise UserError(
            f"{directory} was written with {stored or built_in}, but this run has {current or built_in}; "
            "use the same optimiser, or --init to load the weights only"
        )


def without_optimizer(states: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's `states` without the states of a user's optimiser and scheduler."""
    return {name: state for name, state in states.items() if name not in (UserOptimizerState.name, "scheduler")}


class Edit(NamedTuple):
    """An option of a group that the script has changed; the values are those of `configured_options`."""

    group: int
    name: str
    value: str
    first_value: str


class UserOptimizerState:
    """The `Stateful` part for a user's optimiser: its state by parameter name, and the options of its groups.

    Attributes:
        world_size: the WORLD_SIZE at which the script gave the options that the run began with, if that is known.
    """

    name = "optimizer"
    shared = False
    kinds: frozenset[str] = frozenset()

    def __init__(self, bound: BoundOptimizer, weights: Weights) -> None:
        self._bound = bound
        self._weights = weights
        self._optimizer = bound.optimizer
        self._began_with: Sequence[Mapping[str, str]] | None = bound.as_built
        self._is_plugin = bound.lr_factors is not None
        # A plugin's options come from the command line; only what its steps add to a group is state.
        self._configured: set[str] = set()
        if self._is_plugin:
            self._configured = {key for group in bound.optimizer.param_groups for key in group}
        self._built_options = encode(self._options())
        self._has_new_plateau = isinstance(bound.scheduler, ReduceLROnPlateau) and bound.scheduler.last_epoch == 0
        self.world_size: int | None = None

    def edits(self) -> list[Edit]:
        """Return the script's options that differ from those that the run began with, and are not in effect."""
        in_effect = configured_options(self._optimizer)
        groups = zip(self._bound.as_built or (), self._began_with or (), in_effect, strict=False)
        edits = []
        for number, (built, first, present) in enumerate(groups):
            if self._has_new_plateau:  # the rate may have decayed to the new value by chance
                present["lr"] = first.get("lr", "")
            for name, value in built.items():
                if value not in (first.get(name, value), present.get(name, value)):
                    edits.append(Edit(number, name, value, first[name]))
        return edits

    def describe(self, edits: Sequence[Edit]) -> list[str]:
        """Return a phrase for each edit; groups with the same edit share one."""
        groups_of: dict[tuple[str, str, str], list[int]] = {}
        for edit in edits:
            groups_of.setdefault((edit.name, edit.value, edit.first_value), []).append(edit.group)
        phrases = []
        for (name, value, first_value), numbers in groups_of.items():
            where = "" if len(numbers) == len(self._optimizer.param_groups) else f" in {numbered('group', numbers)}"
            phrases.append(f"{name}={value}{where} (the run began with {first_value})")
        return phrases

    def apply(self, edits: Sequence[Edit]) -> None:
        """Put the script's values into effect; a new learning rate keeps the decay so far."""
        built_groups = decode(self._built_options, like=self._options())
        began_with = [dict(options) for options in self._began_with or ()]
        for edit in edits:
            group = self._optimizer.param_groups[edit.group]
            built = built_groups[edit.group]
            began_with[edit.group][edit.name] = edit.value
            if edit.name != "lr" or "None" in (edit.value, edit.first_value):  # an optimiser may choose its own rate
                group[edit.name] = built[edit.name]
                continue
            new_base = built.get("initial_lr", built["lr"])
            old_base = float(group.get("initial_lr", edit.first_value))
            has_decayed = old_base != 0 and not math.isclose(float(group["lr"]), old_base, rel_tol=1e-6)
            decay = float(group["lr"]) / old_base if has_decayed else 1.0
            set_rate(group, float(new_base) * decay)
            if "initial_lr" in group:
                group["initial_lr"] = new_base
        self._began_with = began_with

    def tensors(self) -> dict[str, Tensor]:
        states = [ParameterState(dict(state), {}) for state in self._bound.states()]
        for key, slot in self._bound.named_slots().items():
            states[slot].named[key] = self._bound.entries[key]

        # Entries without an owner may differ by stage too, so each stage stores them with its first parameter.
        unowned = {key: entry for key, entry in self._common().items() if isinstance(entry, dict) and entry}
        slots = self._bound.groups()
        if unowned and slots:
            states[min(slots)].named.update(unowned)
            states[min(slots)].own[STAGE_SIZE] = len(slots)

        tensors: dict[str, Tensor] = {}
        for layout, leaf, state in zip(self._weights.slots, self._weights.newest.leaves, states, strict=True):
            tensors |= as_tensors(self._optimizer, layout.name, leaf.dtype, state)
        return tensors

    def _common(self) -> dict[Any, Any]:
        """Return the optimiser's entries that no parameter owns."""
        owned = self._bound.named_slots()
        entries = self._bound.entries.items()
        return {key: entry for key, entry in entries if not isinstance(key, Tensor) and key not in owned}

    def values(self) -> dict[str, Any]:
        kind = None if self._is_plugin else describe(self._optimizer, self._bound.scheduler)
        values = {"kind": kind, "groups": encode(self._options()), "common": encode(self._common())}
        if self._began_with is not None:
            values[BUILT] = self._with_applied_edits(self._began_with)
        if self.world_size is not None:
            values["world_size"] = self.world_size
        return values

    def _with_applied_edits(self, began_with: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
        """Return the options that the run began with, updated by those edits of the script that are in effect."""
        groups = [dict(options) for options in began_with]
        in_effect = configured_options(self._optimizer)
        for options, built, present in zip(groups, self._bound.as_built or (), in_effect, strict=False):
            options.update(built.items() & present.items())
        return [dict(sorted(options.items())) for options in groups]

    def _options(self) -> list[dict[str, Any]]:
        skipped = {*MEMBER_LISTS, *self._configured}
        return [{key: group[key] for key in group if key not in skipped} for group in self._optimizer.param_groups]

    def accepts(self, kind: str) -> bool:
        return kind.startswith("optim.")

    def load_targets(self, shapes: Mapping[str, torch.Size]) -> dict[str, Tensor]:
        groups = self._bound.groups()
        leaves = self._weights.newest.leaves
        targets = {}
        for name, shape in shapes.items():
            parameter, _, entry = name.removeprefix("optim.").rpartition(".")
            slot = self._weights.slot_of.get(parameter, -1)
            if not name.startswith("optim.") or slot not in groups:
                continue
            if entry == VALUES:
                targets[name] = torch.zeros(shape, dtype=torch.uint8)
            elif entry.count("-") == 2:  # a part of a quantised tensor
                _, dtype, _ = entry.split("-")
                targets[name] = torch.zeros(shape, dtype=dtype_named(dtype), device=leaves[slot].device)
            else:
                key, _, dtype = entry.partition("-")
                target = allocate_state(key, shape, leaves[slot], groups[slot])
                if dtype:
                    target = target.to(dtype_named(dtype))
                targets[name] = target
        return targets

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        device = self._weights.device
        states = self._bound.states()
        for state in states:
            state.clear()
        for key in self._bound.named_slots():
            del self._bound.entries[key]
        stored_states = from_tensors(tensors, device)
        sizes = [stored.own.pop(STAGE_SIZE) for stored in stored_states.values() if STAGE_SIZE in stored.own]
        is_same_stage = sizes == [len(self._bound.groups())]
        if sizes and not is_same_stage:
            logger.warning(
                f"warning: {type(self._optimizer).__name__} keeps state under keys that name no parameter, which "
                "cannot follow a layer to another stage; if that state is a layer's, resume with the same partition"
            )
        if values:
            self._began_with = values.get(BUILT)
            self.world_size = values.get("world_size")
            stored_options = decode(values["groups"], like=self._options(), device=device)
            for group, options in zip(self._optimizer.param_groups, stored_options, strict=False):
                group.update(options)
            for key, entry in decode(values["common"], device=device).items():  # these are one stage's entries
                if key not in self._bound.foreign_keys and not (is_same_stage and isinstance(entry, dict)):
                    self._bound.entries[key] = entry
        for parameter, stored in stored_states.items():
            states[self._weights.slot_of[parameter]].update(stored.own)
            self._bound.entries.update(stored.named)
