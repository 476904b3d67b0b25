"""Turn an unchanged `nn.Module` into a `LayeredModel`."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.global_rng import seeded
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.replay.batch import BatchFormat, Loss, default_loss
from pipeline.models.replay.blocks import Recipe
from pipeline.models.replay.check import check_cut
from pipeline.models.replay.trace import make_plan
from pipeline.models.replay.units import alias, check_is_cuttable, copy_modules, named_state


@dataclass(frozen=True, kw_only=True)
class CutModel(LayeredModel):
    """A `LayeredModel` made by `cut`.

    Its first block takes `recipe.batches.flatten(batch)`, labels included. Its last block returns the mean loss,
    followed by the values named in `recipe.plan.metrics`.
    """

    recipe: Recipe


def cut(model: nn.Module, example: Any, *, loss: Loss | None = None, check: bool = True) -> CutModel:
    """Cut a model into blocks, without changing it. Parameters and buffers keep their names.

    Args:
        example: a small batch: a dict of tensors, (input, label), or whatever `loss` takes.
        loss: (model, batch) -> a scalar mean, or (that, {name: mean}). By default `model(**batch).loss` for a dict,
            and the cross-entropy for (input, label).
        check: compare the loss and the gradients of the cut model with those of the whole one, on the example.

    Raises:
        UserError: the model cannot be cut.
    """
    check_is_cuttable(model)
    on_meta = next((name for name, tensor in named_state(model) if tensor.is_meta), None)
    if on_meta is not None:
        raise UserError(f"{on_meta} is on the meta device; build the model with its weights")
    template = copy_modules(model, _on_cpu).train()
    batches = BatchFormat(example)
    with seeded(0):
        plan = make_plan(template, batches, loss or default_loss)
    recipe = Recipe(template, plan, batches, loss or default_loss)
    if check:
        check_cut(recipe)
    first_units = {position: path for path, position in plan.positions.items()}
    names = [first_units.get(start, "model") for start in plan.starts]
    blocks = tuple(Block(name, "", partial(recipe.build, index)) for index, name in enumerate(names))
    return CutModel(type(model).__name__, blocks, 0, 0, batches.sample, instance=recipe.instance, recipe=recipe)


def _on_cpu(tensor: Tensor) -> Tensor:
    twin = alias(tensor)
    twin.data = twin.data.cpu()
    return twin
