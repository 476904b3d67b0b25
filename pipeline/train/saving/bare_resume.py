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
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from pipeline.checkpointing.changed_options import changed_options
from pipeline.checkpointing.directory import checkpoints
from pipeline.checkpointing.pretrained import open_source
from pipeline.cluster.world import World
from pipeline.core.attempt import current_attempt
from pipeline.core.config.base import FIT
from pipeline.core.config.evaluation import EvaluationConfig
from pipeline.core.options.flags import flags_of
from pipeline.core.resume_rule import START_NEW_RUN, restart_directories
from pipeline.core.startup import report_progress
from pipeline.errors import UserError
from pipeline.loading.epochs import StepSchedule
from pipeline.models.checksums import checksum
from pipeline.models.replay.cut import CutModel
from pipeline.settings import FLAGS, Settings, default_settings
from pipeline.stage.weight_average import AVERAGE
from pipeline.sync.config import SyncConfig
from pipeline.sync.registry import SYNC_FIELDS
from pipeline.train.plan import RunPlan, Task

COMMAND = "command"  # key in a checkpoint's values; its value is None if the command is unknown
NO_INIT = ""  # the checksum of a run that began with the model's own weights
COMPARED_VALUES = 1 << 24  # of the initial weights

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


# --- initial weights


def init_of(asked: Settings, task: Task) -> str | None:
    """Return where the run's initial weights are, whether `fit` or `cut` was given them."""
    if asked.init is None and isinstance(task.model, CutModel) and task.model.recipe.stored:
        return next(iter(task.model.recipe.stored.values())).origin.source or None
    return asked.init


def checksum_of_init(init: str | None) -> str | None:
    """Return a checksum of initial weights that depends on neither their path nor their format; None if unreadable."""
    if init is None:
        return NO_INIT
    with suppress(UserError, OSError):
        return f"{checksum(_compared_tensors(init)):08x}"
    return None


def _compared_tensors(init: str) -> dict[str, Tensor]:
    """Read all tensors of a small model, and of a large one its vectors and its smallest matrices."""
    source = open_source(init)
    shapes = source.shapes
    tensors = {}
    values = 0
    for name in sorted(shapes, key=lambda name: (len(shapes[name]) > 1, shapes[name].numel(), name)):
        if values >= COMPARED_VALUES:
            break
        report_progress()
        tensors[name] = source.read(name)
        values += shapes[name].numel()
    return tensors


def check_same_init(init: str, *, now: str, stored: str | None, folder: Path, asked: Settings) -> None:
    """Raise `UserError` if the checksum of `init` is not the one `stored` in the checkpoint `folder`."""
    if stored is None or stored == now or _is_result_of_run(init, folder):
        return
    began = "without init=" if stored == NO_INIT else "from other initial weights"
    raise UserError(f"the run in {asked.checkpoint} began {began}, so --resume would ignore {init}; {ways_out(asked)}")


def _is_result_of_run(init: str, folder: Path) -> bool:
    """Return whether `init` has the weights of one of the run's checkpoints, as when a script exports over it."""
    from pipeline.checkpointing import dcp  # slow to import

    tensors = _compared_tensors(init)
    for checkpoint in {folder, *checkpoints(folder.parent)}:
        for prefix in ("model.", AVERAGE):
            with suppress(UserError):  # an older checkpoint may be damaged
                dtypes = dcp.read_dtypes(checkpoint)
                names = {prefix + name: name for name in tensors if prefix + name in dtypes}
                stored = {key: torch.empty_like(tensors[name], dtype=dtypes[key]) for key, name in names.items()}
                if not stored:
                    continue
                dcp.load(checkpoint, stored)
                if all(torch.equal(stored[key].to(tensors[name]), tensors[name]) for key, name in names.items()):
                    return True
    return False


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
