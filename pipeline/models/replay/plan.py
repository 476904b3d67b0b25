"""What tracing finds out about a model. Every rank computes the same plan from the same model and example."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple


class Origin(NamedTuple):
    """Where a tensor is made, in terms that hold for any batch.

    Attributes:
        position: that of the latest unit called so far.
        event: the path of the unit, or the name of the function.
        detail: the tensor's index in a unit's result, or the line of code that calls the function.
    """

    position: int
    event: str
    detail: int | tuple[str, int]


@dataclass(frozen=True)
class Contents:
    """The state of one block: paths of units, and full names of further parameters and buffers that it reads."""

    units: tuple[str, ...]
    tensors: tuple[str, ...]


@dataclass(eq=False)
class Plan:
    """The units of a model in the order of their first calls, and how the blocks divide them.

    Attributes:
        units: the paths of all units.
        positions: unit -> its index in that order, for the units that the example calls.
        starts: the first position of each block.
        last_read: origin -> the last position at which such a tensor is read.
        contents: the state of each block.
        shared_buffers: persistent buffers that several blocks read. The first block holds them, and they travel.
        attributes: unit -> (submodule, attribute) of the tensors that its forward leaves in attributes.
        classes: the container classes in the results of events, by name.
        random_functions: further functions that were seen to draw random numbers.
        metrics: the names of the values that the loss function returns beside the loss.
        recomputes: whether code outside the units uses torch.utils.checkpoint.
    """

    units: list[str]
    positions: dict[str, int] = field(default_factory=dict)
    starts: list[int] = field(default_factory=list)
    last_read: dict[Origin, int] = field(default_factory=dict)
    contents: list[Contents] = field(default_factory=list)
    shared_buffers: list[str] = field(default_factory=list)
    attributes: dict[str, list[tuple[str, str]]] = field(default_factory=dict)
    classes: dict[str, type] = field(default_factory=dict)
    random_functions: set[str] = field(default_factory=set)
    metrics: tuple[str, ...] = ()
    recomputes: bool = False
