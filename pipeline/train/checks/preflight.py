"""Check --resume and --init in the modes that load no weights (--dry-run, heturun profile)."""

from pathlib import Path

from pipeline.checkpointing.pretrained import check_initial_weights, open_source
from pipeline.checkpointing.resume import find_resume_state
from pipeline.checkpointing.selection import select_checkpoint
from pipeline.core.log import get_logger
from pipeline.settings import Settings
from pipeline.train.plan import Task, batching_of, untrimmed_size

logger = get_logger(__name__, rank_zero_only=True)


def check_weights(settings: Settings, task: Task, *, pipelines: int | None = None, elsewhere: bool = False) -> None:
    """Log which weights a run with these settings would start from.

    Args:
        pipelines: the job's number of pipelines, if known.
        elsewhere: whether the job will run on other hosts, which may have files that this host lacks.

    Raises:
        UserError: the weights cannot be read or do not fit the model; the real run would fail in the same way.
    """
    directory, _, warnings = select_checkpoint(settings)
    for warning in warnings:
        logger.warning(f"warning: {warning}")
    path = settings.init if directory is None else directory
    if path is None:
        return
    if elsewhere and not Path(path).exists():
        flag = "--init" if directory is None else "--resume"
        logger.info(f"{flag} {path}: not checked, since this host has no such path")
    elif directory is not None:
        samples = None if settings.evaluate else untrimmed_size(task.training_data)
        batching = batching_of(settings, task)
        resume = find_resume_state(directory, settings, samples=samples, pipelines=pipelines, batching=batching)
        logger.info(f"a run would resume from {resume.folder} after {resume.updates} updates")
    else:
        source = open_source(path, task.model.config)
        _, line = check_initial_weights(
            task.model, source, partial=settings.init_partial, evaluates=settings.evaluate and settings.task == "resnet"
        )
        logger.info(f"a run would load {line}")
