"""Recognise a scheduler that was meant to step once per epoch, and so would use up its schedule in the first updates.

A copy of the scheduler is stepped through the start of the run. It evidently counts epochs if:

    it is a cosine that ends after about as many steps as the run has epochs          CosineAnnealingLR(epochs)
    it makes its last change, a decay, within as many steps as the run has epochs     MultiStepLR([30, 60])
    it soon falls below 1 % of its peak, and then dies away geometrically             StepLR(2, 0.1)

A geometric decay that falls below 1 % in the run's first half is refused too. Other cycles, and tails that fall slowly
or stay level, may have been sized in updates.
"""

import copy
import math
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR, LRScheduler, StepLR

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.epochs import StepSchedule
from pipeline.stage.optim.bound import MEMBER_LISTS

logger = get_logger(__name__, rank_zero_only=True)

TRIED_STEPS = 4000  # about a tenth of a second
MIN_RATIO = 4  # with fewer updates for each epoch, the two ways of counting cannot be told apart
AT_ONCE = 20  # a collapse within 1/20 of the tried steps needs no further sign
# Fractions of the peak rate:
DECAYED = 0.8
COLLAPSED = 0.0101  # two decays by 10 fall below it despite rounding
BELOW_ONE_PER_CENT = 0.0099  # two decays by 10 do not fall below it
DEAD = 1e-6


def check_counts_updates(parts: Sequence[Any], schedule: StepSchedule) -> None:
    """Refuse a new scheduler that evidently counts epochs, and warn if its rate collapses at once for another reason.

    Args:
        parts: the scheduler, followed by those that it wraps.

    Raises:
        UserError: it shows one of the signs in the module docstring.
    """
    epochs = schedule.epochs
    per_epoch = schedule.updates_per_epoch
    steps = min(schedule.total_updates, max(TRIED_STEPS, 2 * MIN_RATIO * epochs))
    if steps < MIN_RATIO * epochs:
        return
    rates = _tried_rates(parts, steps)
    if not any(rates):
        return
    name = type(parts[0]).__name__
    remedy = f"specify the schedule in updates ({per_epoch} per epoch)"
    periods = [part.T_max for part in parts if isinstance(part, CosineAnnealingLR) and part.T_max != per_epoch]
    sign = _sign_of_epochs(rates, epochs, cosine_periods=periods)
    if sign:
        raise UserError(
            f"{name} seems to count epochs, but fit steps it after each of the run's {schedule.total_updates} "
            f"updates, so {sign}; {remedy}"
        )
    collapse = _geometric_collapse(parts, rates)
    if 2 * collapse < schedule.total_updates:
        raise UserError(
            f"fit steps {name} after every update, so the learning rate would fall below 1 % of its peak after "
            f"{collapse} of {schedule.total_updates} updates; {remedy}, or write it as a LambdaLR if that is intended"
        )
    collapse = _first_lasting_step(rates, below=COLLAPSED * max(rates))
    if 2 * collapse < schedule.total_updates and 2 * collapse < steps:
        logger.warning(
            f"warning: fit steps {name} after every update, so the learning rate falls below 1 % of its peak after "
            f"{collapse} of {schedule.total_updates} updates; if it was meant to step once per epoch, {remedy}"
        )


def _sign_of_epochs(rates: Sequence[float], epochs: int, *, cosine_periods: Sequence[int]) -> str:
    """Describe what these rates of successive updates would do to the run, if they are meant for epochs; else ""."""
    peak = max(rates)
    for period in cosine_periods:
        if epochs / 2 < period <= epochs:
            return f"its cosine would end after {period} updates, and then rise again"
    if len(set(rates[epochs:])) == 1 and rates[-1] <= DECAYED * peak:
        return f"its schedule would be over after {rates.index(rates[-1], rates.index(peak))} updates"
    collapse = _first_lasting_step(rates, below=COLLAPSED * peak)
    decays_within_epochs = rates[epochs] <= DECAYED * max(rates[:epochs])
    is_early = collapse * (MIN_RATIO if decays_within_epochs else AT_ONCE) <= len(rates)
    if is_early and rates[2 * collapse] > 0 and rates[-1] <= DEAD * peak:
        return f"the learning rate would fall below 1 % of its peak after {collapse} updates"
    return ""


def _geometric_collapse(parts: Sequence[Any], rates: Sequence[float]) -> float:
    """Return the step at which a geometric decay falls below 1 % of the peak; infinity if there is none."""
    decays = [part for part in parts if type(part) in (ExponentialLR, StepLR) and 0 < part.gamma < 1]
    if not decays:
        return math.inf
    if decays[0] is parts[0]:  # this also holds beyond the tried steps
        period: int = getattr(decays[0], "step_size", 1)
        return period * math.ceil(math.log(BELOW_ONE_PER_CENT, decays[0].gamma))
    collapse = _first_lasting_step(rates, below=BELOW_ONE_PER_CENT * max(rates))
    return collapse if 2 * collapse < len(rates) else math.inf


def _first_lasting_step(rates: Sequence[float], *, below: float) -> int:
    """Return the step from which all rates are below a limit; their number if the last one is not."""
    return 1 + max(step for step, rate in enumerate(rates) if rate >= below)


def _tried_rates(parts: Sequence[Any], steps: int) -> list[float]:
    """Return the highest rate of each of the next steps, from a copy of the scheduler; none if it cannot be tried."""
    if any(type(part).step.__module__ != LRScheduler.__module__ for part in parts):  # it may have side effects
        return []
    optimizer = parts[0].optimizer
    # The copy shares the parameters, and has an optimiser of its own, which never steps.
    memo: dict[int, Any] = {}
    for group in optimizer.param_groups:
        memo |= {id(member): member for name in MEMBER_LISTS for member in group.get(name, ())}
    try:
        groups = copy.deepcopy(optimizer.param_groups, memo)
        memo[id(optimizer)] = SimpleNamespace(**vars(optimizer) | {"param_groups": groups, "step": optimizer.step})
        twin = copy.deepcopy(parts[0], memo)
        rates = []
        for _ in range(steps):
            rates.append(max(float(group.get("lr") or 0.0) for group in groups))
            twin.step()
    except Exception as error:  # an error of the schedule itself recurs in training
        logger.debug(f"cannot try the scheduler: {error!r}")
        return []
    return rates
