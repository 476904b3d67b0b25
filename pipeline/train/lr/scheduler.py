"""The learning-rate scheduler of a rank: the schedule of --lr-schedule, times the plateau's multiplier.

Only last stages have a validation loss, each for its own shard. So all ranks sum their losses at the sync point, and
take the same decision from the same total. They also exchange their plateau states and continue from the state with the
most validations, so that a pipeline that missed a validation cannot keep a different learning rate.
"""

import json
from collections.abc import Collection
from typing import Annotated, NamedTuple

from pipeline.core.agreement import Fold
from pipeline.core.io.formatting import plural
from pipeline.replicas.collectives import Collectives
from pipeline.train.lr.plateau import PATIENCE, Plateau
from pipeline.train.lr.schedules import STEP_FACTOR, make_learning_rate, with_scaled_lr
from pipeline.train.plan import RunPlan, Task
from pipeline.train.saving.stateful import PlateauState, Stateful


class _Validation(NamedTuple):
    sums: Annotated[dict[str, float], Fold.SUM]
    plateaus: Annotated[frozenset[Plateau], Fold.UNION]


class LRScheduler:
    """Maps the number of an update, from 0, to its learning rate.

    Args:
        first_group: the rate of the optimiser's first group, as a multiple of the schedule's rate.

    Attributes:
        stateful: the scheduler's state for checkpoints; empty unless the schedule is plateau.
    """

    def __init__(
        self,
        plan: RunPlan,
        task: Task,
        *,
        pipelines: int,
        collectives: Collectives,
        first_group: float = 1.0,
    ) -> None:
        self._first_group = first_group
        self._settings = plan.settings
        self._step_schedule = plan.steps
        self._means = task.criterion.means
        self._collectives = collectives
        steps = plan.steps.total_updates - plan.steps.shift
        self._schedule = make_learning_rate(
            with_scaled_lr(plan.settings, pipelines=pipelines),
            updates_per_epoch=plan.steps.updates_per_epoch,
            batches_per_epoch=plan.steps.batches_per_epoch,
            imagenet_style=task.imagenet_style,
            length=steps if plan.settings.steps_set_length else None,
        )
        self._state = PlateauState()
        self.stateful: list[Stateful] = [self._state] if plan.settings.lr_schedule == "plateau" else []

    def __call__(self, update: int) -> float:
        return self._schedule(update - self._step_schedule.shift) * self._state.plateau.scale

    def logged(self, update: int) -> float:
        """Return the rate that the log shows for an update."""
        return self(update) * self._first_group

    def planned(self, update: int) -> float:
        """Return the logged rate before any plateau; `update` counts within the schedule, which a resume may shift."""
        return self._schedule(update) * self._first_group

    def advance(self, updates: int) -> None:
        """Do nothing: unlike a torch scheduler, these schedules need no stepping."""

    def after_validation(self, batches: int, sums: dict[str, float]) -> str:
        """Pass in this rank's validation sums; a collective. Return a message if the learning rate falls, else ""."""
        if not self.stateful or not self._counts_for_plateau(batches):
            return ""
        local = _Validation(sums, frozenset({self._state.plateau}))
        total, plateaus = self._collectives.agree(local, if_cut_off=local)
        if not total:  # this rank is fenced, and will copy another replica's state
            return ""
        previous = most_advanced(plateaus)
        patience = PATIENCE if self._settings.lr_patience is None else self._settings.lr_patience
        factor = self._settings.lr_factor or STEP_FACTOR
        loss = self._means(total)["loss"]
        self._state.plateau = previous.after(loss, patience=patience, factor=factor)
        if self._state.plateau.scale == previous.scale:
            return ""
        lr = self.logged(self._step_schedule.updates_after(batches))
        return (
            f"the loss has not improved in {plural(previous.waited + 1, 'validation')}: "
            f"the learning rate drops to {lr:g}"
        )

    def _counts_for_plateau(self, batches: int) -> bool:
        """Return whether a validation counts: not in the warm-up, and not if a longer run would not have made it."""
        step_schedule = self._step_schedule
        warmup = self._settings.warmup_updates(step_schedule.updates_per_epoch)
        if not step_schedule.validation_due(batches):
            return False
        return step_schedule.updates_after(batches) - step_schedule.shift >= warmup


def most_advanced(plateaus: Collection[Plateau]) -> Plateau:
    """Return the state with the most validations.

    >>> most_advanced({Plateau(9, 1.0, 2, 0.5), Plateau(10, 0.1, 0, 0.5)})
    Plateau(seen=10, scale=0.1, waited=0, best=0.5)
    """
    in_order = sorted(plateaus, key=json.dumps)  # so that all ranks break ties alike
    return max(in_order, key=lambda plateau: plateau.seen)
