"""The learning rate of a user's optimiser object, and the stepping of their torch scheduler.

Before update n, counted from 0 over the whole job, the scheduler has made n steps, as in a plain loop. Where fast
pipelines take more batches, n follows the position in the data, so that all replicas are at the same point of the
schedule and reach its end together. `ReduceLROnPlateau` steps after each validation instead, on all ranks with the same
loss.

A resume may change the run's length in updates: with different epochs, pipelines or accumulation. The scheduler then
continues at the job's position in the data:

    the script has resized the scheduler    the script's scheduler is stepped to that position
    the scheduler is the same as before     the stored scheduler continues, with as many steps per epoch as before

With the same length, the stored scheduler continues, unless `train/saving/script_edits.py` applies an edit to it.
"""

import json
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from fractions import Fraction
from functools import cached_property
from typing import Annotated, Any, NamedTuple

from torch.optim.lr_scheduler import CosineAnnealingLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from pipeline.core import patches
from pipeline.core.agreement import Fold
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.sampler import ENDLESS
from pipeline.replicas.collectives import Collectives
from pipeline.stage.json_state import decode, encode
from pipeline.stage.optim.bound import BoundOptimizer, set_rate
from pipeline.train.lr.counted_epochs import check_counts_updates
from pipeline.train.plan import RunPlan, Task
from pipeline.train.saving.stateful import Stateful, ValuesOnly

logger = get_logger(__name__, rank_zero_only=True)


PLATEAU_FIELDS = ("last_epoch", "best", "num_bad_epochs", "cooldown_counter")
REMEMBERED_RATES = 256  # the log asks for the rates of recent updates only
SCHEDULED_OPTIONS = ("lr", "initial_lr", "max_lr", "min_lr", "momentum", "betas", "max_momentum", "base_momentum")
PROGRESS_FIELDS = ("last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "_is_initial", "_get_lr_called_within_step")
RATE_FIELDS = ("base_lrs", "max_lrs")
BUILT = "built"  # key in the values: the arguments that the run began with, or None if they are unknown
LONGEST_ARGUMENT = 60  # characters; a longer value is shown by its beginning and a checksum
PROBED_STEPS = sorted({int(1.1**power) for power in range(150)})  # steps at which a scheduler's functions are compared


class Pace(NamedTuple):
    """A scheduler makes `steps` steps in `updates` updates, counted from the update `first`."""

    first: int = 0
    steps: int = 1
    updates: int = 1

    def steps_before(self, update: int) -> int:
        return (update - self.first) * self.steps // self.updates


class _PlateauState(NamedTuple):
    fields: tuple[Any, ...]  # the values of `PLATEAU_FIELDS`
    rates: tuple[float, ...]


class _Validation(NamedTuple):
    sums: Annotated[dict[str, float], Fold.SUM]
    states: Annotated[frozenset[_PlateauState], Fold.UNION]


class UserLRScheduler(ValuesOnly):
    """Takes the place of `LRScheduler` for an optimiser object, with or without a scheduler.

    Args:
        guard: held while the state changes, which another thread may copy for a joining replica.

    Raises:
        UserError: the scheduler counts epochs, or needs a validation loss that the run does not have.
    """

    name = "scheduler"
    shared = True
    kinds = frozenset({"scheduler"})

    def __init__(
        self,
        bound: BoundOptimizer,
        plan: RunPlan,
        task: Task,
        *,
        collectives: Collectives,
        guard: AbstractContextManager[Any],
    ) -> None:
        self._optimizer = bound.optimizer
        self._scheduler = bound.scheduler
        self._step_schedule = plan.steps
        self._means = task.criterion.means
        self._collectives = collectives
        self._guard = guard
        self._update = 0  # the update that the groups' rates are for
        self._steps = 0  # steps that the scheduler has made
        self._progress = Pace()
        self._rates: dict[int, float] = {}
        schedule = plan.steps
        self._resumed_settings = {} if plan.resume is None else plan.resume.settings
        self._length = [schedule.updates_per_epoch, schedule.epochs, schedule.max_updates]
        self._is_endless = task.training_data.size == ENDLESS
        self._has_reported = False
        self._is_new = all(getattr(part, "last_epoch", 0) <= 0 for part in _nested(self._scheduler))

        # Loading a checkpoint overwrites the script's schedule, which a resume may need again.
        group_options = []
        for group in self._optimizer.param_groups:
            group_options.append({key: group[key] for key in SCHEDULED_OPTIONS if key in group})
        self._as_built = (encode(self._scheduler), encode(group_options))
        # The counters of a custom scheduler that has already made steps would pass for arguments.
        self._built_arguments = _arguments(self._scheduler, torch_only=not self._is_new)
        self._began_with = self._built_arguments

        self.stateful: list[Stateful] = [] if self._scheduler is None else [self]
        if isinstance(self._scheduler, ReduceLROnPlateau) and not plan.steps.validate_every:
            raise UserError("ReduceLROnPlateau needs a validation loss, but this run has no validation; pass val=")
        begins_training = self._is_new and plan.resume is None and not plan.settings.evaluate
        is_stepped = self._scheduler is not None and not isinstance(self._scheduler, ReduceLROnPlateau)
        if begins_training and is_stepped and not self._is_endless:
            check_counts_updates(_nested(self._scheduler), schedule)

    def __call__(self, update: int) -> float:
        """Set the groups' options for this update, and return the highest rate, which some synchronisers need."""
        self.advance(update)
        self._remember(update)
        return max(self._group_rates())

    def logged(self, update: int) -> float:
        """Return the first group's rate in a recent update."""
        return self._rates.get(update, self._group_rates()[0])

    def advance(self, updates: int) -> None:
        """Step the scheduler until it has made the steps of `updates` updates.

        Raises:
            UserError: the schedule ends before the run does.
        """
        scheduler = self._scheduler
        if scheduler is None or isinstance(scheduler, ReduceLROnPlateau):
            return
        if isinstance(scheduler, OneCycleLR):
            remaining_steps = self._progress.steps_before(self._step_schedule.total_updates) - self._steps
            needed = scheduler.last_epoch + remaining_steps
            if needed > scheduler.total_steps:
                raise UserError(
                    f"OneCycleLR has total_steps={scheduler.total_steps}, but this run needs {needed} steps; set "
                    f"total_steps={needed}, or reduce epochs or max_steps"
                )
        with self._guard:
            for update in range(self._update, updates + 1):
                while self._steps < self._progress.steps_before(update):
                    scheduler.step()
                    self._steps += 1
                self._update = update
                self._remember(update)

    def after_validation(self, batches: int, sums: dict[str, float]) -> str:
        """Pass in this rank's validation sums; a collective. Return a message if the learning rate falls, else ""."""
        scheduler = self._scheduler
        if not isinstance(scheduler, ReduceLROnPlateau) or not self._step_schedule.validation_due(batches):
            return ""
        local_fields = tuple(getattr(scheduler, field) for field in PLATEAU_FIELDS)
        local_state = _PlateauState(local_fields, tuple(self._group_rates()))
        local = _Validation(sums, frozenset({local_state}))
        total, states = self._collectives.agree(local, if_cut_off=local)
        if not total:  # this rank is fenced, and will copy another replica's state
            return ""
        # A pipeline that has missed a validation continues from the state of a pipeline that has not.
        newest = max(states)  # the first field counts the validations
        rates_before = list(newest.rates)
        with self._guard:
            vars(scheduler).update(zip(PLATEAU_FIELDS, newest.fields, strict=True))
            if rates_before != self._group_rates():
                for group, rate in zip(self._optimizer.param_groups, rates_before, strict=True):
                    set_rate(group, rate)
            scheduler.step(self._means(total)["loss"])
        rates_after = self._group_rates()
        if rates_after == rates_before:
            return ""
        return f"the validation loss has not improved: the learning rate drops to {rates_after[0]:g}"

    def _group_rates(self) -> list[float]:
        # The rate is None if the optimiser chooses it itself.
        return [float(group.get("lr") or 0.0) for group in self._optimizer.param_groups]

    def _remember(self, update: int) -> None:
        self._rates[update] = self._group_rates()[0]
        if len(self._rates) > REMEMBERED_RATES:
            oldest_update = next(iter(self._rates))
            del self._rates[oldest_update]

    @cached_property
    def _functions(self) -> int | None:
        return _checksum_of_functions(self._scheduler)

    def values(self) -> dict[str, Any]:
        if self._scheduler is None:
            return {}
        return {
            "update": self._update,
            "steps": self._steps,
            "pace": list(self._progress),
            "length": self._length,
            "functions": self._functions,
            "state": encode(self._scheduler),
            BUILT: self._with_applied_edits(),
        }

    def _with_applied_edits(self) -> dict[str, str]:
        """Return the arguments that the run began with, updated by those edits of the script that are in effect."""
        applied = self._built_arguments.items() & _arguments(self._scheduler).items()
        return self._began_with | dict(sorted(applied))

    def load(self, tensors: Mapping[str, Any], values: Mapping[str, Any]) -> None:
        if not values:
            return
        self._update = values["update"]
        self._steps = values["steps"]
        self._progress = Pace(*values["pace"])
        decode(values["state"], like=self._scheduler)
        schedule = self._step_schedule
        if values["length"] is None:
            values = {**values, **self._guessed_schedule()}
        stored_length = list(values["length"])
        has_batches_left = schedule.start < schedule.total_batches
        if has_batches_left and stored_length != self._length and not isinstance(self._scheduler, ReduceLROnPlateau):
            self._follow_new_length(values, updates_per_epoch=stored_length[0])
        self._began_with = values[BUILT] or _arguments(self._scheduler, torch_only=True)

    def _guessed_schedule(self) -> dict[str, Any]:
        """Guess the length and the functions that a checkpoint does not record, from the updates that it has made."""
        schedule = self._step_schedule
        stored = self._resumed_settings
        old_updates_per_new = Fraction(schedule.made, max(1, schedule.made - schedule.shift))
        length = [
            round(schedule.updates_per_epoch * old_updates_per_new),
            stored.get("epochs"),
            stored.get("max_steps"),
        ]
        ends_at_max_steps = schedule.total_updates == schedule.max_updates
        return {"length": length, "functions": self._functions if ends_at_max_steps else None}

    def edits(self) -> list[str]:
        """Describe the script's arguments that differ from those that the run began with, and are not in effect."""
        in_effect = _arguments(self._scheduler)
        changes = []
        for name, value in self._built_arguments.items():
            if value not in (self._began_with.get(name, value), in_effect.get(name, value)):
                changes.append(f"{name}={value} (the run began with {self._began_with[name]})")
        return changes

    def follow_script(self) -> None:
        """Continue with the script's schedule, from the step that the stored one has reached."""
        if self._is_new and not isinstance(self._scheduler, ReduceLROnPlateau):
            self._restart_as_built()
            self.advance(self._update)
        else:  # the steps so far cannot be repeated
            parts = _nested(self._scheduler)
            stored = [dict(vars(part)) for part in parts]
            decode(self._as_built[0], like=self._scheduler)
            for part, fields in zip(parts, stored, strict=True):
                progress = fields.keys() & {*PROGRESS_FIELDS, *PLATEAU_FIELDS}
                vars(part).update({name: fields[name] for name in progress})
        self._began_with = self._built_arguments

    def _restart_as_built(self) -> None:
        built_state, built_groups = self._as_built
        decode(built_state, like=self._scheduler)
        for group, options in zip(self._optimizer.param_groups, decode(built_groups), strict=True):
            group.update(options)
        patches.SCHEDULER_ORDER.mark(self._optimizer, "_opt_called", reader=LRScheduler.step)
        self._steps = 0

    def _follow_new_length(self, values: Mapping[str, Any], *, updates_per_epoch: int) -> None:
        """Bring the scheduler to the job's position in the data, in a run that had `updates_per_epoch` so far."""
        schedule = self._step_schedule
        built_state, _ = self._as_built
        ends_at_max_steps = schedule.total_updates == schedule.max_updates  # the scheduler may be sized for --max-steps
        epoch_has_changed = updates_per_epoch != schedule.updates_per_epoch
        resized = False
        if self._is_new:
            resized = not same_schedule(values["state"], built_state) or values["functions"] != self._functions
        if resized:
            self._restart_as_built()
            first_update = 0 if self._is_endless else schedule.shift
            self._progress = Pace(first_update)
        elif epoch_has_changed and not ends_at_max_steps:
            steps_per_epoch = Fraction(self._progress.steps * updates_per_epoch, self._progress.updates)
            ratio = steps_per_epoch / schedule.updates_per_epoch
            self._progress = Pace(schedule.shift, ratio.numerator, ratio.denominator)
        self.advance(self._update)
        if not self._has_reported:  # a replica's own checkpoint is loaded after the shared one
            self._has_reported = True
            self._report(resized=resized, unsure=ends_at_max_steps and epoch_has_changed)

    def _report(self, *, resized: bool, unsure: bool) -> None:
        scheduler = self._scheduler
        last_step = self._progress.steps_before(self._step_schedule.total_updates)
        origin = "script" if resized else "checkpoint"
        subject = f"the {origin}'s {type(scheduler).__name__}"
        course = f"{subject} resumes at step {self._steps} and will reach step {last_step}"
        if isinstance(scheduler, CosineAnnealingLR) and last_step > scheduler.T_max + 1:
            logger.warning(
                f"warning: {course}; after T_max={scheduler.T_max} the scheduler raises the learning rate again; "
                "set T_max to epochs x ceil(samples / global batch)"
            )
        elif unsure:
            logger.warning(
                "warning: the global batch size has changed, so max_steps now covers a different number of epochs: "
                f"{course}; check that the learning-rate schedule's length is still right"
            )
        elif resized or self._progress.steps != self._progress.updates:
            logger.info(f"to match the job's position in the data, {course}")


def restore_scheduler(scheduler: Any, state: dict[str, Any]) -> str:
    """Load a state; return the script's arguments that it has replaced, which are known only for torch's classes."""
    built = _arguments(scheduler, torch_only=True)
    scheduler.load_state_dict(state)
    stored = _arguments(scheduler, torch_only=True)
    changes = []
    for name, value in built.items():
        if stored.get(name, value) != value:
            changes.append(f"{name}={value} (stored: {stored[name]})")
    return ", ".join(changes)


def _arguments(scheduler: Any, *, torch_only: bool = False) -> dict[str, str]:
    """Return the fields of a scheduler and of those that it wraps as text, without torch's counters and base rates.

    The result also has the counters of a custom class, unless `torch_only` leaves such classes out.
    """
    ignored = (*PROGRESS_FIELDS, *PLATEAU_FIELDS, "base_lrs", "_schedulers")
    arguments: dict[str, str] = {}
    for number, part in enumerate(_nested(scheduler)):
        if part is None or (torch_only and not is_torch_scheduler(part)):
            continue
        prefix = f"{type(part).__name__} {number}'s " if number else ""
        for name, value in part.state_dict().items():
            if isinstance(value, LRScheduler):  # as in a custom warm-up that hands over to another scheduler
                wrapped = _arguments(value)
                arguments |= {f"{prefix}{name}.{inner}": text for inner, text in wrapped.items()}
            elif name not in ignored:
                arguments[f"{prefix}{name}"] = _as_text(value)
    return arguments


def _as_text(value: Any) -> str:
    if isinstance(value, Counter):  # the milestones of `MultiStepLR`
        value = sorted(value.elements())
    encoded = encode(value)
    text = repr(decode(encoded))  # without functions and other objects, whose addresses vary
    if len(text) <= LONGEST_ARGUMENT:
        return text
    return f"{text[:LONGEST_ARGUMENT]}... (checksum {zlib.crc32(json.dumps(encoded).encode()):08x})"


def same_schedule(one: Any, other: Any) -> bool:
    """Return whether two encoded schedulers, or their states, are equal but for their progress and their base rates."""
    return bool(_without_progress(one) == _without_progress(other))


def is_torch_scheduler(scheduler: Any) -> bool:
    """Return whether a scheduler's class is one of torch's own, whose state has known fields."""
    return type(scheduler).__module__ == "torch.optim.lr_scheduler"


def describe_schedule(scheduler: Any) -> str:
    """Return the classes of a scheduler and a checksum of its arguments, which are known only for torch's classes."""
    parts = _nested(scheduler)
    ignored = ("_schedulers", "lr_lambdas")  # covered by `parts` and by the checksum of the functions
    arguments = []
    for part in parts:
        if is_torch_scheduler(part):
            state = {name: value for name, value in part.state_dict().items() if name not in ignored}
            arguments.append(encode(state))
    text = json.dumps([_without_progress(arguments), _checksum_of_functions(scheduler)], sort_keys=True)
    class_names = ", ".join(type(part).__name__ for part in parts)
    return f"{class_names} (checksum {zlib.crc32(text.encode()):08x})"


def _checksum_of_functions(scheduler: Any) -> int | None:
    """Return a checksum of the values of a `LambdaLR`'s functions, which its state lacks; None if there are none."""
    functions = [function for part in _nested(scheduler) for function in getattr(part, "lr_lambdas", ())]
    if not functions:
        return None
    values = [_probe(function, step) for function in functions for step in PROBED_STEPS]
    return zlib.crc32(" ".join(values).encode())


def _without_progress(encoded: Any) -> Any:
    if not isinstance(encoded, list | tuple):
        return encoded
    if len(encoded) == 2 and encoded[0] == "dict":
        ignored = (*PROGRESS_FIELDS, *RATE_FIELDS)
        return {str(key): _without_progress(value) for key, value in encoded[1] if key not in ignored}
    return [_without_progress(item) for item in encoded]


def _nested(scheduler: Any) -> list[Any]:
    """Return a scheduler and all the schedulers that it wraps."""
    schedulers = [scheduler]
    for wrapped in getattr(scheduler, "_schedulers", ()):
        schedulers += _nested(wrapped)
    return schedulers


def _probe(function: Callable[[int], float], step: int) -> str:
    try:
        return f"{float(function(step)):.9g}"
    except Exception as error:  # the function need not be defined after the end of the run
        return type(error).__name__
