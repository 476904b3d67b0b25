"""Find a model's hidden weight matrices, which Muon is meant for. The result does not depend on any partition."""

from collections import defaultdict

from torch import nn

from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel


def hidden_matrices(model: LayeredModel) -> frozenset[str]:
    """Return the full names of the layers' 2-D weights, except embeddings, tied weights and the output head.

    A layer's weight has "weight" in its attribute's name, unlike a free parameter such as a table of positions.
    """
    model = (model.in_blocks() or model) if isinstance(model, CutModel) else model
    names = defaultdict[int, set[str]](set)
    matrices = set[str]()
    for block, skeleton in zip(model.blocks, model.skeletons, strict=True):
        for local, parameter in skeleton.named_parameters(remove_duplicate=False):
            path, _, attribute = local.rpartition(".")
            names[id(parameter)].add(block.prefix + local)
            if parameter.dim() == 2 and "weight" in attribute and _multiplies(skeleton, path):
                matrices.add(block.prefix + local)
    tied = {name for group in names.values() if len(group) > 1 for name in group}
    return frozenset(matrices - tied - {*model.ties, *model.ties.values()} - _output_head(model))


def _multiplies(block: nn.Module, path: str) -> bool:
    """Return whether the module at `path` uses a 2-D weight as a matrix, and not as a lookup table or as scales."""
    module = dict(block.named_modules(remove_duplicate=False))[path]
    return not hasattr(module, "num_embeddings") and not hasattr(module, "normalized_shape")


def _output_head(model: LayeredModel) -> set[str]:
    """Return the weights, frozen or not, of the last block that has weights of two or more dimensions.

    A block of a cut model may hold several units, of which only the last with such weights counts.
    """
    for index in reversed(range(len(model.blocks))):
        parameters = model.skeletons[index].named_parameters(remove_duplicate=False)
        weights = {model.blocks[index].prefix + local for local, parameter in parameters if parameter.dim() > 1}
        if weights:
            return _of_last_unit(model, index, weights) if isinstance(model, CutModel) else weights
    return set()


def _of_last_unit(model: CutModel, index: int, weights: set[str]) -> set[str]:
    plan = model.recipe.plan
    contents = plan.contents[index]
    called = sorted((path for path in contents.units if path in plan.positions), key=plan.positions.__getitem__)
    by_unit = ({name for name in weights if name.startswith(f"{path}.")} for path in reversed(called))
    return next(filter(None, by_unit), set()) | weights.intersection(contents.tensors)
