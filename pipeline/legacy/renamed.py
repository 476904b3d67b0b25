"""Keep the old names of keyword arguments, fields and overridable members working."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import Field
from functools import wraps
from inspect import getattr_static, isfunction, signature
from operator import attrgetter
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast

from typing_extensions import override

C = TypeVar("C", bound=type)
F = TypeVar("F", bound=Callable[..., Any])
_PROTOCOLS = "pipeline.legacy.sync_protocols"
_ABSENT = object()


def renamed_keywords(**current: str) -> Callable[[F], F]:
    """Return a function decorator under which each old name works as a keyword, for `current[old]`."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **keywords: Any) -> Any:
            # The old name wins, since `dataclasses.replace` also passes the current one.
            for old, new in current.items():
                if old in keywords:
                    keywords[new] = keywords.pop(old)
            return function(*args, **keywords)

        return cast(F, call)

    return decorate


def renamed_fields(**current: str) -> Callable[[C], C]:
    """Return a class decorator under which each old name works as a keyword and as an attribute, for `current[old]`."""

    def decorate(cls: C) -> C:
        type.__setattr__(cls, "__init__", renamed_keywords(**current)(vars(cls)["__init__"]))
        for old, new in current.items():
            type.__setattr__(cls, old, _alias(new))
        return cls

    return decorate


def wrapped_field(old: str, new: str, wrap: Callable[[Any], Any]) -> Callable[[C], C]:
    """Return a class decorator under which the constructor takes `old=value` for `new=wrap(value)`."""

    def decorate(cls: C) -> C:
        initialise = vars(cls)["__init__"]

        @wraps(initialise)
        def call(*args: Any, **keywords: Any) -> None:
            if old in keywords:
                keywords[new] = wrap(keywords.pop(old))
            initialise(*args, **keywords)

        type.__setattr__(cls, "__init__", call)
        return cls

    return decorate


def _alias(name: str) -> property:
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))


class RenamedMembers:
    """The renamed members of an interface that users subclass.

    A subclass that is older than a new name may use that name for something else. Such a member is left alone. It is
    recognised by a different definition under the old name, or by a signature that does not fit.

    Args:
        new_names: old name -> new name.
        num_arguments: new name of a method -> the number of its positional arguments, without `self`.
    """

    def __init__(self, new_names: Mapping[str, str], *, num_arguments: Mapping[str, int]) -> None:
        self._new_names = new_names
        self._old_names = {new: old for old, new in new_names.items()}
        self._num_arguments = num_arguments

    def aliases_for(self, cls: type) -> dict[str, Any]:
        """Return the attributes that a class needs, so that both names give each member's most specific definition."""
        aliases = {}
        for old, new in self._new_names.items():
            defining_name = self.defining_name(cls, new)
            if defining_name is None or self._is_taken(cls, new):
                continue
            value = next(members[defining_name] for members in _namespaces(cls) if defining_name in members)
            if isinstance(value, Field):
                value = value.default
            for name in (old, new):
                present = getattr_static(cls, name, _ABSENT)
                if present is not value and not isinstance(present, Field):
                    aliases[name] = value
        return aliases

    def other_name(self, name: str, value: Any) -> str | None:
        """Return the second name of an instance's attribute, or None if it is not a renamed member."""
        if not self._fits(name, value, in_class=False):
            return None
        return self._new_names.get(name) or self._old_names.get(name)

    def defining_name(self, owner: object, member: str) -> str | None:
        """Return the name, old or new, of the most specific definition of `member` in an object or class, if any.

        An empty declaration that is inherited from a protocol does not count.
        """
        old = self._old_names.get(member, member)
        is_taken = self._is_taken(owner, member)
        names = (old,) if is_taken else (member, old)
        for members in _namespaces(owner, with_aliases=is_taken):
            for name in names:
                if name in members:
                    return None if members.get("__module__") == _PROTOCOLS else name
        if isinstance(owner, type):
            return None
        # An instance may forward to another object.
        return next((name for name in reversed(names) if hasattr(owner, name)), None)

    def _is_taken(self, owner: object, new: str) -> bool:
        """Return whether an object or class uses a new name for something else."""
        old = self._old_names.get(new)
        if old is None:
            return False
        for members in _namespaces(owner):
            if new not in members:
                continue
            if old in members and members[old] is not members[new]:
                return True
            if not self._fits(new, members[new], in_class="__module__" in members):
                return True
        return False

    def _fits(self, name: str, value: Any, *, in_class: bool) -> bool:
        """Return False if `name` is the new name of a method, and `value` cannot take that method's arguments."""
        if name not in self._num_arguments:
            return True
        if not isfunction(value):
            is_method_descriptor = hasattr(value, "__get__") and not isinstance(value, property)
            return callable(value) or is_method_descriptor
        arguments = [None] * self._num_arguments[name]
        if in_class:
            arguments.append(None)  # self
        try:
            signature(value).bind_partial(*arguments)
        except TypeError:
            return False
        return True


class BothNames:
    """Mixin under which each of `_renamed_members` can be read, set and overridden by either name.

    Both names are bound to the same object in every subclass. Neither forwards to the other through `self`, so an
    override that calls `super()` cannot recurse.
    """

    _renamed_members: ClassVar[RenamedMembers]
    _member_aliases: ClassVar[Mapping[str, Any]]  # what `__init_subclass__` added to this very class

    @override
    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls._member_aliases = cls._renamed_members.aliases_for(cls)
        for name, value in cls._member_aliases.items():
            setattr(cls, name, value)

    if not TYPE_CHECKING:  # mypy would accept assignments to any attribute

        def __setattr__(self, name: str, value: Any) -> None:
            super().__setattr__(name, value)
            other_name = self._renamed_members.other_name(name, value)
            if other_name is not None:
                vars(self)[other_name] = value


def _namespaces(owner: object, *, with_aliases: bool = False) -> Iterator[Mapping[str, Any]]:
    """Yield the members of an instance and of each of its classes, most specific first."""
    if isinstance(owner, type):
        classes = owner.__mro__
    else:
        yield getattr(owner, "__dict__", {})
        classes = type(owner).__mro__
    for cls in classes:
        aliases = {} if with_aliases else vars(cls).get("_member_aliases", {})
        yield {name: value for name, value in vars(cls).items() if aliases.get(name, _ABSENT) is not value}
