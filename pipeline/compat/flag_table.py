"""Declarative tables of another system's command-line flags, and how each maps to a `Settings` field.

"lr": compat_flag("--lr --learning-rate", 0.1, field="learning_rate")
"""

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
    """One flag of another system's script.

    Attributes:
        names: every spelling of the flag, with its dashes.
        field: the `Settings` field that takes the value unchanged, if any.
        choices: the allowed values; empty allows any.
        multiple: whether the flag takes one or more values.
        minimum: the smallest allowed number.
        unsupported: if set, any value but the default is an error, with this explanation.
        ignored: if set, the flag has no effect, and any value but the default prints this warning.
    """

    names: tuple[str, ...]
    default: Any = None
    kind: Callable[[str], Any] = str
    field: str = ""
    choices: tuple[str, ...] = ()
    multiple: bool = False
    minimum: int | None = None
    unsupported: str = ""
    ignored: str = ""
    help: str = ""

    @property
    def long(self) -> str:
        """The first spelling that starts with two dashes."""
        return next(name for name in self.names if name.startswith("--"))


FlagTable = Mapping[str, CompatFlag]


@dataclass(frozen=True)
class ParsedArgs:
    """A parsed command line: the value of every flag, and the names of the flags that were given explicitly."""

    values: Mapping[str, Any]
    given: frozenset[str] = frozenset()

    def __getitem__(self, name: str) -> Any:
        return self.values[name]


def compat_flag(names: str, default: Any = None, **attributes: Any) -> CompatFlag:
    """Build a table entry from space-separated names; the value type is that of the default unless `kind` is given."""
    kind = type(default) if isinstance(default, bool | int | float) else str
    return CompatFlag(names=tuple(names.split()), default=default, **{"kind": kind, **attributes})


def with_both_spellings(flag: CompatFlag) -> CompatFlag:
    """Return the flag with both its dashed and underscored spellings, such as --local-steps and --local_steps."""
    long = [name[2:] for name in flag.names if name.startswith("--")]
    other = [f"--{name.replace(*pair)}" for name in long for pair in ("-_", "_-")]
    return replace(flag, names=tuple(dict.fromkeys((*flag.names, *other))))


def default_values(table: FlagTable) -> dict[str, Any]:
    """Return the default of every flag."""
    return {name: flag.default for name, flag in table.items()}


def add_flags(parser: argparse.ArgumentParser, table: FlagTable) -> None:
    """Add the table's flags to a parser. Flags that are not given are absent from the parsed namespace."""
    for name, flag in table.items():
        options: dict[str, Any] = {"dest": name, "default": argparse.SUPPRESS}
        if flag.kind is bool:
            options["action"] = "store_true"
        else:
            options |= {"type": flag.kind, "choices": flag.choices or None, "nargs": "+" if flag.multiple else None}
        own_option = option(flag.field) if flag.field else ""
        meaning = (
            flag.help
            or flag.unsupported
            or flag.ignored
            or ("" if own_option in ("", *flag.names) else f"same as heturun's {own_option}")
        )
        shown = "" if flag.default in (None, False, "") else f"(default: {flag.default})"
        parser.add_argument(*flag.names, **options, help=f"{meaning} {shown}".strip())


def check_flags(table: FlagTable, args: Mapping[str, Any]) -> list[str]:
    """Validate flag values, and return a warning for each ignored flag that was changed from its default.

    Raises:
        UserError: a value is unsupported or below its minimum.
    """
    warnings = []
    for name, flag in table.items():
        value = args[name]
        shown = flag.long if flag.kind is bool else f"{flag.long} {value}"
        if flag.unsupported and value != flag.default:
            raise UserError(f"{shown}: {flag.unsupported}")
        if flag.minimum is not None and value < flag.minimum:
            raise UserError(f"{shown}: expected {flag.minimum} or more; try {flag.default}")
        if flag.ignored and value != flag.default:
            warnings.append(f"{flag.long}: {flag.ignored}")
    return warnings


def settings_fields(table: FlagTable, args: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `Settings` keyword arguments that flags supply unchanged."""
    return {flag.field: args[name] for name, flag in table.items() if flag.field}


def rename_options(table: FlagTable, text: str, more: Mapping[str, str] = NO_RENAMES) -> str:
    """Replace heturun's option names in a message with the other system's; `more` adds pairs that the table lacks."""
    renames = {**{option(flag.field): flag.long for flag in table.values() if flag.field}, **more}
    return re.sub(r"--[a-z][a-z-]*", lambda match: renames.get(match[0], match[0]), text)
