"""Observers of a worker's actions, such as timers, limits on a GPU's queue and injected slowdowns.

Observers nest in the order of their list:

    first.before   second.before   the action   second.after   first.after
"""

from collections.abc import Collection, Sequence

from pipeline.core.actions import Action, Op


class Observer:
    """Acts around some of a program's actions. It may delay an action, but cannot change it or leave it out.

    Attributes:
        ops: the operations that it observes.
        observes_validation: whether it observes forward-only programs too.
    """

    ops: Collection[Op] = frozenset(Op)
    observes_validation = False

    def begin(self) -> None:
        """Prepare for a training program."""

    def before(self, action: Action) -> None:
        """Act before an action."""

    def after(self, action: Action) -> None:
        """Act after an action, unless it has raised an error."""


def by_op(observers: Sequence[Observer]) -> dict[Op, list[Observer]]:
    """Return the observers of each operation, in their order."""
    return {op: [observer for observer in observers if op in observer.ops] for op in Op}
