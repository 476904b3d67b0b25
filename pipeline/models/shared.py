"""Parameters that several blocks use, either declared in `LayeredModel.ties` or shared as the same object."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from torch import nn

from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel, owner_of


class Use(NamedTuple):
    """One name of a parameter: the number of the block, and the full name."""

    block: int
    name: str


@dataclass(frozen=True)
class SharedParameter:
    """A parameter with several names.

    Attributes:
        owner: the use whose name is stored in checkpoints, and whose initial value is used.
        uses: all uses, in block order.
        frozen: whether the parameter is excluded from training.
    """

    owner: Use
    uses: tuple[Use, ...]
    nbytes: int
    frozen: bool


def shared_parameters(model: LayeredModel) -> list[SharedParameter]:
    """Return every parameter that is tied or held by more than one block, in the order of first use.

    Raises:
        UserError: `ties` names a parameter that does not exist, or ties two parameters of different shapes.
    """
    parameters = {
        Use(index, block.prefix + local): parameter
        for index, (block, module) in enumerate(zip(model.blocks, model.skeletons, strict=True))
        for local, parameter in module.named_parameters(remove_duplicate=False)
    }
    by_name = {use.name: parameter for use, parameter in parameters.items()}
    _check_declared(model, by_name)
    groups = {id(parameter): id(parameter) for parameter in parameters.values()}  # union-find

    def group(parameter: nn.Parameter) -> int:
        key = id(parameter)
        while groups[key] != key:
            key = groups[key]
        return key

    for borrower, owner in model.ties.items():
        groups[group(by_name[borrower])] = group(by_name[owner])
    uses_by_group: dict[int, list[Use]] = {}
    for use, parameter in parameters.items():
        uses_by_group.setdefault(group(parameter), []).append(use)
    shared = []
    for uses in uses_by_group.values():
        declared = [owner_of(model, use.name) for use in uses if use.name in model.ties]
        if declared or uses[0].block != uses[-1].block:
            first = next((use for use in uses if use.name in declared), uses[0])
            parameter = parameters[first]
            shared.append(SharedParameter(first, tuple(uses), parameter.nbytes, not parameter.requires_grad))
    return shared


def _check_declared(model: LayeredModel, parameters: dict[str, nn.Parameter]) -> None:
    for names in model.ties.items():
        for name in names:
            if name not in parameters:
                raise UserError(
                    f"{model.name} has no parameter {name!r}, which appears in its `ties`; "
                    "use the parameter's full name"
                )
        one, other = (tuple(parameters[name].shape) for name in names)
        if one != other:
            raise UserError(
                f"{model.name} ties {names[0]} of shape {one} to {names[1]} of shape {other}; "
                "tied parameters must have the same shape"
            )


def with_all_ties(model: LayeredModel, shared: Sequence[SharedParameter] | None = None) -> LayeredModel:
    """Return the model with complete `ties`, which map every other name of a shared parameter to its owner's."""
    shared = shared_parameters(model) if shared is None else shared
    ties = {
        use.name: parameter.owner.name
        for parameter in shared
        for use in parameter.uses
        if use.name != parameter.owner.name
    }
    return model if ties == model.ties else replace(model, ties=ties)
