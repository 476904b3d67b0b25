"""The signs that a bare --resume would pass off an earlier run as the result of a command that asks for another.

A bare --resume continues whatever its directory holds, so that a command can be repeated. It is refused for

    other training data                            `checks/data.py`
    other initial weights                          `check_same_init`
    other training options, if nothing is left     `changed_training_options`

A user who names the checkpoint has chosen it, and a restart or relaunch continues its own job, so neither is refused.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pipeline.checkpointing.changed_options import changed_options
from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.config.base import FIT
from pipeline.core.config.evaluation import EvaluationConfig
from pipeline.core.options.flags import flags_of
from pipeline.core.resume_rule import START_NEW_RUN, restart_directories
from pipeline.errors import UserError
from pipeline.loading.epochs import StepSchedule
from pipeline.settings import FLAGS, Settings, default_settings
from pipeline.sync.config import SyncConfig
from pipeline.sync.registry import SYNC_FIELDS
from pipeline.train.plan import RunPlan
from pipeline.train.saving.initial_weights import OWN_WEIGHTS, WITHOUT_INIT, InitialWeights

COMMAND = "command"  # key in a checkpoint's values; its value is None if the command is unknown

_OF_LAYOUT = {"pipeline", "stages_per_worker", "microbatches", "extra_in_flight", "in_flight", "tf32"}
_OF_EVALUATION = {"validate_every", *(flag.field for flag in flags_of(EvaluationConfig))}
_OF_LENGTH = {"epochs", "max_steps", "steps_set_length"}
_OF_BATCH = {"batch_size", "accumulate", "global_batch"}
_OFTEN_SCALED = {"learning_rate", "weight_decay", "warmup_steps"}  # by WORLD_SIZE, in a script


def is_restart(environment: Mapping[str, str]) -> bool:
    """Return whether the launcher, and not the user, has started this attempt."""
    attempt = current_attempt(environment)
    is_relaunch = attempt is not None and attempt.is_relaunch
    follows_own_attempt = bool(restart_directories(environment))  # empty if the user repeats an interrupted command
    return is_relaunch or follows_own_attempt or environment.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"


def is_bare_resume(asked: Settings) -> bool:
    """Return whether the user has just started a command whose --resume names no checkpoint."""
    return asked.resume == "" and not is_restart(os.environ)


def ways_out(asked: Settings) -> str:
    """Return the remedy of each refusal."""
    return f"{START_NEW_RUN}; to continue the old one anyway, pass --resume {asked.checkpoint} --checkpoint NEW"


def script_world_size(world: World) -> int:
    """Return the number of processes that run the script."""
    return 1 if world.identity.threads else world.size


def check_same_init(now: InitialWeights, *, stored: str | None, folder: Path, asked: Settings) -> None:
    """Raise `UserError` if the checkpoint `folder`, with the record `stored`, is of a run from other weights."""
    if not now.differ_from(stored) or now.are_result_of(folder):
        return
    began = "from other initial weights"
    if stored in (OWN_WEIGHTS, WITHOUT_INIT):
        began = "without init=" if now.model is None else "without pretrained weights"
    raise UserError(
        f"the run in {asked.checkpoint} began {began}, so --resume would ignore {now.place}; {ways_out(asked)}"
    )


# --- options


def command_values(asked: Settings, world: World, *, init_checksum: str | None) -> dict[str, Any]:
    """Return what a checkpoint records of the command; its settings also depend on what start-up has decided."""
    return {"options": _given_options(asked), "world_size": script_world_size(world), "init": init_checksum}


def _given_options(asked: Settings) -> dict[str, Any]:
    values = asked.to_values()
    defaults = default_settings(asked.task).to_values()
    given = {flag.field: values[flag.field] for flag in FLAGS if values[flag.field] != defaults[flag.field]}
    return dict(json.loads(json.dumps(given)))  # as a checkpoint returns them


def changed_training_options(stored: Mapping[str, Any], plan: RunPlan, world: World) -> list[str]:
    """Describe the options with which this command would have trained other weights than the `stored` values' run.

    Another layout is no such change, nor is what follows from it: the options of the replicas, of the batch and of the
    run's length, and those that a script may derive from WORLD_SIZE.
    """
    if stored[COMMAND] is None:
        return []
    before = stored[COMMAND]["options"]
    now = _given_options(plan.decisions.asked)
    fields = {name for name in before.keys() | now.keys() if before.get(name) != now.get(name)}
    fields -= _OF_LAYOUT | _OF_EVALUATION

    has_other_pipelines = stored["pipelines"] != plan.pipelines
    has_other_size = plan.settings.task == FIT and stored[COMMAND]["world_size"] != script_world_size(world)
    if has_other_pipelines or has_other_size:
        fields -= _OF_BATCH | _OF_LENGTH
    if has_other_pipelines:
        fields -= {*SYNC_FIELDS, *_fields_of_replicas()}
    if has_other_size:
        fields -= _OFTEN_SCALED
    if stored["global_batch"] == plan.global_batch:
        fields -= _OF_BATCH
    if not _is_beyond_end(plan.steps):
        fields -= _OF_LENGTH
    return changed_options(stored["settings"], plan.settings, among=fields)


def _is_beyond_end(schedule: StepSchedule) -> bool:
    is_beyond_steps = schedule.max_updates is not None and schedule.made > schedule.max_updates
    return is_beyond_steps or schedule.start > schedule.epochs * schedule.batches_per_epoch


def _fields_of_replicas() -> set[str]:
    configs = [config for config in SyncConfig.__mro__ if config.__module__ == SyncConfig.__module__]
    return {name for config in configs for name in config.__annotations__}
