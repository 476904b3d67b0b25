"""The learning rate of a run: its schedule by the calendar, times what plateaus have left of it.

Only last stages know a loss, each of its share. So after a validation all ranks add up what they have, and decide alike
from the same sum, at a stop, where no update is under way. They also say what they knew before, and go on from the one
that has seen most: a pipeline that was lost in the midst of it cannot keep a rate of its own.
"""

from __future__ import annotations

import json
from collections.abc import Callable

from pipeline.train.lr.plateau import PATIENCE, Plateau
from pipeline.train.lr.schedules import STEP_FACTOR, make_learning_rate, with_scaled_lr
from pipeline.train.plan import RunPlan, Task
from pipeline.train.stateful import PlateauState, Stateful

KNOWN = "plateau "  # begins the name of a sum that counts who knows the plateau behind it


class LRScheduler:
    """The rate of every update, from 0, on one rank.

    Args:
        add_up: the sum of each value over all ranks, who all call it.

    Attributes:
        stateful: what it remembers; nothing, where the rate follows from the number of the update.
    """

    def __init__(
        self, plan: RunPlan, task: Task, *, pipelines: int, add_up: Callable[[dict[str, float]], dict[str, float]]
    ) -> None:
        self._settings, self._step_schedule = plan.settings, plan.step_schedule
        self._means, self._add_up = task.criterion.means, add_up
        self._schedule = make_learning_rate(
            with_scaled_lr(plan.settings, pipelines=pipelines),
            updates_per_epoch=plan.step_schedule.updates_per_epoch,
            batches_per_epoch=plan.step_schedule.batches_per_epoch,
            photos=task.photos,
        )
        self._state = PlateauState()
        self.stateful: list[Stateful] = [self._state] if plan.settings.lr_schedule == "plateau" else []

    def __call__(self, update: int) -> float:
        return self._schedule(update - self._step_schedule.shift) * self._state.plateau.scale

    def after_validation(self, batches: int, sums: dict[str, float]) -> str:
        """Hears this rank's sums of the validation after so many batches; all ranks do. Why the rate falls, or ""."""
        if not self.stateful or not self._counts(batches):
            return ""
        known, total = agreed(self._add_up({**sums, KNOWN + json.dumps(self._state.plateau): 1.0}))
        if not total:  # it is cut off from the others, and will copy one of them
            return ""
        patience = PATIENCE if self._settings.lr_patience is None else self._settings.lr_patience
        factor = self._settings.lr_factor or STEP_FACTOR
        self._state.plateau = known.after(self._means(total)["loss"], patience=patience, factor=factor)
        if self._state.plateau.scale == known.scale:
            return ""
        rate = self(self._step_schedule.updates_after(batches))
        return f"no better loss in {known.waited + 1} validation(s): the learning rate falls to {rate:g}"

    def _counts(self, batches: int) -> bool:
        """Neither those within the warm-up do, nor one that a longer run would not have made."""
        step_schedule = self._step_schedule
        warmup = self._settings.warmup_updates(step_schedule.updates_per_epoch)
        return (
            step_schedule.validation_due(batches)
            and step_schedule.updates_after(batches) - step_schedule.shift >= warmup
        )


def agreed(added: dict[str, float]) -> tuple[Plateau, dict[str, float]]:
    """Of what all ranks have added up: the plateau that has seen most, and the sums of the validation.

    >>> agreed({"plateau [9, 1.0, 2, 0.5]": 1, "plateau [10, 0.1, 0, 0.5]": 3, "loss": 7.0})
    (Plateau(seen=10, scale=0.1, waited=0, best=0.5), {'loss': 7.0})
    """
    known = [Plateau(*json.loads(name.removeprefix(KNOWN))) for name in sorted(added) if name.startswith(KNOWN)]
    sums = {name: value for name, value in added.items() if not name.startswith(KNOWN)}
    return max(known, key=lambda plateau: plateau.seen), sums
