"""Check a user's synchroniser, and supply defaults for the protocols of `protocol.py` that it does not implement."""

from __future__ import annotations

from collections.abc import Mapping
from inspect import getattr_static
from typing import Any, cast

from pipeline.errors import UserError
from pipeline.sync.protocol import BaseSynchroniser, FullSynchroniser, GradientSynchroniser

MEMBERS = frozenset(name for name in vars(BaseSynchroniser) if not name.startswith("_"))
METHOD_FOR = {"parameters": "mix", "gradients": "combine"}  # by entry of `acts_on`
# The attribute that switches an optional protocol on -> the methods that are then called.
SWITCHED_BY: Mapping[str, tuple[str, ...]] = {
    "remembers": ("state", "load_state"),
    "serves": ("answer",),
    "paced": ("renews", "renew"),
    "sends_early": ("send_early",),
}


class _WithDefaults:
    """Proxy of `sync` that takes the `missing` members from the class `defaults`."""

    def __init__(self, sync: object, missing: frozenset[str], defaults: type[BaseSynchroniser]) -> None:
        self._sync, self._missing, self._defaults = sync, missing, defaults

    def __getattr__(self, name: str) -> Any:
        if name not in self._missing:
            return getattr(self._sync, name)
        default = getattr_static(self._defaults, name)
        return default.__get__(self) if hasattr(default, "__get__") else default  # bound, so it sees sync's members


def complete_plugin(sync: object, *, name: str) -> FullSynchroniser:
    """Return the object that `--sync name` gave, behind a proxy with defaults if it lacks any members.

    The defaults are those of `GradientSynchroniser` if it has `combine` but no `mix`, else `BaseSynchroniser`'s.

    Raises:
        UserError: it is no synchroniser, or it implements only part of a protocol, which would silently do nothing.
    """
    defined = frozenset(member for member in MEMBERS if _defines(sync, member))
    if not any(method in defined and callable(getattr(sync, method)) for method in METHOD_FOR.values()):
        raise UserError(
            f"--sync {name} gives {sync!r:.60}, which cannot mix weights or combine gradients; give it a `mix` or a "
            "`combine` method (see pipeline/sync/protocol.py)"
        )
    problem = _inconsistency(sync, defined)
    if problem:
        raise UserError(f"--sync {name} {problem} (see pipeline/sync/protocol.py)")
    if defined != MEMBERS:
        sync = _WithDefaults(sync, MEMBERS - defined, BaseSynchroniser if "mix" in defined else GradientSynchroniser)
    return cast(FullSynchroniser, sync)


def _defines(sync: object, member: str) -> bool:
    """Return whether `sync` has this member; the empty declaration that it inherits from a protocol does not count."""
    found = getattr_static(sync, member, None)
    if found is None:
        return hasattr(sync, member)  # it may forward to another object
    return found is not getattr_static(FullSynchroniser, member)


def _inconsistency(sync: Any, defined: frozenset[str]) -> str:
    """Describe the first attribute that lacks its method, or method that lacks its attribute; "" if there is none."""
    if "acts_on" not in defined and {"mix", "combine"} <= defined:
        return 'has both `mix` and `combine`; add acts_on = frozenset({"gradients", "parameters"})'
    for target, method in METHOD_FOR.items():
        if "acts_on" in defined and target in sync.acts_on and method not in defined:
            return f"acts on {target} but has no `{method}` method; add it"
    for switch, methods in SWITCHED_BY.items():
        lacking = [method for method in methods if method not in defined]
        if switch in defined and getattr(sync, switch) and lacking:
            return f"sets `{switch}` but has no `{lacking[0]}` method; add it"
        if switch not in defined and (unused := defined.intersection(methods)):
            return f"has `{min(unused)}` but no `{switch}` attribute, which turns it on; add it"
    if "values" in defined and "load_values" not in defined:
        return "has `values` but no `load_values` method; add it"
    return ""
