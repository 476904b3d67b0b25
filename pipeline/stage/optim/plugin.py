"""`--optimizer FILE.py:NAME`: a class or function that builds each stage's optimiser.

    class Lion(torch.optim.Optimizer):
        def __init__(self, params, lr=1e-4, weight_decay=0.0): ...

    def by_layer(named_parameters, lr): ...        gets (name, parameter) pairs, from which it may form groups

Its first argument is the stage's parameters. It also gets `lr` (or `learning_rate`), `momentum` and `weight_decay`, if
it declares them; its own defaults for the first two hold unless the option is given. The learning-rate schedule scales
all groups alike, so they keep their ratios.
"""

import inspect
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from pipeline.core.config.optimizer import OptimizerConfig
from pipeline.core.options.default import Default
from pipeline.core.options.flags import flags_of, option
from pipeline.core.plugins import load_object
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError, one_line
from pipeline.stage.optim.bound import BoundOptimizer
from pipeline.stage.optim.checks import check_optimizer
from pipeline.stage.weights import Weights

ARGUMENTS = {"learning_rate": ("lr", "learning_rate"), "momentum": ("momentum",), "weight_decay": ("weight_decay",)}
NAMED = ("named_parameters", "named_params")  # names of a first argument that takes (name, parameter) pairs


class PluginOptimizer:
    """The `OptimizerBinder` for the plugin that `settings.optimizer` names.

    Raises:
        UserError: the plugin cannot be loaded, or does not take an option that was given.
    """

    def __init__(self, settings: OptimizerConfig) -> None:
        self._settings = settings
        self._given = f"--optimizer {settings.optimizer}"
        self._make = load_object(settings.optimizer, option="--optimizer")
        declared = list(signature_of(self._make).parameters.values()) if callable(self._make) else []
        if not declared:
            raise UserError(f"{self._given}: expected a class or function whose first argument is the parameters")
        self._named = declared[0].name in NAMED
        self._arguments = self._choose_arguments(declared[1:])
        if self._named and settings.no_decay_norm_bias:
            raise UserError(
                f"--no-decay-norm-bias cannot be used with {self._given}, which forms its own groups; remove it"
            )

    def _choose_arguments(self, declared: list[inspect.Parameter]) -> dict[str, float]:
        by_name = {argument.name: argument for argument in declared}
        arguments = {}
        takes_any = any(argument.kind is argument.VAR_KEYWORD for argument in declared)
        for field, names in ARGUMENTS.items():
            value = getattr(self._settings, field)
            name = next((name for name in names if name in by_name), None)
            if name is not None:
                if not isinstance(value, Default) or by_name[name].default is inspect.Parameter.empty:
                    arguments[name] = float(value)
            elif _is_given(field, value):
                if takes_any:
                    arguments[names[0]] = value
                elif value and field != "learning_rate":  # the schedule sets the rate in any case
                    raise UserError(
                        f"{option(field)} cannot be used with {self._given}, which has no `{field}`; remove it"
                    )
        return arguments

    def bind(self, weights: Weights) -> BoundOptimizer:
        """Build the optimiser on the stage's weights."""
        leaves = weights.parameters
        learning_rate = self._settings.learning_rate
        named = [(slot.name, leaf) for slot, leaf in zip(weights.slots, leaves, strict=True)]
        optimizer = self.build(named or [("weight", nn.Parameter(torch.zeros(1, 1)))])  # torch refuses an empty list
        knows_rate = isinstance(learning_rate, Default) or self._arguments.keys() & ARGUMENTS["learning_rate"]
        unit = float(learning_rate if knows_rate else optimizer.defaults.get("lr", learning_rate))
        factors = [float(group.get("lr", unit)) / unit if unit else 1.0 for group in optimizer.param_groups]
        return BoundOptimizer(optimizer, weights, leaves, lr_factors=factors)

    def build(self, named: Sequence[tuple[str, nn.Parameter]]) -> Optimizer:
        """Build the optimiser on these parameters."""
        parameters: list[Any] = list(named) if self._named else [parameter for _, parameter in named]
        if self._settings.no_decay_norm_bias:
            parameters = _decay_groups(parameters)
        try:
            optimizer: Optimizer = self._make(parameters, **self._arguments)
            check_optimizer(optimizer)
        except UserError as error:
            raise UserError(f"{self._given}: {error}") from error
        except Exception as error:
            raise UserError(f"{self._given}: {type(error).__name__}: {one_line(error)}") from error
        return optimizer


def _is_given(field: str, value: float) -> bool:
    """Return whether an option's value appears to have been set by the user."""
    flag = next(option for option in flags_of(OptimizerConfig) if option.field == field)
    if isinstance(flag.default, Default):
        return not isinstance(value, Default)
    return value not in (flag.default, *flag.task_defaults.values())


def _decay_groups(parameters: list[Tensor]) -> list[dict[str, Any]]:
    return [
        {"params": [parameter for parameter in parameters if parameter.dim() > 1]},
        {"params": [parameter for parameter in parameters if parameter.dim() <= 1], "weight_decay": 0.0},
    ]
