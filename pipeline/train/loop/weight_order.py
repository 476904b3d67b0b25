"""The weights of a whole model: their order for Streaming DiLoCo's fragments, and their sizes for int8."""

from torch import nn

from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel
from pipeline.stage.weights import parameter_refs
from pipeline.sync.model_averaging.fragments import WeightOrder


def distinct_parameters(model: LayeredModel) -> list[nn.Parameter]:
    """Return the unsplit model's parameters, without data; a tied parameter occurs once."""
    parameters = _parameters_by_name(model)
    owners = [parameters.get(model.ties.get(name, name), parameter) for name, parameter in parameters.items()]
    return list({id(owner): owner for owner in owners}.values())


def _parameters_by_name(model: LayeredModel) -> dict[str, nn.Parameter]:
    prefixes = [block.prefix for block in model.blocks]
    blocks = zip(prefixes, model.skeletons, strict=True)
    return {name: parameter for name, _, parameter in parameter_refs(blocks)}


def weight_order(model: LayeredModel) -> WeightOrder:
    """Return the order of the unsplit model's `parameters()`, the same on all ranks and in every layout."""
    parameters = _parameters_by_name(model)
    names = list(parameters)
    if isinstance(model, CutModel):  # its blocks are in call order, not in the order of definition
        defined = [name for name, _, _ in parameter_refs([("", model.recipe.template)]) if name in parameters]
        names = list(dict.fromkeys([*defined, *names]))

    entries = []
    for name in names:
        owner_name = model.ties.get(name, name)
        owner = parameters.get(owner_name, parameters[name])
        trained_elements = owner.numel() if owner.requires_grad else 0
        entries.append((name, id(owner), trained_elements))
    return WeightOrder.of(entries)
