"""Old names of a class's fields."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from operator import attrgetter
from typing import Any, TypeVar

C = TypeVar("C", bound=type)


def renamed_fields(**current: str) -> Callable[[C], C]:
    """Return a class decorator under which each old name works as a keyword and as an attribute, for `current[old]`."""

    def decorate(kind: C) -> C:
        construct = vars(kind)["__init__"]

        @wraps(construct)
        def init(self: Any, *args: Any, **given: Any) -> None:
            old = {new: given.pop(name) for name, new in current.items() if name in given}
            construct(self, *args, **given | old)  # `dataclasses.replace` also passes the current name

        type.__setattr__(kind, "__init__", init)
        for name, new in current.items():
            type.__setattr__(kind, name, _alias(new))
        return kind

    return decorate


def _alias(name: str) -> property:
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))
