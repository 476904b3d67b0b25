"""The log lines at the beginning and end of a run of `fit` or the scripts."""

import os
import shlex

from pipeline.checkpointing.changed_options import changed_options
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.core.attempt import current_attempt
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.report.duration import steps_line
from pipeline.report.training_log import NullTrainingLog, TrainingLog
from pipeline.train.lr.description import describe_rates, warmup_warning
from pipeline.train.lr.scheduler import LRScheduler
from pipeline.train.lr.user_scheduler import UserLRScheduler
from pipeline.train.plan import RunPlan

Log = TrainingLog | NullTrainingLog


def log_changed_options(log: Log, plan: RunPlan) -> None:
    """Log the options that differ from the resumed state's, except after a relaunch, where only the layout can."""
    if plan.resume is None:
        return
    is_snapshot = local_snapshot(plan.resume.folder) is not None
    attempt = current_attempt(os.environ)
    if is_snapshot and attempt is not None and attempt.relaunches:
        return
    changes = changed_options(plan.resume.settings, plan.settings)
    if not changes:
        return
    origin = "snapshot" if is_snapshot else "checkpoint"
    line = f"these options differ from the {origin}'s: {', '.join(changes)}"
    preset = plan.resume.settings["preset"]
    if preset is not None and plan.settings.preset is None:
        log.warning(f"warning: {line}; to resume with the original preset, pass --preset {preset}")
    else:
        log.info(line)


def log_schedule(log: Log, plan: RunPlan, scheduler: LRScheduler | UserLRScheduler, *, warns: bool) -> None:
    """Log the length of the run and its learning rates, and warn if they do not fit together."""
    settings = plan.settings
    if isinstance(scheduler, UserLRScheduler):
        log.info(f"{steps_line(plan.steps)}; the script's optimiser controls the learning rate")
        return
    log.info(f"{steps_line(plan.steps)}; {describe_rates(settings, plan.steps, scheduler.planned)}")
    is_timed_trial = is_switched_on(os.environ, TRIAL) and settings.max_steps is not None
    if not warns or is_timed_trial or settings.emulate is not None:
        return
    warning = warmup_warning(settings, plan.steps)
    if warning:
        log.warning(warning)


def log_export_command(log: Log, plan: RunPlan, *, best: str | None) -> None:
    """Log how to export the weights of a run that has written only checkpoints; `best` is its best checkpoint."""
    settings = plan.settings
    is_measurement = settings.emulate is not None or is_switched_on(os.environ, TRIAL)
    if settings.checkpoint is None or plan.decisions.asked.export is not None or is_measurement:
        return
    command = shlex.join(["heturun", "export", best or settings.checkpoint, os.path.join(settings.out, "model")])
    log.info(f"to export the weights, run: {command}")
