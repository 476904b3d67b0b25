"""Tables of things by name, which say where each lives and what others must know of it without importing it.

    SCHEDULES, SYNCHRONISERS, MODELS, DATASETS: name -> entry      plain dicts, one beside each kind of thing

Settings, command lines, the tables of docs/ and the launcher read them; `load` imports the thing itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Generic, TypeVar


@dataclass(frozen=True, kw_only=True)
class RegistryEntry:
    """Where something lives, "module:object", and what it is in a few words, for a table."""

    home: str
    help: str


E = TypeVar("E")


class FilteredNames(Collection[str], Generic[E]):
    """Those names of a table whose entries are fit, whenever it is looked at: tables may grow.

    >>> list(Chosen({"one": 1, "two": 2}, lambda number: number > 1))
    ['two']
    """

    def __init__(self, table: Mapping[str, E], fit: Callable[[E], bool]) -> None:
        self._table, self._fit = table, fit

    def __iter__(self) -> Iterator[str]:
        return (name for name, entry in self._table.items() if self._fit(entry))

    def __contains__(self, name: object) -> bool:
        return any(name == each for each in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def load(entry: RegistryEntry) -> Any:
    """The thing itself; its module is imported now."""
    module, name = entry.home.split(":")
    return getattr(import_module(module), name)


def nearest(word: str, known: Iterable[str]) -> str | None:
    """The known word that somebody may have meant.

    >>> nearest("resnet5", ["resnet18", "resnet50"])
    'resnet50'
    """
    import difflib  # a moment to import, and only mistakes need it

    return next(iter(difflib.get_close_matches(word, list(known), n=1, cutoff=0.75)), None)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """The end of a complaint about an unknown word: "; did you mean resnet50?", or nothing."""
    near = nearest(word, known)
    return f"; did you mean {near}?" if near else ""


def as_markdown(heading: str, entries: Iterable[tuple[str, RegistryEntry]]) -> str:
    """A table of names and what they are; those of which the same is said share a row."""
    rows: dict[str, list[str]] = {}
    for name, entry in entries:
        names = rows.setdefault(entry.help, [])
        names += [] if name in names else [name]
    lines = [f"| {', '.join(f'`{name}`' for name in names)} | {text} |" for text, names in rows.items()]
    return "\n".join([heading, "|---|---|", *lines])
