"""--evaluate: validate given weights without training."""

from __future__ import annotations

from dataclasses import replace

from pipeline.cluster.world import World
from pipeline.errors import UserError
from pipeline.models.shared import with_all_ties
from pipeline.replicas.collectives import StaticCollectives
from pipeline.schedules.program import edges
from pipeline.settings import Settings
from pipeline.train.checkpointing.googlenet_pooling import with_trained_pooling
from pipeline.train.data_check import check_same_data
from pipeline.train.output_paths import check_outputs_writable, rank_outputs
from pipeline.train.plan import Task, plan_run, with_launch_order
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.run import broadcast_resume_state, export, resolve_partition, say_on_rank_zero, start_from
from pipeline.train.trainer import Trainer
from pipeline.transport import choose_transport, needs_launch_order


def evaluate(settings: Settings, task: Task, world: World) -> None:
    """Validate the weights of --resume, else those of --init, else the model's own, as this rank of `world`.

    Every pipeline takes its share of the samples. With --export the weights are also written there.

    Raises:
        UserError: the weights cannot be read or are another model's, or there is nothing to validate on.
    """
    if task.val is None:
        raise UserError("to validate takes samples: give data with a part for validation")
    settings = replace(settings, resume=settings.resume_directory, checkpoint=None)  # nothing is written there
    task = replace(task, model=with_all_ties(task.model))
    others, say = StaticCollectives(world), say_on_rank_zero(world)
    counts = resolve_partition(settings, task, others, say, profile=ProfileCache(settings, task, world.device))
    begun = broadcast_resume_state(settings, others, samples=None)
    settings, task = with_trained_pooling(settings, task, begun, say)
    plan = plan_run(settings, task, counts, pipelines=world.num_pipelines, say=say, begun=begun)
    others.connect()
    plan = with_launch_order(plan, needs_launch_order(settings.backend, world))
    check_same_data(task, others)
    outputs = rank_outputs(settings, pipeline=world.pipeline, stage=world.stage, stages=world.num_stages)
    check_outputs_writable([output for output in outputs if output.name == "export"], rank=world.rank, host=world.host)
    shape = plan.shape
    transport = choose_transport(settings.backend, world, edges(plan.schedule, shape), laps=shape.stages_per_worker)
    trainer = Trainer(plan, task, others, transport)
    if begun is not None:
        trainer.resume(begun)
    elif settings.init is not None:
        say(start_from(trainer, settings.init))
    elif settings.evaluate:  # other systems' scripts call this with a model that they have loaded themselves
        say("evaluating the weights that the model is built with; --init FILE or --resume DIR evaluates others")
    trainer.evaluate()
    export(trainer)
    transport.close()
    trainer.progress.close()
    others.close()
    trainer.archive.complain()
