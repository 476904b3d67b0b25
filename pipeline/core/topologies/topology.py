"""Gossip topologies of a job: mixing matrices for all replicas at the start, and for the survivors after a loss.

ring of 4   0-1-2-3-0     pipeline 1 is lost   0-2-3-0        every survivor rebuilds the same ring
"""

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
    """A gossip topology; `name` is the value of --topology."""

    @property
    def name(self) -> str: ...

    def of(self, pipelines: int) -> Matrices:
        """Return the cycle of mixing matrices for a job that starts with this many pipelines.

        Raises:
            UserError: the topology does not exist for this count.
        """

    def among(self, members: Sequence[int]) -> Matrices:
        """Return the mixing matrices for the live pipelines, given in ascending order; rows are in that order."""


@dataclass(frozen=True)
class NamedTopology:
    """A topology that is generated for a number of replicas.

    If the topology does not exist for the number of survivors, nodes are removed from its next larger size.

    Attributes:
        make: node count -> matrices, or None if the topology does not exist for that count.
    """

    name: str
    make: Callable[[int], Matrices | None]

    def of(self, pipelines: int) -> Matrices:
        made = self.make(pipelines)
        if made is None:
            near = [next(filter(self.make, sizes), None) for sizes in self._around(pipelines)]
            known = " and ".join(str(size) for size in near if size is not None)
            raise UserError(
                f"--topology {self.name}: not defined for {pipelines} replicas; the nearest valid sizes are {known}"
            )
        return made

    def among(self, members: Sequence[int]) -> Matrices:
        made = self.make(len(members))
        if made is not None:
            return made
        size = next(filter(self.make, self._around(len(members))[1]))
        (larger,) = self.make(size) or ()
        graph = without(tuple(map(frozenset, larger)), range(len(members), size))
        return (metropolis(_with_self_loops(graph)),)

    def _around(self, pipelines: int) -> tuple[range, range]:
        return range(pipelines - 1, 1, -1), range(pipelines + 1, 4 * pipelines + 32)


@dataclass(frozen=True)
class EdgeList:
    """A topology given by edges between specific pipelines; a lost pipeline is removed from the graph."""

    name: str
    graph: Graph

    def of(self, pipelines: int) -> Matrices:
        if len(self.graph) != pipelines:
            named = f"pipelines 0 to {len(self.graph) - 1}"
            raise UserError(f"--topology {self.name}: the graph covers {named}, but the job has {pipelines} pipelines")
        reverse = tuple(
            frozenset(o for o, sources in enumerate(self.graph) if node in sources) for node in range(pipelines)
        )
        unreachable = sorted(set(range(pipelines)) - (reachable(self.graph) & reachable(reverse)))
        if unreachable:
            raise UserError(
                f"--topology {self.name}: pipelines 0 and {unreachable[0]} are not connected in both directions"
            )
        return self.among(range(pipelines))

    def among(self, members: Sequence[int]) -> Matrices:
        graph = _with_self_loops(without(self.graph, set(range(len(self.graph))) - set(members)))
        return (metropolis(graph) if is_undirected(graph) else column_stochastic(graph),)


def _with_self_loops(graph: Graph) -> Graph:
    """Add a self-loop to every node."""
    return tuple(sources | {node} for node, sources in enumerate(graph))


def read_topology(given: str) -> Topology:
    """Return the topology for a name such as "ring" or "base-k:3", a plugin FILE.py:NAME, or a FILE of edges.

    A plugin is a function from the number of `pipelines` to pairs of pipelines.

    Raises:
        UserError: the name is unknown, or the file is invalid.
    """
    if is_plugin(given):
        return NamedTopology(given, partial(_from_plugin, given))
    if is_path(given):
        return EdgeList(given, read_edges(given))
    name, number = parse_topology_name(given)
    make = load(TOPOLOGIES[name])
    return NamedTopology(given, make if number is None else lambda nodes: make(nodes, number))


def _from_plugin(given: str, pipelines: int) -> Matrices:
    edges = [tuple(edge) for edge in load_plugin(given, option="--topology", offered={"pipelines": pipelines})()]
    wrong = [edge for edge in edges if len(edge) != 2 or any(node not in range(pipelines) for node in edge)]
    if wrong:
        raise UserError(
            f"--topology {given}: invalid edge {wrong[0]!r:.40}; expected two pipeline indices, 0 to {pipelines - 1}"
        )
    return EdgeList(given, graph_of(pipelines, edges)).of(pipelines)


def read_edges(path: str) -> Graph:
    """Read a graph from a file with one edge per line: "0 1" or "0,1", or "0 > 1" if only 0 sends to 1.

    A # starts a comment. Edge weights are rejected, since they would not be used.

    Raises:
        UserError: the file cannot be read, a line is malformed, or a pipeline has no edge.
    """
    try:
        text = read_text(path, option="--topology")
    except UnreadableFile as error:
        raise UserError(f"--topology {path}: cannot be read: {error.reason}; pass a file of edges") from None
    try:
        sources = _parse_edges(text)
    except ValueError as error:
        raise UserError(f"--topology {path}, {error}") from None
    missing = next(node for node in count() if node not in sources)
    if missing <= max(sources, default=0):
        raise UserError(f"--topology {path}: pipeline {missing} has no edge; number the pipelines from 0, without gaps")
    return tuple(frozenset(sources[node]) for node in range(len(sources)))


def _parse_edges(text: str) -> dict[int, set[int]]:
    sources: dict[int, set[int]] = {}
    for number, line in content_lines(text):
        cleaned = " ".join(line.replace('"', "").split())
        if not cleaned.strip(",; ") or (not sources and _EDGE_HEADER.fullmatch(cleaned)):
            continue
        edge = _EDGE.fullmatch(cleaned)
        if edge is None:
            raise ValueError(f"line {number}: {quoted(line)}: expected two pipeline indices, as in 0 1 or 0 > 1")
        one = int(edge[1])
        other = int(edge[3])
        sources.setdefault(other, set()).add(one)
        sources.setdefault(one, set()).update(() if edge[2] else (other,))
    return sources
