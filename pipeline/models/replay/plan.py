"""What tracing finds out about a model. Every rank finds the same blocks from the same model and example."""

import sys
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, NamedTuple

EXTRA_STATE = "_extra_state"  # torch's key for the result of `get_extra_state`
END = sys.maxsize  # the position after the last unit


class Origin(NamedTuple):
    """Where a tensor is made, in terms that hold for any batch.

    Attributes:
        position: the position of the latest unit called so far.
        event: the path of the unit, or the name of the function.
        detail: the tensor's index in a unit's result, or the line of code that calls the function.
    """

    position: int
    event: str
    detail: int | tuple[str, int]


@dataclass(frozen=True)
class Contents:
    """The state of one block: paths of units, and full names of the further parameters and buffers that it uses."""

    units: tuple[str, ...]
    tensors: tuple[str, ...]


class Span(NamedTuple):
    """A range of positions with no cut after `start` and up to `stop`. In messages, `reason` follows "because"."""

    start: int
    stop: int
    reason: str


@dataclass(eq=False)
class Plan:
    """The units of a model in the order of their first calls, and how the blocks divide them.

    Attributes:
        units: the paths of all units.
        positions: unit -> its index in that order, for the units that the example calls.
        starts: the first position of each block.
        last_read: origin -> the last position at which such a tensor is read.
        contents: the state of each block.
        shared_buffers: persistent buffers that several blocks read. The first block holds them, and sends them on.
        attributes: unit -> (submodule, attribute) of the tensors that its forward leaves in attributes.
        classes: the container classes in the results of events, by name.
        random_functions: further functions that were seen to draw random numbers.
        metrics: the names of the values that the loss function returns in addition to the loss.
        recomputes: whether code outside the units uses torch.utils.checkpoint.
        named_gpus: the GPUs that the forward's code names; a stage on any other GPU must redirect that code.
        views: the names of two parameters that share their memory.
        is_traced: false for the one block of a model that trains on one stage.
        joined: the spans that keep several units in one block, the longest first.
        repeats: block -> an earlier block that computes the same on the same shapes.
        changed: the Python state that a forward changes, as `PythonState.changes` gives it.
        temporary: the state that a forward changes and then resets, which an abandoned forward would leave behind.
        carried: the attributes in which code outside the units keeps values for the next forward.
        assigned: an attribute that code outside the units assigns in every forward -> the last assignment's position.
        counters: the tensors of units, outside the state dict, that every forward changes.
        written: the tensors outside the state dict that a forward writes to.
        written_state: the tensors in the state dict that a forward writes to, other than the statistics of norm layers.
        loss_writes: (holder, key, position of the last write) of the loss's state; see `loss_state.py`.
        loss_logs: the holders among these that checkpoints leave out, such as growing lists of scalars.
        draws_on_host: whether the loss or the forward may draw from the global generators of NumPy or `random`.
        evaluation_error: why the model cannot be evaluated in stages, or "" if it can; None if that was not tried.
        problem_type: what a classifier of transformers has inferred from its labels, and noted in its config.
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
    named_gpus: set[int] = field(default_factory=set)
    views: list[tuple[str, str]] = field(default_factory=list)
    is_traced: bool = True
    joined: list[Span] = field(default_factory=list)
    repeats: dict[int, int] = field(default_factory=dict)
    changed: dict[str, tuple[str, Any]] = field(default_factory=dict)
    temporary: dict[str, tuple[str, Any]] = field(default_factory=dict)
    carried: set[str] = field(default_factory=set)
    assigned: dict[str, int] = field(default_factory=dict)
    counters: set[str] = field(default_factory=set)
    written: set[str] = field(default_factory=set)
    evaluation_error: str | None = None
    problem_type: str | None = None
    written_state: set[str] = field(default_factory=set)
    loss_writes: list[tuple[str, str | int | None, int]] = field(default_factory=list)
    loss_logs: set[str] = field(default_factory=set)
    draws_on_host: bool = False

    @property
    def outer_changes(self) -> list[str]:
        """The state outside the units that a forward changes; each stage of one worker would change it in turn."""
        inside = tuple(f"{path}." for path in self.units)
        return sorted(
            {*self.carried, *(name for name in (*self.changed, *self.written) if not name.startswith(inside))}
        )

    def assigned_by_stage(self, counts: Sequence[int]) -> dict[str, int]:
        """Return the first stage that makes each of the assignments in `assigned`, given the blocks per stage."""
        starts = [self.starts[block] for block in accumulate(counts[:-1], initial=0)]
        return {name: bisect_right(starts, position) - 1 for name, position in sorted(self.assigned.items())}
