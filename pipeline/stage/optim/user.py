"""A torch optimiser and scheduler that the user has built on their own model."""

from __future__ import annotations

from collections.abc import Collection

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from pipeline.core.options.flags import option
from pipeline.errors import UserError

# The options of the built-in optimisers and schedules, which would have no effect on a user's objects.
REPLACED_OPTIONS = (
    *("optimizer", "learning_rate", "lr_schedule", "momentum", "nesterov", "adam_betas", "adam_eps", "weight_decay"),
    *("no_decay_norm_bias", "macrobatch_size", "warmup_strategy", "scale_lr", "warmup_epochs", "warmup_steps"),
    *("warmup_from", "lr_milestones", "lr_factor", "lr_patience", "lr_pieces", "lr_power"),
)


class UserOptimizer:
    """A user's optimiser with the names of its parameters, and its scheduler.

    Args:
        model: the module on whose parameters the optimiser was built.
        optimizer: by default, the scheduler's.
        scheduler: stepped once per update, or once per validation if it is a `ReduceLROnPlateau`.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer | None, scheduler: LRScheduler | None = None) -> None:
        self.model, self.optimizer, self.scheduler = model, optimizer, scheduler


def check_no_optimizer_options(given: Collection[str]) -> None:
    """Raise `UserError` if one of these `Settings` fields, given beside an optimiser object, would be ignored."""
    for name in REPLACED_OPTIONS:
        if name in given:
            raise UserError(
                f"{option(name)} was given beside an optimiser object, which has its own settings; leave it out, and "
                "set it in the optimiser or in a torch scheduler"
            )
