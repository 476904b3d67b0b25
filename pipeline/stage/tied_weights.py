r"""Tied parameters that several workers use: the owner trains them, and the borrowers hold read-only copies.

    owner      F0 B0 ------- + -- update --- F1       updates with the sum of all gradients
                            /             \
    borrower   F0 B0 gradient              F1         uses the version that the owner's forward used

The owner is the worker of the first block that uses the parameter. All parameters that one worker shares with another
are sent in one message, over a *link*. A frozen parameter never changes, so it is not sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from torch import Tensor, nn

from pipeline.schedules.pipeline_spec import TieLink
from pipeline.stage.weights import ParameterRef, new_leaf, parameter_refs


@dataclass(frozen=True)
class Tie:
    """A parameter that `borrower` gets from `owner`, with its name in checkpoints and its name at the borrower."""

    owner: int
    borrower: int
    owner_name: str
    borrower_name: str
    frozen: bool = False


def links_of(ties: Iterable[Tie]) -> tuple[TieLink, ...]:
    """Return the sorted (owner, borrower) pairs of workers that exchange tied parameters."""
    return tuple(sorted({(tie.owner, tie.borrower) for tie in ties if not tie.frozen}))


@dataclass
class BorrowedParameter:
    """The local copy of a parameter that another worker owns, and its gradient since the last update."""

    name: str
    owner_name: str
    homes: list[ParameterRef]
    leaf: nn.Parameter
    gradient: Tensor | None = None

    def receive(self, value: Tensor) -> None:
        """Use the owner's new version from the next forward on; micro-batches in flight keep theirs."""
        self.leaf = new_leaf(value, like=self.leaf)
        self.install(self.leaf)

    def install(self, leaf: nn.Parameter) -> None:
        for module, name in self.homes:
            module._parameters[name] = leaf

    def take_gradient(self) -> Tensor:
        """Return and clear the accumulated gradient; an empty tensor if there is none."""
        gradient, self.gradient = self.gradient, None
        return self.leaf.new_empty(0) if gradient is None else gradient.to_dense()


def borrow(modules: Iterable[tuple[str, nn.Module]], borrowed: Mapping[str, str]) -> list[BorrowedParameter]:
    """Return one `BorrowedParameter` per parameter of these (prefix, module) pairs that another worker owns.

    Args:
        borrowed: full name here -> the owner's name.
    """
    loans: dict[str, BorrowedParameter] = {}
    for name, home, parameter in parameter_refs(modules):
        if name in borrowed:
            loans.setdefault(borrowed[name], BorrowedParameter(name, borrowed[name], [], parameter)).homes.append(home)
    for loan in loans.values():
        loan.receive(loan.leaf.detach())  # a private leaf: workers that are threads may share the original
    return list(loans.values())
