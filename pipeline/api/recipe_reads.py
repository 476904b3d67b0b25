"""Keep the training process from reading a script's own samples while the script builds its task.

`make_task` gets the objects that `load_data` has returned, since it may copy them or test their classes. The functions
that it calls to read examples do that in a loader process, if the job has any.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import replace

from pipeline.cluster.world import World
from pipeline.datasets.base import Splits
from pipeline.loading import damaged
from pipeline.loading.loader import Batch, Samples
from pipeline.loading.own_split import is_own
from pipeline.loading.seeding import TRAIN
from pipeline.loading.startup_process import StartupProcess, end_startup_processes
from pipeline.settings import Settings
from pipeline.train.plan import Task
from pipeline.train.run import loader_options, with_own_splits_in_loaders

_job: ContextVar[tuple[Settings, World] | None] = ContextVar("job", default=None)


@contextmanager
def reading_for(settings: Settings, world: World) -> Iterator[None]:
    """Let the functions below use this job's loader processes."""
    token = _job.set((settings, world))
    try:
        yield
    finally:
        _job.reset(token)


def readable_samples(samples: Samples, count: int) -> list[Batch]:
    """Return the first `count` samples that are not damaged, as examples at start-up; too few are repeated."""
    job = _job.get()
    if job is None or not is_own(samples):
        return damaged.readable_samples(samples, count)
    settings, world = job
    loaders = loader_options(settings, world).for_data(samples, seed=settings.seed, split=TRAIN)
    with closing(StartupProcess(loaders, shared=[samples])) as process:
        return process.call(damaged.readable_samples, samples, count)


def task_from(given: Splits, build: Callable[[Splits], Task]) -> Task:
    """Return what `build` makes of splits that only loader processes read. Those that it keeps are put back."""
    job = _job.get()
    if job is None:
        return build(given)
    wrapped = with_own_splits_in_loaders(given, *job)
    task = build(wrapped)
    if wrapped.train is not given.train or wrapped.val is not given.val:
        end_startup_processes()  # they would miss what the script changes next
    if task.train is wrapped.train:
        task = replace(task, train=given.train)
    if task.val is wrapped.val:
        task = replace(task, val=given.val)
    return task
