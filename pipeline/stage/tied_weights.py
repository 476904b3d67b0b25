r"""Tied parameters that several workers use: the owner trains them, and the others hold read-only copies.

    owner      F0 B0 ------- + -- update --- F1       updates with the sum of all gradients
                            /             \
    copy       F0 B0 gradient              F1         uses the version that the owner's forward used

The owner is the worker of the first block that uses the parameter. All parameters that one worker shares with another
are sent in one message, over a *link*. A frozen parameter never changes, so it is not sent. Nor is a parameter that
only the stages of one worker share, as in the V placement.

Since the copies follow the owner's versions, the split model equals the unsplit model under every schedule.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import cast

import torch
from torch import Tensor, nn

from pipeline.models.replay.released import give_value
from pipeline.models.replay.units import alias
from pipeline.models.tensor_access import hook_tables, without_hooks
from pipeline.schedules.pipeline_spec import TieLink
from pipeline.stage.weights import Weights, parameter_refs

MAX_SEPARATE_BYTES = 32 << 20  # largest tied parameter whose gradient each stage of a worker adds up separately


@dataclass(frozen=True)
class Tie:
    """A parameter of `owner` of which `borrower` holds a copy, with its name in checkpoints."""

    owner: int
    borrower: int
    owner_name: str
    frozen: bool = False


def links_of(ties: Iterable[Tie]) -> tuple[TieLink, ...]:
    """Return the sorted pairs of workers that exchange tied parameters: (owner, worker with copies)."""
    return tuple(sorted({(tie.owner, tie.borrower) for tie in ties if not tie.frozen}))


@dataclass
class BorrowedParameter:
    """The local copy of a parameter that another worker owns, and its gradient since the last update.

    Attributes:
        leaf: the modules' Parameter object.
        value: the newest version that was received.
    """

    name: str
    owner_name: str
    leaf: nn.Parameter
    value: Tensor
    gradient: Tensor | None = None

    def receive(self, value: Tensor) -> None:
        """Use the owner's new version from the next forward on; micro-batches in flight keep their version."""
        self.value = value.detach()
        give_value(self.leaf, self.value)

    def take_gradient(self) -> Tensor:
        """Return and clear the accumulated gradient; an empty tensor if there is none."""
        gradient = self.gradient
        self.gradient = None
        return self.leaf.new_empty(0) if gradient is None else gradient.to_dense()


def borrow(
    modules: Iterable[tuple[str, nn.Module]], borrowed: Mapping[str, str], *, private: bool
) -> list[BorrowedParameter]:
    """Return one `BorrowedParameter` per parameter of these (prefix, module) pairs that another worker owns.

    Args:
        borrowed: full name here -> the owner's name.
        private: give the modules a new Parameter object, since workers that are threads may share the original.
    """
    loans: dict[str, BorrowedParameter] = {}
    for name, (module, attribute), parameter in list(parameter_refs(modules)):
        if name in borrowed and borrowed[name] not in loans:
            leaf = cast(nn.Parameter, alias(parameter)) if private else parameter
            loan = loans[borrowed[name]] = BorrowedParameter(name, borrowed[name], leaf, leaf.data)
            loan.receive(leaf.data.clone() if leaf.requires_grad else leaf.data)
        if name in borrowed and private:
            module._parameters[attribute] = loans[borrowed[name]].leaf
    return list(loans.values())


class TiedWeights:
    """A worker's tied parameters: those that it lends, those that it borrows, and those that its own stages share.

    The hooks of a tied parameter see the whole gradient of an update. Each stage of the worker also adds up its part
    separately, which gives the same bits under any placement, unless the parameter is too large for a second gradient.

    Args:
        stages: the (prefix, module) pairs of each stage.
        ties: the tied parameters that the pipeline's workers share.

    Attributes:
        lent: the slots of the trained parameters of which other workers have copies.
        local: the slots of the other trained parameters that several stages of this worker use.
    """

    def __init__(
        self,
        weights: Weights,
        stages: Sequence[Iterable[tuple[str, nn.Module]]],
        ties: Sequence[Tie],
        borrowed: Sequence[BorrowedParameter],
    ) -> None:
        self.ties = tuple(ties)
        self.borrowed = borrowed
        self._weights = weights
        lent_names = (tie.owner_name for tie in ties if not tie.frozen and tie.owner_name in weights.slot_of)
        self._expected = Counter(lent_names)  # name -> number of tied gradients expected per update
        self._received = Counter[str]()  # name -> number of tied gradients received so far
        self.lent = {weights.slot_of[name] for name in self._expected}
        used = [{weights.slot_of.get(name, -1) for name, _, _ in parameter_refs(modules)} for modules in stages]
        users = Counter(slot for slots in used for slot in slots if slot >= 0)
        self.local = {slot for slot, count in users.items() if count > 1} - self.lent
        small = {slot for slot in self.local if weights.parameters[slot].nbytes <= MAX_SEPARATE_BYTES}
        self._parts: list[dict[int, Tensor | None]] = [dict.fromkeys(slots & small) for slots in used]
        self._parameters = [weights.parameters[slot] for slot in self.lent | self.local]
        self._parameters += [loan.leaf for loan in borrowed]
        self._is_complete = True

    def separate_slots(self, stage: int) -> Collection[int]:
        """Return the slots whose gradients the worker's n-th stage adds up apart from the other stages'."""
        return self._parts[stage].keys()

    @contextmanager
    def accumulating(self, stage: int) -> Iterator[None]:
        """Context of a backward of the worker's n-th stage, in which `weights.gradients` holds that stage's parts."""
        self._is_complete = False
        self._swap(self._parts[stage])
        yield
        self._swap(self._parts[stage])

    def _swap(self, parts: dict[int, Tensor | None]) -> None:
        gradients = self._weights.gradients
        for slot in parts:
            gradients[slot], parts[slot] = parts[slot], gradients[slot]

    @contextmanager
    def installed(self, values: Sequence[Tensor]) -> Iterator[None]:
        """Context in which autograd adds to the copies' gradients, through these `values`, and runs no tied hook."""
        for loan, value in zip(self.borrowed, values, strict=True):
            loan.leaf.data = value
            loan.leaf.grad = loan.gradient
        try:
            with without_hooks(table for parameter in self._parameters for table in hook_tables(parameter)):
                yield
        finally:
            for loan in self.borrowed:
                loan.gradient = loan.leaf.grad
                loan.leaf.grad = None
                loan.leaf.data = loan.value

    def add_gradient(self, name: str, gradient: Tensor) -> None:
        """Add the gradient of a lent parameter's copy (empty if it has none); after the last copy's, run the hooks."""
        slot = self._weights.slot_of[name]
        if gradient.numel():
            self._weights.add_gradient(slot, gradient)
        self._received[name] += 1
        if self._received[name] == self._expected[name]:
            self._received[name] = 0
            run_hooks_of(self._weights, slot)

    def complete_gradients(self) -> None:
        """Add up the stages' parts and run the hooks; do nothing if there was no backward since the last call."""
        if self._is_complete:
            return
        self._is_complete = True
        for parts in self._parts:
            for slot, part in parts.items():
                parts[slot] = None
                if part is not None:
                    self._weights.add_gradient(slot, part)
        for slot in sorted(self.local):
            run_hooks_of(self._weights, slot)


def run_hooks_of(weights: Weights, slot: int) -> None:
    """Pass a tied parameter's whole gradient, if it has one, through the user's hooks."""
    if (total := weights.gradients[slot]) is not None:
        weights.gradients[slot] = run_hooks(weights.parameters[slot], total)


@torch.no_grad()
def run_hooks(parameter: nn.Parameter, gradient: Tensor) -> Tensor | None:
    """Return a tied parameter's whole gradient after the user's hooks, which must not see one worker's part."""
    for hook in list((parameter._backward_hooks or {}).values()):
        changed = hook(gradient)
        gradient = gradient if changed is None else changed
    parameter.grad = gradient
    for hook in list((parameter._post_accumulate_grad_hooks or {}).values()):
        hook(parameter)
    result = parameter.grad
    parameter.grad = None
    return result
