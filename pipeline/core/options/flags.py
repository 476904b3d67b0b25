"""A flag of a command line, said once: beside the field of the settings that it fills.

    batch_size: int = flag(128, "samples per pipeline and batch", least=1, instead={"bert": 64})

`--batch-size`, its default, type and help, the check of its value and its row in docs/options.md are all read off that.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from types import MappingProxyType
from typing import Any, TypeVar

from pipeline.core.limits import MAX_INTEGER, OPTION_LIMITS, check_limit
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import PLUGIN_SYNTAX, is_plugin
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError

T = TypeVar("T")
Convert = Callable[[str], Any]
NAMES = "{names}"  # where this stands in a help text, the names stand that may be given
_BY_TYPE: Mapping[str, tuple[Convert | None, str | None]] = MappingProxyType(
    {"str": (str, "NAME"), "int": (int, "N"), "float": (float, "X"), "bool": (None, None)}
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Flag:
    """What is known of a flag.

    Attributes:
        field: of the settings; `batch_size` is `--batch-size`.
        group: under which heading of --help it stands; "" = that of the flag before it.
        tasks: who has it; empty = all. instead: defaults of tasks that have another.
        convert: text -> value; None = a switch. alone: what it means without a value, if it may have none.
        also: another name for it.
        choices: the names that may be given, or a function from the task to them.
        own: something in a file of the user's own may be named, too. file: a file may be. numbered: a name may be
            NAME:NUMBER.
        least, above: the range of a number; `pipeline.core.limits` has the upper limits.
        of, rules: synchronisers, and update rules, without which it does nothing; empty = it always does.
    """

    help: str
    field: str = ""
    default: Any = None
    group: str = ""
    tasks: tuple[str, ...] = ()
    instead: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    convert: Convert | None = None
    metavar: str | None = None
    alone: str | None = None
    also: str = ""
    choices: Collection[str] | Callable[[str], Collection[str]] = ()
    own: bool = False
    file: bool = False
    numbered: bool = False
    least: float | None = None
    above: float | None = None
    of: Collection[str] = ()
    rules: Collection[str] = ()

    def is_of(self, task: str) -> bool:
        return not self.tasks or task in self.tasks

    def names(self, task: str) -> Collection[str]:
        """What may be given in this task, if it is one of some names."""
        return self.choices(task) if callable(self.choices) else self.choices

    def check(self, value: Any, task: str) -> None:
        """Raises `UserError` for a value that is none of the names, or out of range; None is nobody's mistake."""
        if value is None:
            return
        names = self.names(task)
        name = str(value).partition(":")[0] if self.numbered else value
        elsewhere = (self.own and is_plugin(str(value))) or (self.file and is_path(str(value)))
        if names and name not in names and not elsewhere:
            listed = (
                ", ".join(names) + (f", or {PLUGIN_SYNTAX}" if self.own else "") + (", or a FILE" if self.file else "")
            )
            raise UserError(f"{option(self.field)} {value}: choose from {listed}{did_you_mean(str(value), names)}")
        if isinstance(value, str):  # a word in the place of a number has no range
            return
        for number in value if isinstance(value, tuple) else (value,):
            if isinstance(number, int) or (self.field in OPTION_LIMITS and math.isfinite(number)):
                check_limit(option(self.field), number, OPTION_LIMITS.get(self.field, MAX_INTEGER))
        if self.least is not None and not (value >= self.least and math.isfinite(value)):
            raise UserError(f"{option(self.field)} {value}: expected {self.least:g} or more")
        if self.above is not None and not (value > self.above and math.isfinite(value)):
            raise UserError(f"{option(self.field)} {value:g}: expected a number above {self.above:g}")


def flag(default: T, help: str, *, instead: Mapping[str, T] = MappingProxyType({}), **known: Any) -> T:
    """A field of a dataclass of settings that a flag fills; `known` are attributes of `Flag`."""
    made = Flag(help=help, default=default, instead=instead, **known)
    field: T = dataclasses.field(default=default, metadata={"flag": made})
    return field


def flags_of(settings: type) -> Iterator[Flag]:
    """The flags of a dataclass in their order; what a flag does not say of itself follows from its field's type."""
    group = ""
    for field in dataclasses.fields(settings):
        made: Flag | None = field.metadata.get("flag")
        if made is not None:
            convert, metavar = _BY_TYPE.get(str(field.type).partition(" |")[0], (None, None))
            group = made.group or group
            yield dataclasses.replace(
                made,
                field=field.name,
                group=group,
                convert=made.convert or convert,
                metavar=made.metavar or (None if made.choices and NAMES not in made.help else metavar),
            )


def option(name: str) -> str:
    """The command line's name of a field: `batch_size` is `--batch-size`."""
    return "--" + name.replace("_", "-")


def to_values(settings: Any) -> dict[str, Any]:
    """The fields of a dataclass as JSON-able values; JSON has no number for infinity."""
    values = dataclasses.asdict(settings)
    return {name: list(v) if isinstance(v, tuple) else "inf" if v == math.inf else v for name, v in values.items()}


def from_values(kind: type[T], values: Mapping[str, Any]) -> T:
    """The inverse of `to_values`.

    Raises:
        UserError: they are of another version, with other fields.
    """
    known = {field.name for field in dataclasses.fields(kind)}  # type: ignore[arg-type]
    if strange := sorted(values.keys() ^ known):
        raise UserError(f"settings of another version: {', '.join(strange)}")
    return kind(
        **{name: tuple(v) if isinstance(v, list) else math.inf if v == "inf" else v for name, v in values.items()}
    )
