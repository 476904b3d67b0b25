"""The learning rates of transformers' `AdafactorSchedule`, which are only for the log.

The scheduler derives each rate from the state of a group's first parameter, if that parameter has a gradient. Here only
one stage has that state, and the gradients are gone when the scheduler steps, so the scheduler would report 0.
"""

from typing import Annotated, Any, NamedTuple

from transformers.optimization import AdafactorSchedule

from pipeline.core import patches
from pipeline.core.agreement import Fold
from pipeline.stepped.peers import Peers


class _Rates(NamedTuple):
    by_group: Annotated[dict[int, float], Fold.MAX]


def correct_adafactor_rates(scheduler: Any, peers: Peers) -> None:
    """Give an `AdafactorSchedule` the last update's learning rates. All ranks call it, after the scheduler's step."""
    if not isinstance(scheduler, AdafactorSchedule):
        return
    optimizer: Any = scheduler.optimizer
    own_rates = {}
    for number, group in enumerate(optimizer.param_groups):
        for first in group["params"][:1]:
            if not first.is_meta and optimizer.state.get(first):
                own_rates[number] = float(optimizer._get_lr(group, optimizer.state[first]))
    rates = peers.agree(_Rates(own_rates)).by_group
    if rates:
        patches.ADAFACTOR_RATES.set(scheduler, _last_lr=[rates[number] for number in sorted(rates)])
