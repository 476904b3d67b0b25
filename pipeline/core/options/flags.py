"""Declare a command-line option on the dataclass field that it fills.

    batch_size: int = flag(128, "batch size per pipeline", ge=1, task_defaults={"bert": 64})

The option `--batch-size`, its default, type, help, range check and row in the manual all follow from this line.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping
from functools import cache
from types import MappingProxyType
from typing import Any, TypeVar

from pipeline.core.limits import MAX_INTEGER, OPTION_LIMITS, check_limit
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import PLUGIN_SYNTAX, is_plugin
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError

T = TypeVar("T")
Convert = Callable[[str], Any]
NAMES = "{names}"  # placeholder in a help text for the list of valid names
_BY_TYPE: Mapping[str, tuple[Convert | None, str | None]] = MappingProxyType(
    {"str": (str, "NAME"), "int": (int, "N"), "float": (float, "X"), "bool": (None, None)}
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Flag:
    """Declaration of one command-line option.

    Attributes:
        field: the config field that it fills; `batch_size` is `--batch-size`.
        group: its heading in --help; "" continues the group of the flag before it.
        tasks: the tasks that have it; empty for all.
        task_defaults: task -> default, where that differs from `default`.
        convert: parses the text; None for a switch.
        const: the value of the option if given without one; None if it needs one.
        alias: another name, written as a field.
        choices: the valid names, or a function from the task to them.
        plugin, file, numbered: whether FILE.py:NAME, a path, and NAME:NUMBER are valid too.
        ge, gt: inclusive and exclusive lower bound. The upper limits are in `pipeline.core.limits`.
        requires_sync, requires_optimizer: the synchronisers and optimisers that use it; empty for all.
    """

    help: str
    field: str = ""
    default: Any = None
    group: str = ""
    tasks: tuple[str, ...] = ()
    task_defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    convert: Convert | None = None
    metavar: str | None = None
    const: str | None = None
    alias: str = ""
    choices: Collection[str] | Callable[[str], Collection[str]] = ()
    plugin: bool = False
    file: bool = False
    numbered: bool = False
    ge: float | None = None
    gt: float | None = None
    requires_sync: Collection[str] = ()
    requires_optimizer: Collection[str] = ()

    def applies_to(self, task: str) -> bool:
        return not self.tasks or task in self.tasks

    def choices_for(self, task: str) -> Collection[str]:
        """Return the valid names in this task; empty if the value is not a name."""
        return self.choices(task) if callable(self.choices) else self.choices

    def check(self, value: str | float | tuple[float, ...] | None, task: str) -> None:
        """Raise `UserError` if the value is not among the choices, or is out of range. None is always valid."""
        if value is None:
            return
        self._check_choice(value, self.choices_for(task))
        if isinstance(value, str):  # such as "auto" in place of a number
            return
        for number in value if isinstance(value, tuple) else (value,):
            if isinstance(number, int) or (self.field in OPTION_LIMITS and math.isfinite(number)):
                check_limit(option(self.field), number, OPTION_LIMITS.get(self.field, MAX_INTEGER))
            if self.ge is not None and not (number >= self.ge and math.isfinite(number)):
                raise UserError(f"{option(self.field)} {number}: expected {self.ge:g} or more")
            if self.gt is not None and not (number > self.gt and math.isfinite(number)):
                raise UserError(f"{option(self.field)} {number:g}: expected a number above {self.gt:g}")

    def _check_choice(self, value: object, names: Collection[str]) -> None:
        text = str(value)
        if (self.plugin and is_plugin(text)) or (self.file and is_path(text)):
            return
        if names and (text.partition(":")[0] if self.numbered else value) not in names:
            others = (f", or {PLUGIN_SYNTAX}" if self.plugin else "") + (", or a FILE" if self.file else "")
            hint = did_you_mean(text, names)
            raise UserError(f"{option(self.field)} {text}: choose from {', '.join(names)}{others}{hint}")


def flag(default: T, help: str, *, task_defaults: Mapping[str, T] = MappingProxyType({}), **attributes: Any) -> T:
    """Declare a dataclass field that a command-line option fills; `attributes` are those of `Flag`."""
    declared = Flag(help=help, default=default, task_defaults=task_defaults, **attributes)
    field: T = dataclasses.field(default=default, metadata={"flag": declared})
    return field


def flags_of(config: type) -> tuple[Flag, ...]:
    """Return the flags of a dataclass in field order; `convert` and `metavar` default to those of the field's type."""
    return _cached_flags(config)


@cache
def _cached_flags(config: type) -> tuple[Flag, ...]:
    flags = []
    group = ""
    for field in dataclasses.fields(config):
        declared: Flag | None = field.metadata.get("flag")
        if declared is None:
            continue
        convert, metavar = _BY_TYPE.get(str(field.type).partition(" |")[0], (None, None))
        if declared.choices and NAMES not in declared.help:  # --help then shows the choices as the metavar
            metavar = None
        group = declared.group or group
        convert = declared.convert or convert
        metavar = declared.metavar or metavar
        flags.append(dataclasses.replace(declared, field=field.name, group=group, convert=convert, metavar=metavar))
    return tuple(flags)


def option(name: str) -> str:
    """Return the option for a field: `batch_size` gives `--batch-size`."""
    return "--" + name.replace("_", "-")


def to_values(settings: Any) -> dict[str, Any]:
    """Return the fields of a config as JSON values; infinity, which JSON lacks, becomes "inf"."""
    values = dataclasses.asdict(settings)
    for name, value in values.items():
        if isinstance(value, tuple):
            values[name] = list(value)
        elif value == math.inf:
            values[name] = "inf"
    return values


def from_values(kind: type[T], values: Mapping[str, Any]) -> T:
    """Build a config from the result of `to_values`.

    Raises:
        UserError: the values come from a version with other fields.
    """
    known = {field.name for field in dataclasses.fields(kind)}  # type: ignore[arg-type]
    if mismatched := sorted(values.keys() ^ known):
        raise UserError(f"settings of another version: {', '.join(mismatched)}")
    fields = dict(values)
    for name, value in values.items():
        if isinstance(value, list):
            fields[name] = tuple(value)
        elif value == "inf":  # JSON has no infinity
            fields[name] = math.inf
    return kind(**fields)
