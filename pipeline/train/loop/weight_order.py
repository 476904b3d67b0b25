"""The order of a model's trained weights, by which Streaming DiLoCo cuts its fragments."""

from __future__ import annotations

from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel
from pipeline.stage.weights import parameter_refs
from pipeline.sync.model_averaging.fragments import WeightOrder


def weight_order(model: LayeredModel) -> WeightOrder:
    """Return the order of the unsplit model's `parameters()`, the same on all ranks and in every layout."""
    prefixes = [block.prefix for block in model.blocks]
    blocks = zip(prefixes, model.skeletons, strict=True)
    parameters = {name: parameter for name, _, parameter in parameter_refs(blocks)}
    names = list(parameters)
    if isinstance(model, CutModel):  # whose blocks are in the order of their calls
        defined = [name for name, _, _ in parameter_refs([("", model.recipe.template)]) if name in parameters]
        names = list(dict.fromkeys([*defined, *names]))

    entries = []
    for name in names:
        owner_name = model.ties.get(name, name)
        owner = parameters.get(owner_name, parameters[name])
        trained_elements = owner.numel() if owner.requires_grad else 0
        entries.append((name, id(owner), trained_elements))
    return WeightOrder.of(entries)
