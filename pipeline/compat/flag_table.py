"""The flags of another system's script as a table: what each is called there, and which of our settings takes it.

"lr": compat_flag("--lr --learning-rate", 0.1, field="learning_rate")
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

from pipeline.core.options.flags import option
from pipeline.errors import UserError

NO_RENAMES: Mapping[str, str] = MappingProxyType({})


@dataclass(frozen=True, kw_only=True)
class CompatFlag:
    """What is known of a flag.

    Attributes:
        names: all that it is called, a dash or two before each.
        field: of our settings, which takes the same value. choices: what may be given.
        least: the smallest number.
        refused: why no other value than the default can be. said: what is said of another one, for it changes nothing.
    """

    names: tuple[str, ...]
    default: Any = None
    kind: Callable[[str], Any] = str
    field: str = ""
    choices: tuple[str, ...] = ()
    several: bool = False
    least: int | None = None
    refused: str = ""
    said: str = ""
    help: str = ""

    @property
    def long(self) -> str:
        """The first name with two dashes."""
        return next(name for name in self.names if name.startswith("--"))


FlagTable = Mapping[str, CompatFlag]


@dataclass(frozen=True)
class ParsedArgs:
    """What a command line asks for: the value of every flag, and which were given."""

    values: Mapping[str, Any]
    given: frozenset[str] = frozenset()

    def __getitem__(self, name: str) -> Any:
        return self.values[name]


def compat_flag(names: str, default: Any = None, **known: Any) -> CompatFlag:
    """A row; values are of the default's type unless `kind` says otherwise."""
    kind = type(default) if isinstance(default, bool | int | float) else str
    return CompatFlag(names=tuple(names.split()), default=default, **{"kind": kind, **known})


def with_both_spellings(flag: CompatFlag) -> CompatFlag:
    """--local-steps is --local_steps, too, and the other way round."""
    long = [name[2:] for name in flag.names if name.startswith("--")]
    other = [f"--{name.replace(*pair)}" for name in long for pair in ("-_", "_-")]
    return replace(flag, names=tuple(dict.fromkeys((*flag.names, *other))))


def default_values(table: FlagTable) -> dict[str, Any]:
    """What every flag is that is not given."""
    return {name: flag.default for name, flag in table.items()}


def add_flags(parser: argparse.ArgumentParser, table: FlagTable) -> None:
    """The rows as options; those that are not given leave nothing behind."""
    for name, flag in table.items():
        known: dict[str, Any] = {"dest": name, "default": argparse.SUPPRESS}
        if flag.kind is bool:
            known["action"] = "store_true"
        else:
            known |= {"type": flag.kind, "choices": flag.choices or None, "nargs": "+" if flag.several else None}
        ours = option(flag.field) if flag.field else ""
        meaning = (
            flag.help or flag.refused or flag.said or ("" if ours in ("", *flag.names) else f"as {ours} elsewhere")
        )
        shown = "" if flag.default in (None, False, "") else f"(default: {flag.default})"
        parser.add_argument(*flag.names, **known, help=f"{meaning} {shown}".strip())


def check_flags(table: FlagTable, args: Mapping[str, Any]) -> list[str]:
    """What is said once about flags that change nothing.

    Raises:
        UserError: the first flag whose value asks for what is not done here.
    """
    said = []
    for name, flag in table.items():
        value = args[name]
        shown = flag.long if flag.kind is bool else f"{flag.long} {value}"
        if flag.refused and value != flag.default:
            raise UserError(f"{shown}: {flag.refused}")
        if flag.least is not None and value < flag.least:
            raise UserError(f"{shown}: expected {flag.least} or more; give e.g. {flag.default}")
        if flag.said and value != flag.default:
            said.append(f"{flag.long}: {flag.said}")
    return said


def settings_fields(table: FlagTable, args: Mapping[str, Any]) -> dict[str, Any]:
    """The values of our settings that flags give as they are."""
    return {flag.field: args[name] for name, flag in table.items() if flag.field}


def rename_options(table: FlagTable, text: str, more: Mapping[str, str] = NO_RENAMES) -> str:
    """A complaint with our options called as they are there; `more`: those that no flag simply has as its field."""
    theirs = {**{option(flag.field): flag.long for flag in table.values() if flag.field}, **more}
    return re.sub(r"--[a-z][a-z-]*", lambda found: theirs.get(found[0], found[0]), text)
