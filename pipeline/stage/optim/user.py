"""A torch optimiser and scheduler that the user has built on their own model."""

import copy
from collections.abc import Collection
from typing import Any
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from pipeline.core.options.flags import option
from pipeline.core.plugins import PLUGIN_SYNTAX
from pipeline.errors import UserError
from pipeline.models.forward_code import UNFREEZING, names_of_function
from pipeline.models.python_state import Reachable
from pipeline.stage.optim.bound import BoundOptimizer, Move, configured_options
from pipeline.stage.optim.checks import check_optimizer
from pipeline.stage.optim.copies import copy_optimizer
from pipeline.stage.optim.named_state import owners_by_key
from pipeline.stage.weights import Weights

# The options of the built-in optimisers and schedules, which would have no effect on a user's objects.
REPLACED_OPTIONS = (
    *("optimizer", "learning_rate", "lr_schedule", "momentum", "nesterov", "adam_betas", "adam_eps", "weight_decay"),
    *("no_decay_norm_bias", "macrobatch_size", "warmup_strategy", "scale_lr", "warmup_epochs", "warmup_steps"),
    *("warmup_ratio", "warmup_from", "lr_milestones", "lr_factor", "lr_patience", "lr_pieces", "lr_power"),
)
HYPERPARAMETERS = ("lr", "weight_decay", "momentum", "betas", "eps")

_divided: WeakSet[Optimizer] = WeakSet()  # the optimisers of which a run has kept only one stage's state here


class UserOptimizer:
    """A user's optimiser with the names of its parameters, and its scheduler; an `OptimizerBinder`.

    Args:
        model: the module on whose parameters the optimiser was built.
        optimizer: the user's optimiser; by default, the scheduler's optimiser.
        scheduler: stepped once per update, or once per validation if it is a `ReduceLROnPlateau`.
        unclipped: the names of the parameters that gradient clipping leaves out.

    Raises:
        UserError: model, optimiser and scheduler do not belong together, or stages cannot use the last two.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | None,
        scheduler: LRScheduler | None = None,
        *,
        unclipped: Collection[str] = (),
    ) -> None:
        if scheduler is not None:
            _check_scheduler(scheduler)
            optimizer = scheduler.optimizer if optimizer is None else optimizer
        check_optimizer(optimizer)
        assert optimizer is not None
        if scheduler is not None and scheduler.optimizer is not optimizer:
            raise UserError(
                "the scheduler was built on a different optimiser from the one that you passed; "
                "build it on the same one"
            )
        if not isinstance(model, nn.Module):
            raise UserError(
                "an optimiser object needs the nn.Module that it was built on, and the model is a "
                f"{type(model).__name__}; pass the module, or --optimizer {PLUGIN_SYNTAX}"
            )
        self.optimizer = optimizer
        self.scheduler = scheduler
        self._as_built = _chosen_options(optimizer, scheduler)
        self._model = model
        self._unclipped = frozenset(unclipped)
        self._known: set[nn.Parameter] = set()
        self.find_parameters()

    @property
    def may_unfreeze(self) -> bool:
        """Whether a hook of the optimiser may set `requires_grad`."""
        return any(map(self.hooks_mention, UNFREEZING))

    def hooks_mention(self, name: str) -> bool:
        """Whether the code of a hook of the optimiser uses this name."""
        return any(name in names_of_function(hook) for hooks in self._hooks().values() for hook in hooks.values())

    def _hooks(self) -> dict[str, Any]:
        return {name: hooks for name, hooks in vars(self.optimizer).items() if name.endswith("_hooks") and hooks}

    def find_parameters(self) -> None:
        """Note the model's present parameters.

        Raises:
            UserError: the optimiser has a parameter that the model does not have, and did not have before.
        """
        self._parameters = dict(self._model.named_parameters(remove_duplicate=False))
        known = self._known = self._known | set(self._parameters.values())
        for number, group in enumerate(self.optimizer.param_groups):
            foreign = next((parameter for parameter in group["params"] if parameter not in known), None)
            if foreign is not None:
                raise UserError(
                    f"group {number} of the optimiser has a tensor of shape {tuple(foreign.shape)} that is not a "
                    "parameter of the model; register it in the model, and build the optimiser after the last change "
                    "to the model"
                )

    def copy(self) -> UserOptimizer:
        """Return a copy with its own optimiser and scheduler, for one of several workers in a process.

        Raises:
            UserError: a hook of the optimiser refers to the model, which such a worker does not train.
        """
        self._check_hooks_need_no_model()
        twin = copy.copy(self)
        twin.optimizer, twin.scheduler = copy_optimizer(self.optimizer, self.scheduler)
        return twin

    def _check_hooks_need_no_model(self) -> None:
        reached = Reachable(None, self._hooks())
        for name, part in (*self._model.named_modules(), *self._model.named_buffers(), *self._parameters.items()):
            if id(part) in reached.modules or id(part) in reached.tensors:
                raise UserError(
                    f"a hook of {type(self.optimizer).__name__} refers to {name or 'the model'}, but threaded workers "
                    "train copies of the model; remove --launcher threads"
                )

    def bind(self, weights: Weights) -> BoundOptimizer:
        """Match a stage's weights with the optimiser's parameters by name; free the other stages' optimiser state."""
        trained_parameters = [self._parameters[slot.name] for slot in weights.slots]
        stage_parameters = {*trained_parameters, *(self._parameters[name] for name in weights.frozen)}
        held = {name: parameter for name, parameter in self._parameters.items() if parameter in stage_parameters}
        first_names = {parameter: name for name, parameter in reversed(self._parameters.items())}
        others = {name: parameter for parameter, name in first_names.items() if parameter not in stage_parameters}
        foreign_keys = owners_by_key(others).keys() - owners_by_key(held).keys()
        state: dict[Any, Any] = self.optimizer.state
        left = {key: state.pop(key) for key in (*others.values(), *foreign_keys) if key in state}
        unclipped = frozenset(number for number, slot in enumerate(weights.slots) if slot.name in self._unclipped)
        bound = BoundOptimizer(
            self.optimizer,
            weights,
            trained_parameters,
            scheduler=self.scheduler,
            unclipped=unclipped,
            as_built=self._as_built,
            foreign_keys=foreign_keys,
        )
        if self.optimizer in _divided:
            bound.move = Move(held, others, left)
        _divided.add(self.optimizer)
        return bound


def _chosen_options(optimizer: Optimizer, scheduler: LRScheduler | None) -> list[dict[str, str]]:
    """Return the `configured_options` that are the script's choice, without those that earlier steps may have set."""
    groups = configured_options(optimizer)
    has_stepped = any(isinstance(state, dict) and state for state in optimizer.state.values())
    if has_stepped:  # some optimisers keep their counters and estimates in their groups
        groups = [{name: group[name] for name in HYPERPARAMETERS if name in group} for group in groups]
    if isinstance(scheduler, ReduceLROnPlateau) and scheduler.last_epoch > 0:
        for options, group, rate in zip(groups, optimizer.param_groups, scheduler.get_last_lr(), strict=False):
            if "initial_lr" not in group and group["lr"] == rate:
                del options["lr"]
    return groups


def _check_scheduler(scheduler: object) -> None:
    if not isinstance(scheduler, LRScheduler):
        raise UserError(
            f"the scheduler is a {type(scheduler).__name__}; "
            "expected a scheduler from torch.optim.lr_scheduler, such as LambdaLR(optimizer, function)"
        )
    if isinstance(scheduler, ReduceLROnPlateau) and scheduler.mode != "min":
        raise UserError(
            f'ReduceLROnPlateau monitors the validation loss, so it needs mode="min", not "{scheduler.mode}"'
        )


def describe(optimizer: Optimizer, scheduler: LRScheduler | None) -> str:
    """Return what must stay the same for stored state to fit, as in "AdamW (2 groups) and OneCycleLR"."""
    groups = len(optimizer.param_groups)
    schedule = "no scheduler" if scheduler is None else type(scheduler).__name__
    return f"{type(optimizer).__name__} ({groups} group{'s' * (groups > 1)}) and {schedule}"


def check_no_optimizer_options(option_names: Collection[str]) -> None:
    """Raise `UserError` if one of these `Settings` fields, given along with an optimiser object, would be ignored."""
    for name in REPLACED_OPTIONS:
        if name in option_names:
            raise UserError(
                f"{option(name)} cannot be used with an optimiser object, which has its own settings; "
                "remove the option, and set it in the optimiser or in a torch scheduler"
            )
