"""Whether --auto-compile applies to a run, and to a rank. The first of these rules that applies decides:

    1. not for unknown code, nor under a schedule or a launcher that compiled code does not suit
    2. as typed
    3. as in the run that is resumed
    4. as in the preset, if the run is long enough to repay the compilation

The run's choice depends on no device, so all ranks make the same, and checkpoints keep it when the devices change.
"""

from pipeline.checkpointing.resume import kept_value
from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.models.criterion import BertPretraining, Classification
from pipeline.settings import Settings
from pipeline.train.decisions import Decided
from pipeline.train.plan import RunPlan, Task, is_stream
from pipeline.train.run_setup import has_built_in_model

logger = get_logger(__name__, rank_zero_only=True)

MIN_UPDATES = 1000


def is_built_in(settings: Settings, task: Task) -> bool:
    """Return whether the model and the loss are heturun's own."""
    is_loss_built_in = settings.loss is None and type(task.criterion) in (Classification, BertPretraining)
    return is_loss_built_in and has_built_in_model(settings, task)


def why_no_trial(plan: RunPlan, task: Task, world: World) -> str:
    """Return why a run's compiled blocks cannot be tested at start-up; "" if they can."""
    if not is_built_in(plan.settings, task):
        return "the model or its loss is not built in"
    if task.train is None or is_stream(task.train):
        return "a trial would use up samples of the stream"
    if world.identity.threads:
        return "the workers are threads of one process"
    if plan.schedule.splits_backward:
        return f"--pipeline {plan.settings.pipeline} splits each backward"
    return ""


def choose_auto_compile(plan: RunPlan, task: Task, world: World) -> Decided:
    """Return the value that takes the place of --auto-compile, and log why if it is off."""
    settings = plan.settings
    if not settings.auto_compile:
        return Decided()
    if settings.compile or settings.evaluate:
        return Decided(auto_compile=False)
    reason = why_no_trial(plan, task, world) or _why_not_preset(plan)
    if reason and is_meant_for(settings, world):
        logger.info(f"running uncompiled, since {reason}")
    return Decided(auto_compile=not reason)


def _why_not_preset(plan: RunPlan) -> str:
    settings = plan.settings
    if "auto_compile" not in settings.from_preset:
        return ""
    stored = {} if plan.resume is None else plan.resume.settings
    kept = kept_value("auto_compile", settings, stored)
    if kept is not None:
        return "" if kept or stored["compile"] else "the checkpoint's run did; pass --auto-compile to change that"
    if plan.steps.total_updates < MIN_UPDATES:
        return f"the run has fewer than {MIN_UPDATES:,} updates; pass --auto-compile to compile anyway"
    return ""


def is_meant_for(settings: Settings, world: World) -> bool:
    """Return whether --auto-compile concerns this rank: that of a preset is only for GPUs."""
    return world.device.type == "cuda" or "auto_compile" not in settings.from_preset
