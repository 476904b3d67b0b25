"""Which options of the optimiser, of learning rates and of large batches go together."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from pipeline.core.options.flags import Flag, option
from pipeline.core.options.piecewise_lr import parse_lr_pieces
from pipeline.errors import UserError

OF_SCHEDULES = {
    "lr_milestones": ("step",),
    "lr_factor": ("step", "plateau"),
    "lr_patience": ("plateau",),
    "lr_power": ("poly",),
    "lr_pieces": ("pieces",),
}


def check_learning_rate(settings: Any, flags: Iterable[Flag]) -> None:
    """Raises `UserError`; `flags` are all there are."""
    _check_large_batch(settings)
    if settings.nesterov and (settings.optimizer != "sgd" or settings.momentum == 0):
        raise UserError("--nesterov needs --optimizer sgd and a --momentum above 0")
    if not all(0 <= beta < 1 for beta in settings.adam_betas):
        text = ",".join(f"{beta:g}" for beta in settings.adam_betas)
        raise UserError(f"--adam-betas {text}: expected two numbers from 0 to below 1, as in 0.9,0.999")
    for each in flags:
        if each.rules and settings.optimizer not in each.rules and getattr(settings, each.field) != each.default:
            raise UserError(f"{option(each.field)} needs --optimizer {' or '.join(each.rules)}")
    if settings.warmup_epochs is not None and settings.warmup_steps is not None:
        raise UserError("--warmup-epochs and --warmup-steps were both given; give one")
    for name, schedules in OF_SCHEDULES.items():
        if getattr(settings, name) is not None and settings.lr_schedule not in schedules:
            users = " or ".join(schedules)
            raise UserError(f"{option(name)} with --lr-schedule {settings.lr_schedule}: only {users} uses it")
    if settings.lr_schedule == "plateau":
        _check_plateau(settings)
    if settings.lr_schedule == "pieces":
        if settings.lr_pieces is None:
            raise UserError("--lr-schedule pieces needs --lr-pieces; give e.g. 23:0.15:3/46:3:0.15")
        parse_lr_pieces(settings.lr_pieces)
    milestones = settings.lr_milestones
    if milestones is None:
        return
    if not milestones or milestones[0] < 1 or any(b <= a for a, b in pairwise(milestones)):
        text = ",".join(map(str, milestones))
        raise UserError(f"--lr-milestones {text}: expected increasing epochs from 1 on, as in 30,60,90")


def _check_plateau(settings: Any) -> None:
    if not settings.validate_every:
        raise UserError("--lr-schedule plateau with --validate-every 0: it follows the validation loss; give 1")
    if (settings.lr_factor or 0) >= 1:
        raise UserError(f"--lr-factor {settings.lr_factor:g}: the rate would not fall on a plateau; give e.g. 0.1")


def _check_large_batch(settings: Any) -> None:
    """lbsgd counts the batches of an update, and makes the rate fit them, itself."""
    if settings.macrobatch_size and settings.accumulate > 1:
        raise UserError(
            f"--macrobatch-size {settings.macrobatch_size} and --accumulate {settings.accumulate} both say how large "
            "an update is; give one"
        )
    if settings.optimizer == "lbsgd" and settings.scale_lr != "none":
        raise UserError(
            f"--scale-lr {settings.scale_lr} with --optimizer lbsgd, which multiplies the rate itself; leave it out"
        )
    for name in ("warmup_epochs", "warmup_steps"):
        if settings.warmup_strategy == "lars" and getattr(settings, name) is not None:
            raise UserError(f"{option(name)} with --warmup-strategy lars, which has no warm-up; leave it out")
