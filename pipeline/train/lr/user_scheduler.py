"""The learning rate of a user's optimiser object, and the stepping of their torch scheduler.

Before update n, counted from 0 over the whole job, the scheduler has made n steps, as in a plain loop. Where fast
pipelines take more batches, n follows the position in the data, so that all replicas are at the same point of the
schedule and reach its end together. `ReduceLROnPlateau` steps after each validation instead, on all ranks with the same
loss.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau

from pipeline.errors import UserError
from pipeline.stage.optim.bound import BoundOptimizer
from pipeline.train.checkpointing.json_state import decode, encode
from pipeline.train.plan import RunPlan, Task
from pipeline.train.stateful import Stateful, ValuesOnly

STATE_PREFIX = "plateau "  # prefix of the keys that carry a rank's plateau state through the sum
PLATEAU_FIELDS = ("last_epoch", "best", "num_bad_epochs", "cooldown_counter")
REMEMBERED_RATES = 256  # the log asks for the rates of recent updates only


class UserLRScheduler(ValuesOnly):
    """Takes the place of `LRScheduler` for an optimiser object, with or without a scheduler.

    Args:
        add_up: sums each value over all ranks; a collective.
        guard: held while the state changes, which another thread may copy for a joining replica.

    Raises:
        UserError: the scheduler needs a validation loss that the run does not have.
    """

    name, shared, kinds = "scheduler", True, frozenset({"scheduler"})

    def __init__(
        self,
        bound: BoundOptimizer,
        plan: RunPlan,
        task: Task,
        *,
        add_up: Callable[[dict[str, float]], dict[str, float]],
        guard: AbstractContextManager[Any],
    ) -> None:
        self._optimizer, self._scheduler = bound.optimizer, bound.scheduler
        self._step_schedule, self._means, self._add_up = plan.step_schedule, task.criterion.means, add_up
        self._guard = guard
        self._update = 0  # the update that the groups' rates are for
        self._rates: dict[int, float] = {}
        self.stateful: list[Stateful] = [] if self._scheduler is None else [self]
        if isinstance(self._scheduler, ReduceLROnPlateau) and not plan.step_schedule.validate_every:
            raise UserError("ReduceLROnPlateau follows the validation loss, and this run has none; give val=")

    def __call__(self, update: int) -> float:
        """Set the groups' options for this update, and return the highest rate, which some synchronisers need."""
        self.advance(update)
        self._remember(update)
        return max(self._group_rates())

    def logged(self, update: int) -> float:
        """Return the first group's rate in a recent update."""
        return self._rates.get(update, self._group_rates()[0])

    def advance(self, updates: int) -> None:
        """Step the scheduler until it has made one step for each of `updates` updates.

        Raises:
            UserError: the schedule ends before the run does.
        """
        scheduler = self._scheduler
        if scheduler is None or isinstance(scheduler, ReduceLROnPlateau):
            return
        if isinstance(scheduler, OneCycleLR):
            needed = scheduler.last_epoch + self._step_schedule.total_updates - self._update
            if needed > scheduler.total_steps:
                raise UserError(
                    f"OneCycleLR has total_steps={scheduler.total_steps}, but this run takes it to step {needed}; "
                    f"give total_steps={needed}, or fewer epochs or max_steps"
                )
        with self._guard:
            while self._update < updates:
                self._remember(self._update)
                scheduler.step()
                self._update += 1

    def after_validation(self, batches: int, sums: dict[str, float]) -> str:
        """Pass in this rank's validation sums; a collective. Return a message if the learning rate falls, else ""."""
        scheduler = self._scheduler
        if not isinstance(scheduler, ReduceLROnPlateau) or not self._step_schedule.validation_due(batches):
            return ""
        own = [*(getattr(scheduler, field) for field in PLATEAU_FIELDS), self._group_rates()]
        added = self._add_up({**sums, STATE_PREFIX + json.dumps(own): 1.0})
        total = {name: value for name, value in added.items() if not name.startswith(STATE_PREFIX)}
        if not total:  # this rank is fenced, and will copy another replica's state
            return ""
        # A pipeline that has missed a validation continues from the state of one that has not.
        *fields, before = max(json.loads(name.removeprefix(STATE_PREFIX)) for name in added.keys() - total.keys())
        with self._guard:
            vars(scheduler).update(zip(PLATEAU_FIELDS, fields, strict=True))
            if before != self._group_rates():
                for group, rate in zip(self._optimizer.param_groups, before, strict=True):
                    group["lr"] = rate
            scheduler.step(self._means(total)["loss"])
        after = self._group_rates()
        return "" if after == before else f"no better validation loss: the learning rate falls to {after[0]:g}"

    def _group_rates(self) -> list[float]:
        return [float(group.get("lr") or 0.0) for group in self._optimizer.param_groups]  # None: it finds its own

    def _remember(self, update: int) -> None:
        self._rates[update] = self._group_rates()[0]
        if len(self._rates) > REMEMBERED_RATES:
            del self._rates[next(iter(self._rates))]

    def values(self) -> dict[str, Any]:
        return {} if self._scheduler is None else {"update": self._update, "state": encode(self._scheduler)}

    def load(self, tensors: Mapping[str, Any], values: Mapping[str, Any]) -> None:
        if values:
            self._update = values["update"]
            decode(values["state"], like=self._scheduler)
