"""Registries: dicts from a name to an entry that describes an implementation without importing it.

`SCHEDULES`, `SYNCHRONISERS`, `MODELS`, `DATASETS` and others are next to the code that they list. The settings, the
command lines, the launcher and the manual's tables read them; `load` imports an implementation.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any, override


@dataclass(frozen=True, kw_only=True)
class RegistryEntry:
    """An implementation's entry point, `entry_point` ("module:object"), and a short description, `help`."""

    entry_point: str
    help: str


class FilteredNames[E](Collection[str]):
    """Live view of the names in a registry whose entries satisfy a predicate; it sees entries that are added later.

    >>> list(FilteredNames({"one": 1, "two": 2}, lambda number: number > 1))
    ['two']
    """

    def __init__(self, table: Mapping[str, E], predicate: Callable[[E], bool]) -> None:
        self._table = table
        self._predicate = predicate

    @override
    def __iter__(self) -> Iterator[str]:
        return (name for name, entry in self._table.items() if self._predicate(entry))

    @override
    def __contains__(self, name: object) -> bool:
        return any(name == registered for registered in self)

    @override
    def __len__(self) -> int:
        return sum(1 for _ in self)


def load(entry: RegistryEntry) -> Any:
    """Import and return the object that an entry points to."""
    module, name = entry.entry_point.split(":")
    return getattr(import_module(module), name)


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the known name that is closest to a misspelt one, or None.

    >>> nearest("resnet5", ["resnet18", "resnet50"])
    'resnet50'
    """
    import difflib  # slow to import, and needed only for errors

    return next(iter(difflib.get_close_matches(word, list(known), n=1, cutoff=0.75)), None)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a suffix for an error message, such as "; did you mean resnet50?", or "" if no name is close."""
    near = nearest(word, known)
    return f"; did you mean {near}?" if near else ""
