"""Declare what an option needs of another option.

    nesterov: bool = flag(False, "use Nesterov momentum", needs=(Need.one_of("optimizer", ["sgd"], PROBLEM, REMEDY),))

A config refuses an option whose need is not met. `pipeline.precedence` drops the option instead, if a preset has set
it or a later source of options has taken away what it needs.
"""

from collections.abc import Callable, Collection, Container
from typing import Any, NamedTuple


class Need(NamedTuple):
    """A condition on another option, which must hold if an option does not have its default.

    Attributes:
        field: the other option; "synchroniser" means the synchroniser that all options together choose.
        is_met: a predicate on the other option's value.
        problem, remedy: the error's texts. In `problem`, {given} is the option with its value, {other} the other value.
        unless: further values of the option itself that need nothing.
    """

    field: str
    is_met: Callable[[Any], bool]
    problem: str
    remedy: str = ""
    unless: Collection[object] = ()

    @staticmethod
    def one_of(field: str, values: Container[str], problem: str, remedy: str = "") -> Need:
        """Return the need that `field` has one of these values."""
        return Need(field, lambda value: value in values, problem, remedy)

    @staticmethod
    def given(field: str, problem: str, remedy: str = "") -> Need:
        """Return the need that `field` is given."""
        return Need(field, lambda value: value is not None, problem, remedy)

    @staticmethod
    def not_given(field: str, problem: str, remedy: str = "") -> Need:
        """Return the need that `field` is not given."""
        return Need(field, lambda value: value is None, problem, remedy)
