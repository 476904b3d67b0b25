"""The loader of all users' YAML: PyYAML's safe loader, without the traps of YAML 1.1 and within limits.

- Numbers are read as in YAML 1.2: 010 is ten, 1e-3 is a number, and 12:30:00 is text.
- A duplicate key in a mapping is an error. A merge (`<<`) may still be overridden.
- Depth and size are checked before any value is built, with every alias counted as what it stands for.
"""

from __future__ import annotations

import re
from itertools import accumulate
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


class _OverLimit(Exception):
    """The text is valid YAML, but exceeds the limit in the message."""


def load_yaml(text: str, *, as_text: bool = False) -> Any:
    """Return the value of a YAML document. With `as_text`, every scalar but null is the string that was typed.

    >>> load_yaml("[010, 3.10, 1e-3, 12:30:00]"), load_yaml("[010, 3.10, true]", as_text=True)
    ([10, 3.1, 0.001, '12:30:00'], ['010', '3.10', 'true'])

    Raises:
        ValueError: the text is invalid or rejected; the message is one short line, with the position if known.
    """
    try:
        _check_depth(text)
        _check(yaml.compose(text, Loader=SafeLoader))
        return yaml.load(text, Loader=_TextLoader if as_text else _ValueLoader)
    except _OverLimit as limit:
        raise ValueError(f"unsupported YAML: the file exceeds the limit of {limit}") from None
    except yaml.MarkedYAMLError as error:
        raise ValueError(_explained(error, text)) from None
    except Exception as error:  # a control character, or an error in a tag's constructor (!!bool x: KeyError)
        raise ValueError(f"not YAML: {shorten(one_line(error), 150)}") from None


def _check_depth(text: str) -> None:
    """Refuse deep nesting, on which the composer of an older PyYAML would overflow the C stack."""
    events = yaml.parse(text, Loader=SafeLoader)
    steps = (isinstance(e, yaml.CollectionStartEvent) - isinstance(e, yaml.CollectionEndEvent) for e in events)
    if any(depth > MAX_YAML_DEPTH for depth in accumulate(steps)):
        raise _OverLimit(f"{MAX_YAML_DEPTH} levels")


def _check(root: yaml.Node | None) -> None:
    """Refuse duplicate keys, and aliases that multiply or contain themselves."""
    nodes = [root]
    characters = 0
    for node in nodes:
        if len(nodes) > MAX_YAML_VALUES:
            raise _OverLimit(f"{MAX_YAML_VALUES:,} values once aliases are expanded")
        if isinstance(node, yaml.ScalarNode):
            characters += len(node.value)
            if characters > MAX_CONFIG_BYTES:
                raise _OverLimit(f"{MAX_CONFIG_BYTES / 1e6:g} MB once aliases are expanded")
        elif isinstance(node, yaml.SequenceNode):
            nodes += node.value
        elif isinstance(node, yaml.MappingNode):
            names = set()
            for key, value in node.value:
                nodes += (key, value)
                if not isinstance(key, yaml.ScalarNode) or key.value == "<<":
                    continue
                if key.value in names:
                    problem = f"key {quoted(key.value)} appears twice in one entry (is a dash missing?)"
                    raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
                names.add(key.value)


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
