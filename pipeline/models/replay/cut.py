"""Turn an unchanged `nn.Module` into a `LayeredModel`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import nn

from pipeline.errors import UserError
from pipeline.models.boundary import Tensors
from pipeline.models.global_rng import seeded
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.replay.batch import BatchFormat, Loss, default_loss
from pipeline.models.replay.blocks import Recipe
from pipeline.models.replay.check import check_cut
from pipeline.models.replay.meta import Stored, first_on_meta, with_stand_ins
from pipeline.models.replay.trace import make_plan
from pipeline.models.replay.units import alias, check_is_cuttable, copy_modules


@dataclass(frozen=True, kw_only=True)
class CutModel(LayeredModel):
    """A `LayeredModel` made by `cut`.

    Its first block takes `recipe.batches.flatten(batch)`, labels included. Its last block returns the mean loss,
    followed by the values named in `recipe.plan.metrics`.
    """

    recipe: Recipe

    def example_inputs(self) -> Tensors:
        return self.recipe.batches.example


def cut(
    model: nn.Module, example: Any, *, loss: Loss | None = None, check: bool = True, stored: Stored | None = None
) -> CutModel:
    """Cut a model into blocks, without changing it. Parameters and buffers keep their names.

    Args:
        example: a small batch: a dict of tensors, (input, label), or whatever `loss` takes.
        loss: (model, batch) -> a scalar mean, or (that, {name: mean}). By default `model(**batch).loss` for a dict,
            and the cross-entropy for (input, label).
        check: compare the loss and the gradients of the cut model with those of the whole one, on the example.
        stored: the initial values of parameters and buffers. A parameter is read when its block is built for training;
            tracing, the check and profiling use stand-ins for it.

    Raises:
        UserError: the model cannot be cut.
    """
    check_is_cuttable(model)
    if stored is None and (on_meta := first_on_meta(model)) is not None:
        raise UserError(f"{on_meta} is on the meta device; give init=, a hub name, a directory or a safetensors file")
    template = (copy_modules(model, alias) if stored is None else with_stand_ins(model, stored)).train()
    batches, loss = example if isinstance(example, BatchFormat) else BatchFormat(example), loss or default_loss
    with nullcontext() if stored is None else _without_weights(model), seeded(0):
        plan = make_plan(template, batches, loss)
        if check:
            check_cut(Recipe(template, plan, batches, loss))
    recipe = Recipe(template, plan, batches, loss, stored or {})
    first_units = {position: path for path, position in plan.positions.items()}
    names = [first_units.get(start, "model") for start in plan.starts]
    blocks = tuple(Block(name, "", partial(recipe.build, index)) for index, name in enumerate(names))
    return CutModel(type(model).__name__, blocks, 0, 0, batches.sample, instance=recipe.instance, recipe=recipe)


@contextmanager
def _without_weights(model: nn.Module) -> Iterator[None]:
    """Report what the model's code raises while it runs on stand-ins."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {error}".splitlines()[0]
        raise UserError(
            f"{type(model).__name__} cannot be traced without its weights ({reason:.200}); build it with its "
            "weights, or give it as a list of blocks"
        ) from error
