"""Turn an unchanged `nn.Module` into a `LayeredModel`."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import pairwise
from typing import Any, override

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from pipeline.core.log import get_logger, muted
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.boundary import Tensors
from pipeline.models.global_rng import kept_generators, python_and_numpy_states, seeded
from pipeline.models.host_draws import may_draw_on_host
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.modes import enter_training_mode, saved_modes
from pipeline.models.probe import code_of
from pipeline.models.quantised import prepare_for_training, warn_if_mostly_unquantised
from pipeline.models.replay.batch import BatchFormat, Loss, check_loss, default_loss, loss_and_metrics
from pipeline.models.replay.blocks import Recipe
from pipeline.models.replay.check import cannot_cut, check_copy_is_private, check_cut, working_partition
from pipeline.models.replay.chunked_head import ChunkedHead, whole_logit_bytes
from pipeline.models.replay.errors import CannotCut
from pipeline.models.replay.loss_state import find_writes
from pipeline.models.replay.meta import Stored, check_has_values, fill_buffers, first_on_meta
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.planner import empty_plan, make_plan, single_block
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import (
    ON_CPU,
    Conditions,
    explained,
    keeping_if_needed,
    trial_of,
    without_collectives,
)
from pipeline.models.replay.units import COPY_REMEDY, check_is_cuttable, check_is_module, copy_modules, find_units
from pipeline.models.shared import with_all_ties

logger = get_logger(__name__, rank_zero_only=True)

MAX_CHECKED_STAGES = 16  # limit while the partition is unknown; the stages that train are checked again
REMEDY = "if the model works in a plain PyTorch loop, train it on one stage"


@dataclass(frozen=True, kw_only=True)
class CutOptions:
    """How `cut` treats a model.

    Attributes:
        in_place: train the module itself, and not a copy.
        split: find the possible cuts. Otherwise the model is one block, and no model is rejected as uncuttable.
        splits_later: a relaunch may split the model, so `in_blocks` must find the cuts that the relaunch would.
        levels: split levels of layers too; see `find_units`.
        evaluates: whether the model may be evaluated.
        check: compare the stages with the whole model before they train.
        checks_now: for a copy: compare it with the original here, and also in stages if `partition_unknown`.
        threads: whether the workers will be threads of this process.
        microbatch_size: the size of a real micro-batch, which is tried if the model fails on the small example.
        max_logit_bytes: chunk the loss from the first trial on, if the example's logits would need this much.
        find_plan: may supply the plan without a trace. It gets the function that traces, the model, the loss, the
            conditions, and all else that the plan depends on.
    """

    in_place: bool = False
    split: bool = True
    splits_later: bool = False
    levels: bool = True
    evaluates: bool = True
    check: bool = True
    checks_now: bool = True
    partition_unknown: bool = True
    threads: bool = False
    conditions: Conditions = ON_CPU
    microbatch_size: int | None = None
    max_logit_bytes: float = math.inf
    find_plan: Callable[[Callable[[], Plan], nn.Module, Loss, Conditions, Any], Plan] | None = None


@dataclass(frozen=True, kw_only=True)
class CutModel(LayeredModel):
    """A `LayeredModel` made by `cut`.

    Its first block takes `recipe.batches.flatten(batch)`, labels included. Its last block returns the mean loss,
    followed by the values named in `recipe.plan.metrics`.

    Attributes:
        in_blocks: returns the model with all of its possible cuts, or None if it cannot be cut.
        with_whole_levels: returns the model with no level of layers split, or None if none is split here.
    """

    recipe: Recipe
    in_blocks: Callable[[], CutModel | None]
    with_whole_levels: Callable[[], CutModel | None]

    @override
    def example_inputs(self) -> Tensors:
        return self.recipe.batches.example

    @contextmanager
    @override
    def scratch(self, device: torch.device) -> Iterator[Iterator[nn.Module]]:
        remedy = "set --partition to skip the measurement"
        what = f"{self.name} fails when its blocks are measured one by one"
        with explained(what, remedy, "pass the model as a list of blocks"), self.recipe.scratch(device) as blocks:
            yield blocks

    @contextmanager
    @override
    def explaining_failure(self) -> Iterator[None]:
        try:
            yield
        except CannotCut as error:
            if not self.recipe.checks or len(self.blocks) == 1:
                raise
            partition = working_partition(self.recipe)
            if partition is None:  # skipping the measurement would not help
                problem = f"{self.name} cannot be cut: {error.problem.replace(self.name, 'it', 1)}"
                raise cannot_cut(problem, partition) from error
            remedy = f"skip the measurement with a --partition that works, such as {partition} on two stages"
            raise CannotCut(error.problem, remedy, "pass the model as a list of blocks") from error

    def check(self, starts: Sequence[int]) -> str:
        """Compare the stages that begin with these blocks with the whole model; see `check_cut`."""
        return str(check_cut(self.recipe, starts) or "")

    @override
    def repeated_block(self, index: int) -> int | None:
        return self.recipe.plan.repeats.get(index)

    @override
    def why_not_more_blocks(self) -> str:
        plan = self.recipe.plan
        paths = list(plan.positions)
        if plan.joined:
            (start, stop, reason) = plan.joined[0]
            return f" ({paths[start]} to {paths[stop]} cannot be split apart, because {reason})"
        sizes = {name: parameter.numel() for name, parameter in self.recipe.template.named_parameters()}
        in_units = tuple(f"{path}." for path in paths)
        plain = [name for name in sizes if not name.startswith(in_units)]
        if 2 * sum(sizes[name] for name in plain) > sum(sizes.values()):
            return (
                f" (stages begin only at submodules that the forward pass calls, but most weights, such as "
                f"{max(plain, key=sizes.__getitem__)}, are used as plain parameters; to split it, make each layer an "
                "nn.Module and call it)"
            )
        if len(paths) == 1:
            return f" (its only layer with weights is {paths[0]}; to split it, build it from several modules)"
        return ""

    @override
    def why_uneven(self, stages: int) -> str:
        plan = self.recipe.plan
        model = self.recipe.template
        paths = list(plan.positions)
        shares = {}
        for start, stop in pairwise([*plan.starts, len(paths)]):
            if stop - start > 1:
                layers = nn.ModuleList(model.get_submodule(path) for path in paths[start:stop])
                shares[start, stop] = _count_bytes(layers) / max(1, _count_bytes(model))
        if max(shares.values(), default=0.0) <= 1 / stages:
            return ""
        start, stop = max(shares, key=shares.__getitem__)
        reason = next(span.reason for span in plan.joined if start <= span.start < stop)
        return (
            f"{shares[start, stop]:.0%} of {self.name}'s weights must stay on one stage "
            f"({paths[start]} to {paths[stop - 1]} cannot be split apart, because {reason})"
        )


def _count_bytes(module: nn.Module) -> int:
    return sum(weight.nbytes for weight in module.parameters())


def cut(
    model: nn.Module,
    example: Any,
    *,
    loss: Loss | None = None,
    stored: Stored | None = None,
    options: CutOptions = CutOptions(),
) -> CutModel:
    """Cut a model into blocks. Parameters and buffers keep their names.

    Args:
        example: a small batch, or its `BatchFormat`: a dict of tensors, (input, label), or whatever `loss` takes.
        loss: (model, batch) -> a scalar mean, or (loss, {name: mean}). By default `model(**batch).loss` for a dict,
            and the cross-entropy for (input, label).
        stored: the initial values of parameters and buffers. A parameter is read when its block is built for training;
            until then, trials use stand-ins for the parameters on the meta device.

    Raises:
        UserError: the model cannot be cut.
    """
    check_is_module(model)
    check_loss(loss)
    if stored is None:
        check_has_values(model)
    batches = example if isinstance(example, BatchFormat) else BatchFormat(example)
    loss = loss or default_loss
    prepare_for_training(model)
    warn_if_mostly_unquantised(model)
    if options.split:
        check_is_cuttable(model)
    else:
        _initialise_lazy_modules(model, batches, loss)
    template = model if options.in_place else copy_modules(model)
    if stored is not None:
        fill_buffers(template, stored)
    if not options.in_place:
        enter_training_mode(template)
    head = ChunkedHead()
    if whole_logit_bytes(template, batches.example) >= options.max_logit_bytes:
        head.switch_on(template, loss, batches, options.conditions)
    result = _cut(template, batches, loss, stored or {}, head, options)
    if options.check and options.checks_now and not options.in_place:
        _check_copy(result.recipe, model, options)
    _warn_of_second_calls(result)
    return result if options.split else _with_ties_as_in_stages(result)


def _with_ties_as_in_stages(model: CutModel) -> CutModel:
    """Give a tied parameter of a single block the owner that it has in stages, whose name it has in checkpoints."""
    parameters = model.recipe.template.named_parameters
    is_tied = len(list(parameters(remove_duplicate=False))) > len(list(parameters()))
    with muted():
        blocks = model.in_blocks() if is_tied else None
    return model if blocks is None else replace(model, ties=with_all_ties(blocks).ties)


def _cut(
    template: nn.Module, batches: BatchFormat, loss: Loss, stored: Stored, head: ChunkedHead, options: CutOptions
) -> CutModel:
    name = type(template).__name__

    def trace(example: Tensors, conditions: Conditions) -> Plan:
        model = template if options.in_place else copy_modules(template)
        plan = empty_plan(model, levels=options.levels) if options.split else single_block(model)
        with (
            head.deferring(model),
            trial_of(model, loss, conditions) as trial,
            seeded(0),
            without_collectives(options.split),
        ):

            def batch() -> Any:
                return batches.unflatten(trial.on_device(example))

            if options.split:
                states = python_and_numpy_states()
                make_plan(plan, trial, batches, loss, example, evaluates=options.evaluates)
                has_drawn = python_and_numpy_states() != states
                plan.draws_on_host = has_drawn or may_draw_on_host(model, code_of(loss).values())
                changes = plan.changed
            else:
                plan.metrics = tuple(loss_and_metrics(run_trial(trial, loss, batch()))[1])
                changes = trial.probe.python_state.changes()
            find_writes(plan, trial, loss, batch, {holder for holder, _ in changes.values()})
            plan.named_gpus = trial.redirect.named
        return plan

    def plan_of(example: Tensors, conditions: Conditions) -> Plan:
        if options.find_plan is None:
            return trace(example, conditions)
        samples = None if example is batches.example else options.microbatch_size
        question = (options.split, options.levels, options.evaluates, head.path, batches.form(), samples)
        return options.find_plan(partial(trace, example, conditions), template, loss, conditions, question)

    # One block needs a trial only for the names of the loss function's further values, and on any GPU but the first.
    if options.split or loss is not default_loss or options.conditions.device.index:
        what = f"{name} cannot be traced" + (" without its weights" if stored else "")
        remedy = "build it with its weights" if stored else REMEDY
        alternative = "pass it as a list of blocks"
        if not options.in_place:
            alternative += f"; {COPY_REMEDY}"
        is_explained = options.split or stored or not options.in_place
        phase = startup_phase("tracing the model") if options.split else nullcontext()
        with phase, explained(what, remedy, alternative) if is_explained else nullcontext():
            plan, example, conditions = _on_an_example(plan_of, batches, options)
    else:
        plan = single_block(template)
        example = batches.example
        conditions = options.conditions
    if plan.problem_type and options.in_place:  # only the last stage would set it; any rank may save the config
        vars(template.config)["problem_type"] = plan.problem_type
    recipe = Recipe(
        template=template, in_place=options.in_place, plan=plan, batches=batches, loss=loss, stored=stored,
        example=example, conditions=conditions, checks=options.check, head=head,
        needs_full_microbatch=example is not batches.example,
    )  # fmt: skip
    first_units = {position: path for path, position in plan.positions.items() if plan.is_traced}
    names = [first_units.get(start, "model") for start in plan.starts]
    blocks = tuple(Block(name, "", partial(recipe.build, index)) for index, name in enumerate(names))
    again = partial(_cut, template, batches, loss, stored, head)

    @cache
    def in_blocks() -> CutModel | None:
        in_parts = result if options.split else attempt(lambda: check_is_cuttable(template) or again(split_options))  # type: ignore[func-returns-value]
        return None if isinstance(in_parts, UserError) else in_parts

    @cache
    def with_whole_levels() -> CutModel | None:
        is_same = not options.split or find_units(template, levels=False) == plan.units
        return None if is_same else again(replace(options, levels=False))

    split_options = replace(options, split=True, evaluates=options.evaluates and options.splits_later)
    result = CutModel(
        name, blocks, 0, 0, batches.sample, instance=recipe.instance, recipe=recipe, in_blocks=in_blocks,
        with_whole_levels=with_whole_levels,
    )  # fmt: skip
    return result


def _on_an_example(
    plan_of: Callable[[Tensors, Conditions], Plan], batches: BatchFormat, options: CutOptions
) -> tuple[Plan, Tensors, Conditions]:
    """Return the plan, and what it was made on: the small example, or else a real micro-batch."""
    try:
        example = batches.example
        plan, conditions = keeping_if_needed(partial(plan_of, example), options.conditions)
    except UserError:
        raise
    except Exception:  # a forward may need more samples, as a codebook's initialisation does
        if options.microbatch_size is None:
            raise
    else:
        return plan, example, conditions
    example = batches.sample(options.microbatch_size)
    conditions = options.conditions if options.split else replace(options.conditions, keeps=True)
    plan, conditions = keeping_if_needed(partial(plan_of, example), conditions)
    return plan, example, conditions


def _check_copy(recipe: Recipe, original: nn.Module, options: CutOptions) -> None:
    blocks = len(recipe.plan.starts)
    stages = min(blocks, MAX_CHECKED_STAGES) if options.partition_unknown else 1
    starts = [stage * blocks // stages for stage in range(stages)]
    reference = None if first_on_meta(original) is not None or recipe.stored else original

    def check(conditions: Conditions) -> str:
        recipe.conditions = conditions
        check_copy_is_private(recipe, original, threads=options.threads)
        return str(check_cut(recipe, starts, original=reference) or "")

    with startup_phase("checking the copy of the model"):
        problem, _ = keeping_if_needed(check, recipe.conditions)
    recipe.plan.evaluation_error = problem or recipe.plan.evaluation_error


def _initialise_lazy_modules(model: nn.Module, batches: BatchFormat, loss: Loss) -> None:
    """Give lazy modules their shapes and initial values, as a plain loop's first forward does."""
    lazy = [tensor for tensor in (*model.parameters(), *model.buffers()) if is_lazy(tensor)]
    if lazy:
        restore = saved_modes(model)
        device = lazy[0].device
        with kept_generators(device), torch.no_grad():
            loss(model.eval(), batches.unflatten(tuple(tensor.to(device) for tensor in batches.example)))
        restore()


def _warn_of_second_calls(model: CutModel) -> None:
    """Warn if one block must hold the layers of many others, because the forward calls them again."""
    plan = model.recipe.plan
    template = model.recipe.template
    seen: set[str] = set()
    for block, contents in zip(model.blocks, plan.contents, strict=True):
        again = [path for path in contents.units if path in seen]
        seen.update(contents.units)
        size = sum(weight.numel() for path in again for weight in template.get_submodule(path).parameters())
        share = size / max(1, sum(weight.numel() for weight in template.parameters())) if len(again) > 1 else 0.0
        if share > 0.25:
            logger.warning(
                f"the forward pass calls {again[0]} and {len(again) - 1} more layers a second time, so the stage of "
                f"{block.name} must also hold those layers ({share:.0%} of the weights) and run the whole second call; "
                "concatenate the inputs of the two calls along the batch dimension, and call the model once"
            )
