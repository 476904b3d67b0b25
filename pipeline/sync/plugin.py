"""Check a user's synchroniser, and supply defaults for the members of `BaseSynchroniser` that it lacks."""

from __future__ import annotations

from collections.abc import Mapping
from inspect import getattr_static
from typing import Any, cast

from pipeline.errors import UserError
from pipeline.legacy.members import NEW_NAME, SYNCHRONISER_MEMBERS
from pipeline.sync.protocol import BaseSynchroniser, GradientSynchroniser

MEMBERS = frozenset(name for name in vars(BaseSynchroniser) if not name.startswith("_") and name not in NEW_NAME)
METHOD_FOR = {"parameters": "mix", "gradients": "combine"}  # entry of `acts_on` -> the method that is called
# The attribute that switches an optional feature on -> the methods that are then called.
SWITCHED_BY: Mapping[str, tuple[str, ...]] = {
    "state_keys": ("state", "load_state"),
    "serves": ("answer",),
    "bounds_staleness": ("needs_refresh", "refresh"),
    "overlaps_push": ("send_early",),
    "reports_unused": ("combine_without",),
}


class _WithDefaults:
    """Proxy that takes the `defined` members from `sync`, under the names given there, and others from `defaults`."""

    def __init__(self, sync: object, defined: Mapping[str, str], defaults: type[BaseSynchroniser]) -> None:
        self._sync = sync
        self._defined = defined
        self._defaults = defaults

    def __getattr__(self, name: str) -> Any:
        member = NEW_NAME.get(name, name)
        if member not in MEMBERS or member in self._defined:
            return getattr(self._sync, self._defined.get(member, name))
        default = getattr_static(self._defaults, member)
        return default.__get__(self) if hasattr(default, "__get__") else default  # bound: sees sync's members


def complete_plugin(sync: object, *, name: str) -> BaseSynchroniser:
    """Return the object that `--sync name` gave, behind a proxy with defaults if it lacks any members.

    The defaults are those of `GradientSynchroniser` if it has `combine` but no `mix`, else `BaseSynchroniser`'s.

    Raises:
        UserError: `sync` is no synchroniser, or implements only part of a feature, which would silently do nothing.
    """
    defined = {}  # member -> the name under which the plug-in has it
    for member in MEMBERS:
        defining_name = SYNCHRONISER_MEMBERS.defining_name(sync, member)
        if defining_name is not None:
            defined[member] = defining_name
    if not any(method in defined and callable(getattr(sync, method)) for method in METHOD_FOR.values()):
        raise UserError(
            f"--sync {name}: the plug-in returns {sync!r:.60}, which cannot mix weights or combine gradients; "
            "add a `mix` or a `combine` method (see pipeline/sync/protocol.py)"
        )
    problem = _inconsistency(sync, defined)
    if problem:
        raise UserError(f"--sync {name} {problem} (see pipeline/sync/protocol.py)")
    if defined.keys() != MEMBERS or not all(
        _is_same(sync, member, defined_as) for member, defined_as in defined.items()
    ):
        sync = _WithDefaults(sync, defined, BaseSynchroniser if "mix" in defined else GradientSynchroniser)
    return cast(BaseSynchroniser, sync)


def _is_same(sync: object, member: str, defined_as: str) -> bool:
    """Return whether both names are known to give the same member of `sync`."""
    return member == defined_as or getattr_static(sync, member, member) is getattr_static(sync, defined_as, defined_as)


def _inconsistency(sync: Any, defined: Mapping[str, str]) -> str:
    """Describe the first attribute that lacks its method, or method that lacks its attribute; "" if there is none."""
    if "acts_on" not in defined and {"mix", "combine"} <= defined.keys():
        return 'has both `mix` and `combine`; add acts_on = frozenset({"gradients", "parameters"})'
    for target, method in METHOD_FOR.items():
        if "acts_on" in defined and target in sync.acts_on and method not in defined:
            return f"acts on {target} but has no `{method}` method; add it"
    for switch, methods in SWITCHED_BY.items():
        lacking = [method for method in methods if method not in defined]
        if switch in defined and getattr(sync, defined[switch]) and lacking:
            return f"sets `{defined[switch]}` but has no `{lacking[0]}` method; add it"
        if switch not in defined and (unused := defined.keys() & methods):
            return f"has `{defined[min(unused)]}` but no `{switch}` attribute, which turns it on; add it"
    if "values" in defined and "load_values" not in defined:
        return "has `values` but no `load_values` method; add it"
    return ""
