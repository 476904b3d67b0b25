"""Run all workers of a job as threads of one process, with the real schedule, coordinator and synchroniser.

This allows many replicas on a small machine. Stages communicate through queues, replicas through sockets.
"""

import dataclasses
import threading
from collections.abc import Callable, Sequence
from functools import partial

import torch

from pipeline.cluster.exit_handler import is_secondary
from pipeline.cluster.stage_threads import StageThreads
from pipeline.cluster.world import World
from pipeline.core.log import logging_rank
from pipeline.errors import Fenced, GroupBroken, TooFewReplicas, UserError
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.settings import Settings
from pipeline.train.emulated import emulated_replica_link
from pipeline.train.plan import Task
from pipeline.transport.local import local_transports
from pipeline.transport.protocol import Transport

TrainRank = Callable[[Task, Collectives, Transport], None]

CAUSE_S = 5.0  # how long to wait for the root cause after a secondary error


def run_threads(settings: Settings, task: Task, world: World, train_rank: TrainRank) -> None:
    """Run `train_rank` for every worker of the layout in its own thread; raise the root cause of any failure.

    Raises:
        UserError: the settings need separate processes.
    """
    if settings.checkpoint and max(world.placement.depths) > 1:
        raise UserError(
            "--checkpoint cannot save several stages under --launcher threads; use --export, or --launcher local"
        )
    torch.set_num_threads(1)
    placement = world.placement
    worlds = [_world_of(world, rank) for rank in range(placement.size)]
    stage_threads = [StageThreads(depth, timeout_s=world.timeout_s) for depth in placement.depths]
    for worker in worlds:
        worker.stage_threads = stage_threads[worker.pipeline]
        worker.replica_link = emulated_replica_link(settings, worker)
    # A schedule that is still to be chosen may be a V, with two stages per worker.
    stages_per_worker = 2 if task.chooses_schedule else settings.num_stages_per_worker
    transports: list[Transport] = []
    for pipeline in range(placement.num_pipelines):
        transports += local_transports(
            placement.depths[pipeline],
            pipeline=pipeline,
            stages_per_worker=stages_per_worker,
            timeout_s=world.timeout_s,
            devices=[worker.device for worker in worlds if worker.pipeline == pipeline],
        )

    def work(rank: int) -> None:
        if worlds[rank].device.type == "cuda":  # every thread has its own current device
            torch.cuda.set_device(worlds[rank].device)
        with logging_rank(rank):
            train_rank(task, ElasticCollectives(worlds[rank], settings), transports[rank])

    run_in_threads([partial(work, rank) for rank in range(placement.size)])


def run_in_threads(works: Sequence[Callable[[], None]], *, cause_s: float = CAUSE_S) -> None:
    """Run each function in its own thread until all have ended or one has failed; raise the root cause."""
    errors: list[BaseException] = []
    ended = 0
    changed = threading.Condition()

    def run_one(work: Callable[[], None]) -> None:
        nonlocal ended
        error: BaseException | None = None
        try:
            work()
        except BaseException as raised:  # the main thread raises it again
            error = raised
        with changed:
            ended += 1
            if error is not None:
                errors.append(error)
            changed.notify_all()

    for work in works:
        threading.Thread(target=run_one, args=(work,), daemon=True).start()
    with changed:
        changed.wait_for(lambda: errors or ended == len(works))
        changed.wait_for(lambda: ended == len(works) or not all(map(is_secondary_error, errors)), cause_s)
    if errors:
        raise root_cause(errors)


def root_cause(errors: Sequence[BaseException]) -> BaseException:
    """Return the first error that is not secondary, else the first of all."""
    for error in errors:
        if not is_secondary_error(error):
            return error
    return errors[0]


def is_secondary_error(error: BaseException) -> bool:
    """Return whether an error only reports that another worker went away."""
    return isinstance(error, Fenced | GroupBroken | TooFewReplicas) or is_secondary(error)


def _world_of(world: World, rank: int) -> World:
    placement = world.placement
    identity = dataclasses.replace(
        world.identity, rank=rank, size=placement.size, local_rank=rank, local_size=placement.size, mpi=False
    )
    thread_world = World(identity, placement, timeout_s=world.timeout_s, control=world.control)
    thread_world.select_device(world.device_option, quiet=True)
    thread_world.amp_source = world.amp_source
    return thread_world
