"""--evaluate: validate given weights without training."""

from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.replicas.collectives import StaticCollectives
from pipeline.settings import Settings
from pipeline.train.decisions import Decisions
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.plan import Task
from pipeline.train.run_hooks import NO_HOOKS, RunHooks
from pipeline.train.startup import open_worker

logger = get_logger(__name__, rank_zero_only=True)


def evaluate(settings: Settings | Decisions, task: Task, world: World, *, hooks: RunHooks = NO_HOOKS) -> None:
    """Validate the weights from --resume, else from --init, else the model's own weights, as this rank of `world`.

    Every pipeline takes its share of the samples. With --export the weights are also written to that path.

    Raises:
        UserError: the weights cannot be read or are another model's, or there is nothing to validate on.
    """
    if task.val is None and task.evaluation.test is None:
        raise UserError("evaluation needs validation samples: use a data set that has a validation split")
    decisions = Decisions.of(settings)
    settings = decisions.settings
    decisions = decisions.add(resume=settings.resume_directory, checkpoint=None)  # evaluation writes no checkpoint
    collectives = StaticCollectives(world)
    worker, _ = open_worker(FitLoop, decisions, task, collectives, hooks=hooks, trains=False)
    worker.checkpoints.load()
    hooks.after_load(worker)
    collectives.barrier()
    has_loaded = worker.plan.resume is not None or settings.init is not None
    if not has_loaded and settings.evaluate:  # else the caller has loaded the model
        logger.info(
            "evaluating the model's initial weights; pass --init FILE or --resume DIR to evaluate other weights"
        )
    worker.evaluate()
    worker.checkpoints.export(worker.batches)
    worker.transport.close()
    hooks.finish(worker)
    worker.progress.close()
    collectives.close()
    worker.checkpoints.raise_if_failed()
