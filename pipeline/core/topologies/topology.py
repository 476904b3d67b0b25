"""A topology: the mixing matrices of all replicas of a job at its start, and of those who live later on.

ring of 4   0-1-2-3-0     pipeline 1 is lost   0-2-3-0        made anew, alike by all who are left
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Protocol

from pipeline.core.io.text_files import UnreadableFile, content_lines, read_text
from pipeline.core.limits import quoted
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import is_plugin, load_plugin
from pipeline.core.registry import load
from pipeline.core.topologies.matrices import (
    Graph,
    column_stochastic,
    graph_of,
    is_undirected,
    metropolis,
    reachable,
    without,
)
from pipeline.core.topologies.registry import TOPOLOGIES, parse_topology_name
from pipeline.core.topologies.static import Matrices
from pipeline.errors import UserError

_EDGE = re.compile(
    r"(\d{1,18})(?: ?(-?>) ?| ?(?:[,;]|--|<->) ?| - |-| )(\d{1,18})(?: \{\}|[,;]*)"
)  # networkx appends {}
_EDGE_HEADER = re.compile(r"(source|src|from) ?[,; ] ?(target|dst|to)", re.IGNORECASE)


class Topology(Protocol):
    """Who gossips with whom; `name` as it was given."""

    @property
    def name(self) -> str: ...

    def of(self, pipelines: int) -> Matrices:
        """Its matrices, by turns, where so many begin.

        Raises:
            UserError: there is none of so many.
        """

    def among(self, members: Sequence[int]) -> Matrices:
        """The same of the pipelines that live, ascending, some of which may have been lost; rows in their order."""


@dataclass(frozen=True)
class NamedTopology:
    """One that is made for a number of replicas; where there is none for those who live, of a larger one some are left.

    make: None where it has none of so many.
    """

    name: str
    make: Callable[[int], Matrices | None]

    def of(self, pipelines: int) -> Matrices:
        made = self.make(pipelines)
        if made is None:
            near = [next(filter(self.make, sizes), None) for sizes in self._around(pipelines)]
            known = " and ".join(str(size) for size in near if size is not None)
            raise UserError(f"--topology {self.name}: there is none of {pipelines} replicas; the nearest have {known}")
        return made

    def among(self, members: Sequence[int]) -> Matrices:
        made = self.make(len(members))
        if made is not None:
            return made
        size = next(filter(self.make, self._around(len(members))[1]))
        (larger,) = self.make(size) or ()
        graph = without(tuple(map(frozenset, larger)), range(len(members), size))
        return (metropolis(_staying(graph)),)

    def _around(self, pipelines: int) -> tuple[range, range]:
        return range(pipelines - 1, 1, -1), range(pipelines + 1, 4 * pipelines + 32)


@dataclass(frozen=True)
class EdgeList:
    """One whose nodes are the pipelines themselves: whoever is lost is left out."""

    name: str
    graph: Graph

    def of(self, pipelines: int) -> Matrices:
        if len(self.graph) != pipelines:
            named = f"pipelines 0 to {len(self.graph) - 1}"
            raise UserError(f"--topology {self.name}: it has {named}, and there are {pipelines}")
        listeners = tuple(
            frozenset(o for o, heard in enumerate(self.graph) if node in heard) for node in range(pipelines)
        )
        cut_off = sorted(set(range(pipelines)) - (reachable(self.graph) & reachable(listeners)))
        if cut_off:
            raise UserError(f"--topology {self.name}: pipelines 0 and {cut_off[0]} do not hear of each other")
        return self.among(range(pipelines))

    def among(self, members: Sequence[int]) -> Matrices:
        graph = _staying(without(self.graph, set(range(len(self.graph))) - set(members)))
        return (metropolis(graph) if is_undirected(graph) else column_stochastic(graph),)


def _staying(graph: Graph) -> Graph:
    """Every node hears itself as well."""
    return tuple(heard | {node} for node, heard in enumerate(graph))


def read_topology(given: str) -> Topology:
    """The topology of that name, as "ring" or "base-k:3", of FILE.py:NAME, or with the edges of a FILE.

    The user's own is a function from the number of `pipelines` to pairs of them.

    Raises:
        UserError: an unknown one, or a mistake in a file.
    """
    if is_plugin(given):
        return NamedTopology(given, partial(_own, given))
    if is_path(given):
        return EdgeList(given, read_edges(given))
    name, number = parse_topology_name(given)
    make = load(TOPOLOGIES[name])
    return NamedTopology(given, make if number is None else lambda nodes: make(nodes, number))


def _own(given: str, pipelines: int) -> Matrices:
    edges = [tuple(edge) for edge in load_plugin(given, option="--topology", offered={"pipelines": pipelines})()]
    wrong = [edge for edge in edges if len(edge) != 2 or any(node not in range(pipelines) for node in edge)]
    if wrong:
        raise UserError(f"--topology {given} gives {wrong[0]!r:.40}: expected two pipelines of 0 to {pipelines - 1}")
    return EdgeList(given, graph_of(pipelines, edges)).of(pipelines)


def read_edges(path: str) -> Graph:
    """Whom each pipeline hears, from lines of two numbers: "0 1" or "0,1", or "0 > 1" if only 1 hears 0.

    # begins a comment. Weights are refused, since they would not be used.

    Raises:
        UserError: it cannot be read, a line is none of these, or a pipeline is left out.
    """
    try:
        text = read_text(path, option="--topology")
    except UnreadableFile as error:
        raise UserError(f"--topology {path}: it cannot be read: {error.reason}; give a file of edges") from None
    try:
        heard = _parse_edges(text)
    except ValueError as error:
        raise UserError(f"--topology {path}, {error}") from None
    missing = next(node for node in count() if node not in heard)
    if missing <= max(heard, default=0):
        raise UserError(f"--topology {path}: pipeline {missing} has no edge; number them from 0, without gaps")
    return tuple(frozenset(heard[node]) for node in range(len(heard)))


def _parse_edges(text: str) -> dict[int, set[int]]:
    heard: dict[int, set[int]] = {}
    for number, line in content_lines(text):
        words = " ".join(line.replace('"', "").split())
        if not words.strip(",; ") or (not heard and _EDGE_HEADER.fullmatch(words)):
            continue
        edge = _EDGE.fullmatch(words)
        if edge is None:
            raise ValueError(f"line {number}: {quoted(line)}: expected two pipelines, as 0 1 or 0 > 1")
        one, other = int(edge[1]), int(edge[3])
        heard.setdefault(other, set()).add(one)
        heard.setdefault(one, set()).update(() if edge[2] else (other,))
    return heard
