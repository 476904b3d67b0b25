"""Old names of keyword arguments, fields and methods."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from operator import attrgetter
from typing import Any, TypeVar, cast

C = TypeVar("C", bound=type)
F = TypeVar("F", bound=Callable[..., Any])


def renamed_keywords(**current: str) -> Callable[[F], F]:
    """Return a function decorator under which each old name works as a keyword, for `current[old]`."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **given: Any) -> Any:
            old = {new: given.pop(name) for name, new in current.items() if name in given}
            return function(*args, **given | old)  # `dataclasses.replace` also passes the current name

        return cast(F, call)

    return decorate


def renamed_fields(**current: str) -> Callable[[C], C]:
    """Return a class decorator under which each old name works as a keyword and as an attribute, for `current[old]`."""

    def decorate(kind: C) -> C:
        type.__setattr__(kind, "__init__", renamed_keywords(**current)(vars(kind)["__init__"]))
        for name, new in current.items():
            type.__setattr__(kind, name, _alias(new))
        return kind

    return decorate


def renamed_methods(**current: str) -> Callable[[C], C]:
    """Return a class decorator under which each old name can be called and overridden, for the method `current[old]`.

    Every subclass binds both names to its most specific definition, so an override that calls `super()` cannot recurse.
    """

    def bind(kind: type) -> None:
        for old, new in current.items():
            members = next(vars(base) for base in kind.__mro__ if vars(base).keys() & {old, new})
            for name in {old, new} - members.keys():
                setattr(kind, name, members[old if name == new else new])

    def decorate(kind: C) -> C:
        def init_subclass(subclass: type, /, **kwargs: Any) -> None:
            super(cast(Any, kind), subclass).__init_subclass__(**kwargs)
            bind(subclass)

        bind(kind)
        type.__setattr__(kind, "__init_subclass__", classmethod(init_subclass))
        return kind

    return decorate


def _alias(name: str) -> property:
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))
