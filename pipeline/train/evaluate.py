"""Validates weights and trains nothing."""

from __future__ import annotations

from dataclasses import replace

from pipeline.cluster.world import World
from pipeline.errors import UserError
from pipeline.replicas.collectives import FixedCollectives
from pipeline.schedules.program import edges
from pipeline.settings import Settings
from pipeline.train.given_profile import GivenProfile
from pipeline.train.plan import Task, plan_run
from pipeline.train.run import choose_cut, find_begun_for_all, say_on_rank_zero
from pipeline.train.trainer import Trainer
from pipeline.transport import choose_transport


def evaluate(settings: Settings, task: Task, world: World) -> None:
    """Validates what --resume names, or without it the weights that the model begins with, as this rank of `world`.

    Every pipeline has its share of the samples.

    Raises:
        UserError: there is no such checkpoint, it is another model's, or there is nothing to validate on.
    """
    if task.val is None:
        raise UserError("to validate takes samples: give data with a part for validation")
    settings = replace(settings, resume=settings.resume_directory, checkpoint=None)  # nothing is written there
    others, say = FixedCollectives(world), say_on_rank_zero(world)
    counts = choose_cut(settings, task, others, say, profile=GivenProfile(settings, task, world.device))
    begun = find_begun_for_all(settings, others, samples=None)
    plan = plan_run(settings, task, counts, pipelines=world.num_pipelines, say=say, begun=begun)
    others.connect()
    shape = plan.shape
    transport = choose_transport(settings.backend, world, edges(plan.schedule, shape), laps=shape.stages_per_worker)
    trainer = Trainer(plan, task, others, transport)
    if begun is not None:
        trainer.resume(begun)
    trainer.evaluate()
    transport.close()
    trainer.progress.close()
    others.close()
