"""How a job is spread over its ranks in each phase: "whole", or "stopped" and then "resumed"."""

import random
from itertools import pairwise
from unittest import mock

from tests.random_jobs.drawing import DEPTHS, GLOBAL_BATCH, num_pipelines

TIMEOUT_S = 60


def phases_of(job):
    return ("stopped", "resumed") if job.stop else ("whole",)


def layout_of(job, phase):
    return job.resumed_layout if phase == "resumed" else job.layout


def num_ranks(job, phase):
    return sum(DEPTHS[layout_of(job, phase)])


def mean_batch_size(job, phase):
    """Return the mean of the pipelines' batch sizes."""
    if job.resumed_batch == "per pipeline":
        return GLOBAL_BATCH // num_pipelines(job.layout)
    return GLOBAL_BATCH // num_pipelines(layout_of(job, phase))


def layout_options(job, phase):
    """Return the options of heturun that should not change the result."""
    layout = layout_of(job, phase)
    pipelines = num_pipelines(layout)
    batch_size = mean_batch_size(job, phase)
    options = {"placement": layout, "pipeline": job.schedule, "batch_size": batch_size, "timeout": TIMEOUT_S}
    if phase == "resumed":
        options["pipeline"] = job.resumed_schedule
        if job.resumed_batch == "listed":
            options["batch_size"] = [batch_size] * pipelines
    if not job.has_unequal_shares:
        options["microbatches"] = job.microbatches
    if pipelines == 2 and job.microbatches == "counts":
        options["microbatches"] = [3, 1]
    if pipelines == 2 and job.microbatches == "sizes":
        options["batch_size"] = [batch_size + 2, batch_size - 2]
    if job.recompute:
        options["recompute"] = True
    if job.chunked_loss:
        options["chunked_loss"] = True
    return options


def layout_flags(job, phase):
    """Return the same options for a Trainer's HETURUN_ARGS."""
    options = layout_options(job, phase)
    if not isinstance(options["batch_size"], list):
        del options["batch_size"]  # it is one of the Trainer's arguments
    words = []
    for name, value in options.items():
        flag = "--" + name.replace("_", "-")
        if value is True:
            words.append(flag)
        elif isinstance(value, list):
            words += [flag, ",".join(map(str, value))]
        elif value is not None:
            words += [flag, str(value)]
    return " ".join(words)


def use_random_cuts(job, phase):
    """Replace the balancing of stages in this process, since uneven machines may put a cut anywhere."""

    def random_partition(settings, task, world, *, pipeline=None, **_):
        blocks = len(task.model.blocks)
        stages = world.placement.depths[pipeline or 0] * settings.num_stages_per_worker
        generator = random.Random(f"{job.cut_seed} {phase == 'resumed'}")
        cuts = sorted(generator.sample(range(1, blocks), stages - 1))
        return tuple(stop - start for start, stop in pairwise([0, *cuts, blocks]))

    if job.cut_seed is not None:
        mock.patch("pipeline.train.choices.partitioning.balanced_partition", random_partition).start()
