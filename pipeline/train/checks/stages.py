"""Check at start-up that the stages of a cut model compute what the whole model does."""

import json
from functools import partial
from itertools import accumulate

from pipeline.cluster.json_collectives import broadcast_value
from pipeline.cluster.world import World, barrier
from pipeline.core.log import get_logger
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.global_rng import HOST_GENERATORS, set_state, state_of
from pipeline.models.layered import LayeredModel
from pipeline.models.probe import code_of
from pipeline.models.python_state import Reachable
from pipeline.models.replay.blocks import Recipe
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.plan_values import plan_to_values
from pipeline.replan.findings import keeps_findings, reuse
from pipeline.replicas.collectives import Collectives
from pipeline.stage.json_state import decode, encode
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.plan import RunPlan, Task

logger = get_logger(__name__, rank_zero_only=True)


def check_stages(plan: RunPlan, task: Task, collectives: Collectives | None) -> None:
    """Run the check on the leader, for this run's partition. All ranks call it; a dry run has no `collectives`.

    Raises:
        UserError: on all ranks, if the stages differ from the whole model in a mode that the run uses.
    """
    model = task.model
    settings = plan.settings
    partitions = [counts for counts in dict.fromkeys(plan.partitions) if len(counts) > 1]
    if not isinstance(model, CutModel) or not partitions:
        return
    if collectives is not None and len(plan.counts) > 1:
        _share_generators(model.recipe, collectives.world)
    if plan.spec.stages_per_worker > 1 and model.recipe.plan.carried:
        raise UserError(
            f"the forward pass stores {min(model.recipe.plan.carried)} for the next forward pass, but --pipeline "
            f"{settings.pipeline} puts several stages on each worker, and they would share that value; choose a "
            "schedule with one stage per worker"
        )
    if plan.spec.stages_per_worker > 1 and model.recipe.plan.outer_changes:
        changes = model.recipe.plan.outer_changes
        logger.warning(
            f"warning: the forward pass changes {changes[0]}, and --pipeline {settings.pipeline} repeats the change "
            "for each stage of a worker; if this affects the model's output, choose a schedule with one stage per "
            "worker"
        )

    for counts in partitions:
        for name, stage in model.recipe.plan.assigned_by_stage(counts).items():
            attribute = name.rpartition(".")[2]
            if stage and task.optimizer is not None and task.optimizer.hooks_mention(attribute):
                raise UserError(
                    f"an optimiser hook uses {name}, which the forward pass does not assign until stage {stage}; "
                    "assign it before the first layer, or in the hook"
                )

    def check() -> str:
        problems = []
        with GENERATOR_LOCK, startup_phase("checking the stages against the whole model"):
            for counts in partitions:
                first_blocks = [0, *accumulate(counts[:-1])]
                problems.append(_check_cuts(model, first_blocks))
        return next(filter(None, problems), "")

    if model.recipe.checks:
        if collectives is None:
            problem = check()
        else:
            outcome = None
            if collectives.is_leader and not collectives.joined_late:
                outcome = attempt(check)
            problem = collectives.broadcast_from_zero(outcome)
        if problem:
            model.recipe.plan.evaluation_error = problem
    validates = task.val is not None and (settings.validate_every or settings.evaluate)
    if validates or task.evaluation.test is not None:
        check_evaluates(model, stages=len(partitions[0]))


def _share_generators(recipe: Recipe, world: World) -> None:
    """Give all stages the first stage's state of the NumPy and `random` generators that the forward draws from.

    Every stage repeats those draws, and a program need not seed its own generators. All stages call this.
    """
    if world.pipeline_group() is None:
        return
    changed = {holder for holder, key in recipe.plan.changed.values() if key is None}
    holders = Reachable(recipe.template, code_of(recipe.loss)).holders if changed else {}
    generators = [holders[name] for name in sorted(changed) if isinstance(holders.get(name), HOST_GENERATORS)]
    if not generators:
        return
    barrier(world.pipeline_group(), world.timeout_s)  # unlike a broadcast, a barrier waits for a slow start-up
    states = broadcast_value(encode(list(map(state_of, generators))), world.pipeline_group(), source=0)
    for generator, state in zip(generators, decode(states), strict=True):
        set_state(generator, state)


def _check_cuts(model: CutModel, first_blocks: list[int]) -> str:
    """Run `CutModel.check`, unless the same stages have passed the check in an earlier attempt."""
    recipe = model.recipe
    check = partial(model.check, first_blocks)
    if not keeps_findings():
        return check()
    try:
        trace = json.dumps(plan_to_values(recipe.plan))
    except ValueError:  # the trace cannot be compared with another attempt's
        return check()
    return reuse(
        "the check of these stages",
        check,
        model=recipe.template,
        loss=recipe.loss,
        conditions=recipe.conditions,
        question=(first_blocks, trace, recipe.head.path, recipe.batches.form()),
        to_values=str,
        from_values=str,
    )


def check_evaluates(model: LayeredModel, *, stages: int) -> None:
    """Raise `UserError` if a cut model is known to fail in evaluation mode."""
    if isinstance(model, CutModel) and stages > 1 and model.recipe.plan.evaluation_error:
        raise UserError(model.recipe.plan.evaluation_error)
