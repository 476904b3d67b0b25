"""Keep the member names of earlier releases working on synchronisers: to read, to set, to override and through super().

Every class gets both names of a member, bound to the same object. Neither name forwards to the other through `self`,
so an override that calls `super()` cannot recurse.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import Field
from functools import wraps
from inspect import getattr_static, isfunction, signature
from typing import TYPE_CHECKING, Any

from typing_extensions import override

NEW_NAME: Mapping[str, str] = {
    "at_stops": "at_sync_point",
    "differs": "per_replica_keys",
    "even": "equal_batches",
    "gives_early": "overlaps_pull",
    "joins": "requests_own_group",
    "paced": "bounds_staleness",
    "remembers": "state_keys",
    "renew": "refresh",
    "renews": "needs_refresh",
    "says": "describe",
    "sends_early": "overlaps_push",
    "settle": "final_average",
    "updates_elsewhere": "server_side_optimizer",
    "wind_up": "flush",
}
OLD_NAME: Mapping[str, str] = {new: old for old, new in NEW_NAME.items()}
_TWIN = {**NEW_NAME, **OLD_NAME}
_NUM_ARGUMENTS = {"describe": 2, "final_average": 2, "flush": 2, "needs_refresh": 1, "refresh": 2}
_PROTOCOLS = "pipeline.legacy.sync_protocols"
_ABSENT = object()


class OldNames:
    """Mixin that gives a subclass and its instances both names of each renamed member."""

    _member_aliases: Mapping[str, Any]  # what `__init_subclass__` added to this very class

    @override
    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        aliases = {}
        for new in OLD_NAME:
            name = None if _is_taken(cls, new) else defining_name(cls, new)
            if name is not None:
                value = next(members[name] for members in _namespaces(cls) if name in members)
                value = value.default if isinstance(value, Field) else value
                aliases.update({each: value for each in (name, _TWIN[name]) if _lacks(cls, each, value)})
        for name, value in {**aliases, "_member_aliases": aliases}.items():
            setattr(cls, name, value)
        if "begin" in vars(cls) and cls.__module__.startswith("pipeline.sync."):
            cls.begin = _accepting_standing(vars(cls)["begin"])  # type: ignore[attr-defined]

    if not TYPE_CHECKING:  # mypy would accept assignments to any attribute

        def __setattr__(self, name: str, value: Any) -> None:
            super().__setattr__(name, value)
            if name in _TWIN and _fits(name, value, in_class=False):
                vars(self)[_TWIN[name]] = value


def defining_name(sync: object, member: str) -> str | None:
    """Return the name, old or new, of the most specific definition of `member` in an object or class, if it has one.

    The empty declaration that it inherits from a protocol does not count.
    """
    old = OLD_NAME.get(member, member)
    taken = _is_taken(sync, member)
    names = (old,) if taken else (member, old)
    for members in _namespaces(sync, with_aliases=taken):
        for name in names:
            if name in members:
                return None if members.get("__module__") == _PROTOCOLS else name
    if isinstance(sync, type):
        return None
    return next((name for name in reversed(names) if hasattr(sync, name)), None)  # it may forward to another object


def _namespaces(sync: object, *, with_aliases: bool = False) -> Iterator[Mapping[str, Any]]:
    """Yield the members of an instance and of each of its classes, most specific first."""
    if not isinstance(sync, type):
        yield getattr(sync, "__dict__", {})
    for cls in (sync if isinstance(sync, type) else type(sync)).__mro__:
        aliases = {} if with_aliases else vars(cls).get("_member_aliases", {})
        yield {name: value for name, value in vars(cls).items() if aliases.get(name, _ABSENT) is not value}


def _lacks(cls: type, name: str, value: Any) -> bool:
    found = getattr_static(cls, name, _ABSENT)
    return found is not value and not isinstance(found, Field)


def _is_taken(sync: object, new: str) -> bool:
    """Return whether `sync` uses a new name for something else, as a plug-in written before that name may."""
    return new in OLD_NAME and any(
        members.get(OLD_NAME[new], members[new]) is not members[new]
        or not _fits(new, members[new], in_class="__module__" in members)
        for members in _namespaces(sync)
        if new in members
    )


def _fits(name: str, value: Any, *, in_class: bool) -> bool:
    """Return False if `name` is the new name of a method, and `value` cannot take that method's arguments."""
    if name not in _NUM_ARGUMENTS:
        return True
    if not isfunction(value):
        return callable(value) or (hasattr(value, "__get__") and not isinstance(value, property))
    try:
        signature(value).bind_partial(*[None] * (_NUM_ARGUMENTS[name] + in_class))
    except TypeError:
        return False
    return True


def _accepting_standing(begin: Callable[..., None]) -> Callable[..., None]:
    """Return `begin` with `standing` as another keyword for its argument `context`."""

    @wraps(begin)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        if "standing" in kwargs:
            kwargs["context"] = kwargs.pop("standing")
        begin(*args, **kwargs)

    return wrapper
