"""Declare a command-line option on the dataclass field that it fills.

    batch_size: int = flag(128, "batch size per pipeline", ge=1, task_defaults={"bert": 64})

The option `--batch-size`, its default, type, help, range check and row in the manual all follow from this line.
"""

import dataclasses
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache
from types import MappingProxyType, UnionType
from typing import Any

from pipeline.core.limits import MAX_INTEGER, OPTION_LIMITS, check_limit
from pipeline.core.options.needs import Need
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import PLUGIN_SYNTAX, is_plugin, plugin_keywords
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError

Convert = Callable[[str], Any]
Replaces = Callable[[Mapping[str, Any]], Collection[str]]  # the options of earlier sources -> the fields to remove
NAMES = "{names}"  # placeholder in a help text for the list of valid names
# Switches that start-up may turn on, so that False in a preset or as a keyword differs from leaving them out.
OFF_IS_A_CHOICE = ("overlap_sync", "predict_weights")
_BY_TYPE: Mapping[object, tuple[Convert, str]] = MappingProxyType(
    {str: (str, "NAME"), int: (int, "N"), float: (float, "X")}
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Flag:
    """Declaration of one command-line option.

    Attributes:
        field: the config field that the option fills; `batch_size` is `--batch-size`.
        group: the option's heading in --help; "" continues the group of the previous flag.
        tasks: the tasks that have the option; empty for all.
        task_defaults: task -> default, where that differs from `default`.
        convert: parses the text; None for a switch.
        const: the value of the option if it is given without a value; None if it requires a value.
        alias: another name, written as a field.
        choices: the valid names, or a function that returns them for a task.
        plugin, file, numbered: whether FILE.py:NAME, a path, and NAME:NUMBER are valid too.
        ge, gt: inclusive and exclusive lower bound. The upper limits are in `pipeline.core.limits`.
        requires_sync, requires_optimizer: the synchronisers and optimisers that use the option; empty for all.
        needs: further conditions on other options.
        replaces: other options for the same setting, which this option removes from earlier sources of options.
        path: whether the value may be a path, although `metavar`, `plugin` and `file` do not say so.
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
    needs: tuple[Need, ...] = ()
    replaces: Collection[str] | Replaces = ()
    path: bool = False

    @property
    def spellings(self) -> tuple[str, ...]:
        """The option and its alias, as they are typed."""
        return tuple(option(name) for name in (self.field, self.alias) if name)

    @property
    def is_switch(self) -> bool:
        """Whether the option is off by default, and on if given without a value; --resume counts too."""
        return self.convert is None or self.const == ""

    @property
    def negations(self) -> tuple[str, ...]:
        """The flags that turn a switch off: --no-compile; for --no-plots, both --plots and --no-no-plots."""
        if not self.is_switch:
            return ()
        return tuple(dict.fromkeys([negation(self.field), option(f"no_{self.field}")]))

    @property
    def takes_path(self) -> bool:
        """Whether the option's value may name a file or a directory."""
        return self.path or self.plugin or self.file or self.metavar in ("FILE", "DIR")

    @property
    def is_dependent(self) -> bool:
        """Whether the option suits only some values of other options."""
        return bool(self.needs or self.requires_sync or self.requires_optimizer)

    def suits_synchroniser(self, name: str) -> bool:
        return not self.requires_sync or name in self.requires_sync or is_plugin(name)

    def suits_optimizer(self, name: str) -> bool:
        return not self.requires_optimizer or name in self.requires_optimizer

    def replaced_among(self, earlier: Mapping[str, Any]) -> Collection[str]:
        """Return the fields that this option removes from the options of earlier sources."""
        return self.replaces(earlier) if callable(self.replaces) else self.replaces

    def unmet_needs(self, value: object, others: Mapping[str, Any]) -> Iterator[UserError]:
        """Yield an error for each of `needs` that `others` do not meet; a need of a field not in `others` is met."""
        if value == self.default:
            return
        for need in self.needs:
            if value in need.unless or need.field not in others or need.is_met(others[need.field]):
                continue
            problem = need.problem.format(given=as_typed(self.field, value), other=others[need.field])
            yield UserError(problem, remedy=need.remedy, options=(self.field, need.field))

    def suits_schedule(self, value: object, schedule: str) -> bool:
        """Return whether the option can have this value under a schedule."""
        return not any(self.unmet_needs(value, {"pipeline": schedule}))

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
        if self.plugin and is_plugin(text):
            plugin_keywords(text, option=option(self.field))
            return
        if self.file and is_path(text):
            return
        if names and (text.partition(":")[0] if self.numbered else value) not in names:
            others = (f", or {PLUGIN_SYNTAX}" if self.plugin else "") + (", or a FILE" if self.file else "")
            hint = did_you_mean(text, names)
            raise UserError(f"{option(self.field)} {text}: choose from {', '.join(names)}{others}{hint}")


def flag[T](default: T, help: str, *, task_defaults: Mapping[str, T] = MappingProxyType({}), **attributes: Any) -> T:
    """Declare a dataclass field that a command-line option fills; `attributes` are passed to `Flag`."""
    declared = Flag(help=help, default=default, task_defaults=task_defaults, **attributes)
    field: T = dataclasses.field(default=default, metadata={"flag": declared})
    return field


def flags_of(config: type) -> tuple[Flag, ...]:
    """Return the flags of a dataclass in field order; the field's type gives the default `convert` and `metavar`."""
    return _cached_flags(config)


@cache
def _cached_flags(config: type) -> tuple[Flag, ...]:
    flags = []
    group = ""
    for field in dataclasses.fields(config):
        declared: Flag | None = field.metadata.get("flag")
        if declared is None:
            continue
        kind = field.type.__args__[0] if isinstance(field.type, UnionType) else field.type
        convert, metavar = _BY_TYPE.get(kind, (None, None))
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


def negation(name: str) -> str:
    """Return the flag that turns a switch off: `compile` gives `--no-compile`, and `no_plots` gives `--plots`."""
    if name.startswith("no_"):
        return option(name.removeprefix("no_"))
    return option(f"no_{name}")


def as_typed(field: str, value: object) -> str:
    """Return an option as it is typed.

    >>> as_typed("adam_betas", (0.9, 0.98)), as_typed("warmup_epochs", 8.0), as_typed("nesterov", True)
    ('--adam-betas 0.9,0.98', '--warmup-epochs 8', '--nesterov')
    """
    if value is True or value == "":
        return option(field)
    if value is False:
        return negation(field)
    items = value if isinstance(value, tuple | list) else (value,)
    texts = [f"{item:.12g}" if isinstance(item, float) else str(item) for item in items]
    return f"{option(field)} {','.join(texts)}"


def to_values(settings: Any) -> dict[str, Any]:
    """Return the fields of a config as JSON values; infinity, which JSON lacks, becomes "inf"."""
    values = dataclasses.asdict(settings)
    for name, value in values.items():
        if isinstance(value, tuple):
            values[name] = list(value)
        elif value == math.inf:
            values[name] = "inf"
    return values


def from_values[T](kind: type[T], values: Mapping[str, Any]) -> T:
    """Build a config from the result of `to_values`.

    Raises:
        UserError: the values come from a version with other fields.
    """
    known = {field.name for field in dataclasses.fields(kind)}  # type: ignore[arg-type]
    if mismatched := sorted(values.keys() ^ known):
        raise UserError(
            f"the settings come from a different heturun version; mismatched fields: {', '.join(mismatched)}"
        )
    fields = dict(values)
    for name, value in values.items():
        if isinstance(value, list):
            fields[name] = tuple(value)
        elif value == "inf":  # JSON has no infinity
            fields[name] = math.inf
    return kind(**fields)
