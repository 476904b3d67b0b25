"""The consumers of a run's metrics: the best checkpoint, early stopping, callbacks and experiment trackers.

    progress line ──► on the logging rank:  trackers, on_log
    validation ─────► the same, then on all ranks:  on_evaluate, best metric ──► `agree`: stop? save?
    checkpoint ─────► on all ranks:  on_save ──► `agree`

All ranks get the same validation metrics, and so agree on the best. A callback's request on any rank applies to all.
"""

import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple

from torch import Tensor

from pipeline.checkpointing.directory import find_step
from pipeline.core.agreement import Fold
from pipeline.core.extra_arguments import TRIAL_GOES_ON, TRIAL_TARGET, is_switched_on
from pipeline.core.io.formatting import plural
from pipeline.core.progress import running_users_code
from pipeline.core.target import FRACTIONS, Target
from pipeline.errors import UserError
from pipeline.models.replay.batch import default_loss
from pipeline.models.replay.cut import CutModel
from pipeline.replicas.collectives import Collectives
from pipeline.report.trackers import Trackers
from pipeline.stage.json_state import decode, encode
from pipeline.train.evaluation import callbacks
from pipeline.train.evaluation.best_metric import BestMetric, metric_key, metric_value
from pipeline.train.evaluation.callbacks import TrainerControl, TrainerState
from pipeline.train.plan import RunPlan, Task
from pipeline.train.saving.stateful import ValuesOnly

RENAMED = {"lr": "learning_rate", "samples_per_s": "samples_per_second", "tokens_per_s": "tokens_per_second"}


class _CallbackRequests(NamedTuple):
    stop: Annotated[bool, Fold.ANY]
    save: Annotated[bool, Fold.ANY]


class Monitor(ValuesOnly):
    """Tracks the best metric and calls the callbacks and trackers on one rank. Its state is part of checkpoints.

    Attributes:
        metrics: the last validation's metrics, or the best validation's once its weights are loaded.
        control: the requests of this rank's callbacks.
    """

    name = "evaluation"
    shared = True

    def __init__(self, plan: RunPlan, task: Task, collectives: Collectives) -> None:
        self._settings = plan.settings
        self._schedule = plan.steps
        self._collectives = collectives
        self._directories: list[Path] = []  # where the best checkpoint may be
        if plan.settings.checkpoint:
            self._directories.append(Path(plan.settings.checkpoint))
        if plan.resume is not None:
            self._directories.append(Path(plan.resume.folder).parent)
        self._callbacks = task.evaluation.callbacks
        self._model = task.model.recipe.template if isinstance(task.model, CutModel) else task.model
        first_validation_set = next(iter(task.validation_sets), "")
        self._key = metric_key(plan.settings.metric_for_best_model, first_validation_set)
        self._first_set = first_validation_set
        self._target = None
        if os.environ.get(TRIAL_TARGET):
            self._target = Target.parse(os.environ[TRIAL_TARGET])
            if task.val is None or not (plan.steps.validate_every or plan.steps.validate_steps):
                raise UserError(f"--target {self._target}: the training command never validates; add a validation set")
        has_users_loss = isinstance(task.model, CutModel) and task.model.recipe.loss is not default_loss
        self._has_users_metrics = bool(has_users_loss or plan.settings.loss or task.evaluation.compute_metrics)
        # A run that resumes with another rule forgets the best metric.
        self._rule = [self._key, plan.settings.maximises, plan.settings.keeps_best]
        self.best = BestMetric()
        self.metrics: dict[str, Any] = {}
        self.control = TrainerControl()
        self._states: list[list[Any]] = []  # the callbacks' states, as the last stage had them at the last sync point
        self._is_new_best = False
        self._history: list[dict[str, Any]] = []
        self._run = ""  # the id of the run in the trackers
        self._trackers: Trackers | None = None

    # --- events; unless noted, all ranks call each

    def begin(self, batches: int) -> None:
        """Start or resume after `batches` batches."""
        self.name_run()
        self._call("on_train_begin", batches)
        self._wait_for_callbacks()

    def name_run(self) -> None:
        """Give the trackers' run an id, unless the checkpoint has one. Elastic replicas copy the first replica's id."""
        if self._settings.report_to:
            self._run = self._collectives.from_last_stage(self._run or secrets.token_hex(8))

    def log_window(self, batches: int, values: Mapping[str, Any]) -> None:
        """Log the values of a progress line; called on last stages only."""
        self.log(batches, {RENAMED.get(name, name): value for name, value in values.items() if name != "samples"})

    def log(self, batches: int, logs: Mapping[str, Any]) -> None:
        """Pass values to the trackers and to `on_log`, if this is the logging rank."""
        if not self._is_logging_rank():
            return
        step = self._schedule.updates_after(batches)
        logs = {**logs, "epoch": self._epochs(batches)}
        if self._settings.report_to:
            self._trackers = self._trackers or Trackers(self._settings, self._run)
            self._trackers.log(step, logs)
        if self._callbacks:
            self._history.append({**logs, "step": step})
            self._call("on_log", batches, logs=logs)

    def check(self, metrics: Mapping[str, Any]) -> None:
        """Raise `UserError` unless a validation's metrics include the tracked metric, and can meet a target."""
        metric_value(metrics, self._key)
        if self._target is not None:
            self._target.check_metric(self._by_bare_names(metrics))
            # A model that computes its own loss may return a negative loss.
            if FRACTIONS.fullmatch(self._target.metric) and not self._has_users_metrics:
                self._target.check_range()

    def evaluated(self, batches: int, metrics: dict[str, Any]) -> None:
        """Log and track the metrics of a validation."""
        self.metrics = metrics
        step = self._schedule.updates_after(batches)
        self.log(batches, metrics)
        self._call("on_evaluate", batches, metrics=dict(metrics))
        value = metric_value(metrics, self._key)
        periodic = self._schedule.validation_due(batches)
        self.best = self.best.after(step, value, metrics, self._settings, periodic=periodic)
        self._is_new_best = self._settings.keeps_best and self.best.step == step

    @property
    def ends_run(self) -> bool:
        """Whether the last validation ends the run, by --early-stopping-patience or --stop-at-target."""
        return self._is_out_of_patience or self._is_at_target

    @property
    def _is_at_target(self) -> bool:
        if self._target is None or is_switched_on(os.environ, TRIAL_GOES_ON):
            return False
        return self._target.is_met_by(self._by_bare_names(self.metrics))

    def _by_bare_names(self, metrics: Mapping[str, Any]) -> dict[str, Any]:
        """Return a validation's metrics without `eval_`; the first set's metrics also appear without the set's name."""
        renamed = {}
        for prefix in (f"eval_{self._first_set}_", "eval_"):
            for name, value in metrics.items():
                if name.startswith(prefix):
                    renamed[name.removeprefix(prefix)] = value
        return renamed

    @property
    def _is_out_of_patience(self) -> bool:
        patience = self._settings.early_stopping_patience
        return patience is not None and self.best.waited >= patience

    def has_request(self) -> bool:
        """Return whether this rank waits for a sync point, to stop or save; safe to call from any thread."""
        return self.control.should_training_stop or self.control.should_save

    def agree(self, before: TrainerControl) -> TrainerControl:
        """Return the requests agreed `before`, plus what the metric demands and what any rank has requested since."""
        asked = replace(self.control)
        collectives = self._collectives
        self.control.should_training_stop = False
        self.control.should_save = False
        if self._callbacks:
            requests = _CallbackRequests(bool(asked.should_training_stop), bool(asked.should_save))
            requests = collectives.agree(requests, if_cut_off=requests)
            # The stages of a pipeline that is lost meanwhile may differ, so its last stage decides.
            requests, self._states = collectives.from_last_stage([requests, callbacks.states_of(self._callbacks)])
            asked = TrainerControl(*requests)
        saves = before.should_save or asked.should_save or self._is_new_best
        self._is_new_best = False
        stops = before.should_training_stop or asked.should_training_stop or self.ends_run
        return TrainerControl(stops, saves)

    def describe_stop(self, batches: int) -> str:
        """Return the line that says why the run ends early."""
        if self._is_at_target:
            why = f"the target {self._target} is reached"
        elif self._is_out_of_patience:
            why = f"{self._key} has not improved in {plural(self.best.waited, 'validation')}"
        else:
            why = "a callback requested it"
        return f"stopping after {self._schedule.updates_after(batches)} steps: {why}"

    @property
    def awaits_checkpoints(self) -> bool:
        """Whether a checkpoint must be complete before training continues."""
        return callbacks.handles(self._callbacks, "on_save")

    def saved(self, batches: int, before: TrainerControl, find: Callable[[int], Path | None]) -> TrainerControl:
        """Tell the callbacks of the checkpoint after `batches` batches, if `find` returns one; then `agree`."""
        if not self.awaits_checkpoints or self._settings.checkpoint is None:
            return before
        self._collectives.barrier()
        checkpoint = find(batches)
        if checkpoint is not None:
            self._call("on_save", batches, checkpoint=str(checkpoint))
        return self.agree(before)

    def end(self, batches: int) -> None:
        """End the run after `batches` batches."""
        self._call("on_train_end", batches)
        self._wait_for_callbacks()

    def _wait_for_callbacks(self) -> None:
        """Wait on the host for all ranks' callbacks, since NCCL and the export have fixed timeouts."""
        if self._callbacks:
            self._collectives.barrier()

    def close(self) -> None:
        """Let the trackers write what is left; needs no other rank."""
        trackers = self._trackers
        self._trackers = None
        if trackers is not None:
            trackers.close()

    def _is_logging_rank(self) -> bool:
        return self._collectives.world.is_last_stage and self._collectives.is_logging_rank()

    def _epochs(self, batches: int) -> float:
        return batches / self._schedule.batches_per_epoch

    def _call(self, event: str, batches: int, **more: Any) -> None:
        settings = self._settings
        is_logging_rank = self._is_logging_rank()
        if not self._callbacks:
            return
        if self._collectives.world.identity.threads and not is_logging_rank:  # threads share callbacks
            return
        if settings.eval_steps:
            eval_strategy = "steps"
        elif self._schedule.validate_every:
            eval_strategy = "epoch"
        else:
            eval_strategy = "no"
        # Callbacks written for transformers read these names.
        training_arguments = {
            "metric_for_best_model": settings.metric_for_best_model or self._key,
            "greater_is_better": settings.maximises,
            "eval_strategy": eval_strategy,
            "output_dir": settings.checkpoint,
        }
        checkpoint = self.best_checkpoint()
        state = TrainerState(
            global_step=self._schedule.updates_after(batches),
            max_steps=self._schedule.total_updates,
            epoch=self._epochs(batches),
            best_metric=self.best.value,
            best_global_step=self.best.step,
            best_model_checkpoint=checkpoint[0] if checkpoint else None,
            is_world_process_zero=is_logging_rank,
            is_local_process_zero=is_logging_rank,
            log_history=self._history,
        )
        args = SimpleNamespace(**vars(settings) | training_arguments)
        with running_users_code(self._collectives.world.timeout_s):
            callbacks.call(self._callbacks, event, args, state, self.control, model=self._model, **more)

    # --- the best checkpoint

    def best_steps(self) -> tuple[int, ...]:
        """Return the steps of the improvements whose checkpoints are wanted, the best first."""
        if not self._settings.keeps_best:
            return ()
        return tuple(step for step, *_ in self.best.improvements)

    def best_checkpoint(self) -> tuple[str, int] | None:
        """Return the best checkpoint that exists, and its step; needs no other rank."""
        for step in self.best_steps():
            for directory in self._directories:
                path = find_step(directory, step)
                if path is not None:
                    return str(path), step
        return None

    def loaded(self, step: int) -> None:
        """Note that the weights of the improvement at `step` have been restored."""
        self.metrics = next(metrics for at, _, metrics in self.best.improvements if at == step)

    # --- state

    def values(self) -> dict[str, Any]:
        followed = {"rule": self._rule, "best": encode(tuple(self.best)), "metrics": encode(self.metrics)}
        state: dict[str, Any] = {}
        if self.metrics:
            state.update(followed)
        state["callbacks"] = self._states
        state["run"] = self._run
        return {name: value for name, value in state.items() if value}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        if values.get("rule") == self._rule:
            self.best = BestMetric(*decode(values["best"]))
        else:
            self.best = BestMetric()
        if self._settings.evaluate:
            self.metrics = {}
        else:
            self.metrics = decode(values.get("metrics")) or {}
        self._run = values.get("run", self._run)
        self._states = values.get("callbacks", [])
        callbacks.load_states(self._callbacks, self._states)
