"""The loader of all users' YAML: PyYAML's safe loader, without the traps of YAML 1.1 and within limits.

- Numbers are read as in YAML 1.2: 010 is ten, 1e-3 is a number, and 12:30:00 is text.
- A duplicate key in a mapping is an error. A merge (`<<`) may still be overridden.
- Depth and size are checked before anything is built, with every alias counted as what it stands for.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import yaml

from pipeline.core.limits import MAX_CONFIG_BYTES, MAX_YAML_DEPTH, MAX_YAML_VALUES, quoted, shorten
from pipeline.errors import one_line

if TYPE_CHECKING or not yaml.__with_libyaml__:
    from yaml import SafeLoader
else:
    from yaml import CSafeLoader as SafeLoader  # ten times as fast

_TAG = "tag:yaml.org,2002:"


def _resolvers(*kinds: str) -> dict[str | None, list[tuple[str, re.Pattern[str]]]]:
    """PyYAML's rules for recognising these kinds of plain scalars, by first character; None stands for any."""
    tags = [_TAG + kind for kind in kinds]
    rules = yaml.SafeLoader.yaml_implicit_resolvers
    return {first: [rule for rule in rules[first] if rule[0] in tags] for first in rules}


class _TextLoader(SafeLoader):
    yaml_implicit_resolvers = _resolvers("null", "merge")


class _ValueLoader(SafeLoader):
    yaml_implicit_resolvers = _resolvers("null", "merge", "bool", "timestamp")


def _integer(loader: SafeLoader, node: yaml.ScalarNode) -> int:
    text = node.value.replace("_", "")
    return int(text, 16 if "x" in text else 10)


for _kind, _pattern in (
    ("int", r"[-+]?([0-9][0-9_]{0,99}|0x[0-9a-fA-F]{1,99})$"),
    ("float", r"[-+]?(([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?|\.(inf|Inf|INF))$|\.(nan|NaN|NAN)$"),
):
    _ValueLoader.add_implicit_resolver(_TAG + _kind, re.compile(_pattern), list("-+.0123456789"))
for _loader in (_TextLoader, _ValueLoader):
    _loader.add_constructor(_TAG + "int", _integer)


class _RefusedYaml(ValueError):
    """Valid YAML that is rejected: it has a duplicate key or exceeds a limit."""

    def __init__(self, event: yaml.Event, why: str) -> None:
        line = event.start_mark.line + 1 if event.start_mark else 1
        super().__init__(f"unsupported YAML, line {line}: {why}")


def load_yaml(text: str, *, as_text: bool = False) -> Any:
    """Return the value of a YAML document. With `as_text`, every scalar but null is the string that was typed.

    >>> load_yaml("[010, 3.10, 1e-3, 12:30:00]"), load_yaml("[010, 3.10, true]", as_text=True)
    ([10, 3.1, 0.001, '12:30:00'], ['010', '3.10', 'true'])

    Raises:
        ValueError: the text is invalid or rejected; the message is one short line, with the position if known.
    """
    try:
        _check(yaml.parse(text, Loader=SafeLoader))
        return yaml.load(text, Loader=_TextLoader if as_text else _ValueLoader)
    except _RefusedYaml:
        raise
    except yaml.MarkedYAMLError as error:
        raise ValueError(_explained(error, text)) from None
    except RecursionError:
        raise ValueError("not YAML: nested too deeply") from None
    except Exception as error:  # a control character, or an error in a tag's constructor (!!bool x: KeyError)
        raise ValueError(f"not YAML: {shorten(one_line(error), 150)}") from None


def _explained(error: yaml.MarkedYAMLError, text: str) -> str:
    problem = shorten(" ".join(str(error.problem).split()), 150)
    mark = error.problem_mark
    if problem.startswith("but "):
        problem = f"{error.context} {problem}"
    if mark is None:
        return f"not YAML: {problem}"
    lines = text.split("\n")
    number = min(mark.line, len(lines) - 1)  # libyaml puts the end of the text on a line of its own
    line = lines[number]
    if "\t" in line[: len(line) - len(line.lstrip())]:
        problem = "the line is indented with a tab, and YAML allows only spaces"
    elif "\xa0" in line + lines[max(0, number - 1)]:
        problem = "this line or the one above has a no-break space, where YAML needs a plain one"
    return f"not YAML, line {number + 1}, column {(mark.column if number == mark.line else len(line)) + 1}: {problem}"


@dataclass
class _OpenCollection:
    """A list or mapping that is still being parsed; `before` counts the values and characters that precede it."""

    anchor: str | None
    before: tuple[int, int]
    is_mapping: bool
    children: int = 0
    keys: set[str] = field(default_factory=set)

    def add(self, event: yaml.NodeEvent) -> None:
        if self.is_mapping and self.children % 2 == 0 and isinstance(event, yaml.ScalarEvent):
            if event.value in self.keys and event.value != "<<":
                raise _RefusedYaml(event, f"key {quoted(event.value)} appears twice in one entry (is a dash missing?)")
            self.keys.add(event.value)
        self.children += 1


def _check(events: Iterable[yaml.Event]) -> None:
    """Refuse duplicate keys, deep nesting, and aliases that multiply or contain themselves."""
    stack: list[_OpenCollection] = []
    sizes: dict[str | None, tuple[int, int]] = {}  # anchor -> values, characters
    values = characters = 0
    for event in events:
        if isinstance(event, yaml.CollectionEndEvent):
            done = stack.pop()
            sizes[done.anchor] = values - done.before[0], characters - done.before[1]
        if not isinstance(event, yaml.NodeEvent):
            continue
        if stack:
            stack[-1].add(event)
        size = (1, 0)
        if isinstance(event, yaml.AliasEvent):
            if any(ancestor.anchor == event.anchor for ancestor in stack):
                raise _RefusedYaml(event, f"alias {quoted(event.anchor)} contains itself")
            size = sizes.get(event.anchor, size)  # the loader reports an unknown alias
        elif isinstance(event, yaml.ScalarEvent):
            size = sizes[event.anchor] = (1, len(event.value))
        else:
            stack.append(_OpenCollection(event.anchor, (values, characters), isinstance(event, yaml.MappingStartEvent)))
        values = values + size[0]
        characters = characters + size[1]
        if len(stack) > MAX_YAML_DEPTH:
            raise _RefusedYaml(event, f"nested too deeply, beyond the limit of {MAX_YAML_DEPTH} levels")
        if values > MAX_YAML_VALUES or characters > MAX_CONFIG_BYTES:
            limit = f"{MAX_YAML_VALUES:,} values" if values > MAX_YAML_VALUES else f"{MAX_CONFIG_BYTES / 1e6:g} MB"
            raise _RefusedYaml(event, f"the file exceeds the limit of {limit} once YAML aliases are expanded")
