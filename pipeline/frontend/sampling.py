"""Train in the order of a user's sampler: `fit` shares all epochs at its start, and `Pipeline` one pass at a time."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from pipeline.checkpointing.resume import ResumeState
from pipeline.errors import UserError
from pipeline.loading.seeding import generator_lock
from pipeline.loading.user_data import Loaded
from pipeline.loading.user_sampler import SamplerOrder
from pipeline.replicas.collectives import Collectives, text_of_one_rank
from pipeline.settings import Settings
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.plan import sampler_order


def with_sampler(split: Any, loaded: Loaded, settings: Settings, *, pipelines: int, first_epoch: int = 0) -> Any:
    """Return the split with its epochs in the order of the user's sampler; unchanged without a sampler.

    Raises:
        UserError: --partition-data also sets the order, or `drop_last` leaves no batch.
    """
    if loaded.sampler is None:
        return split
    if settings.partition_data != "random":
        raise UserError(
            f"--partition-data {settings.partition_data} and the sampler both set the order; use only one of them"
        )
    multiple = settings.global_batch_size(pipelines) if loaded.drop_last else None
    order = SamplerOrder(loaded.sampler, split.size, seed=settings.seed, multiple=multiple, first_epoch=first_epoch)
    if loaded.drop_last and not order.size:
        raise UserError(
            f"drop_last=True drops all {order.untrimmed_size} training samples, since the global batch size is "
            f"{multiple}; use drop_last=False, or a smaller batch_size"
        )
    return replace(split, size=order.size, order=order)


def stored_order(resume: ResumeState | None) -> str | None:
    """Return the sample order of the epoch in which a checkpoint was written, if the checkpoint stores it."""
    if resume is None or not resume.position.samples:
        return None
    from pipeline.checkpointing import dcp  # slow to import

    return dcp.read_values(resume.folder).get("order")


def share_run(worker: FitLoop) -> None:
    """Give all ranks of `fit` the leader's order of each epoch that is left."""
    order = sampler_order(worker.task.train)
    collectives = worker.collectives
    world = worker.world
    if order is None or worker.settings.evaluate:
        return
    epochs = range(worker.plan.position.epoch, worker.step_schedule.epochs)
    is_alone = world.identity.threads or world.size == 1
    draws = is_alone or (collectives.is_leader and not collectives.joined_late)
    if draws:
        order.restore(epochs.start, stored_order(worker.plan.resume))
    if is_alone:
        with generator_lock():
            order.share(epochs, draws=True, from_drawer=lambda value: value)
    else:
        order.share(epochs, draws=draws, from_drawer=collectives.broadcast_from_zero)
        _check(order, epochs, collectives)


def share_pass(order: SamplerOrder, epoch: int, collectives: Collectives, is_main: Callable[[], bool]) -> None:
    """Give all ranks of a `Pipeline` the main rank's order of an epoch."""
    epochs = range(epoch, epoch + 1)
    while not order.share(epochs, draws=is_main(), from_drawer=partial(text_of_one_rank, collectives)):
        collectives.barrier()  # the main rank was lost, and another rank has taken over
    _check(order, epochs, collectives)


def _check(order: SamplerOrder, epochs: range, collectives: Collectives) -> None:
    local_problem = order.problem(epochs, ranks=collectives.world.size, reference=collectives.reference_value)
    problem = collectives.first_problem(local_problem)
    if problem is not None:
        raise UserError(problem)
