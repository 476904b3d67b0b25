"""The topologies by name: a new one is a function from the number of replicas to mixing matrices, and one line here."""

from __future__ import annotations

from dataclasses import dataclass

from pipeline.core.limits import MAX_WORKERS
from pipeline.core.options.value_parsers import is_path
from pipeline.core.registry import RegistryEntry, did_you_mean
from pipeline.errors import UserError


@dataclass(frozen=True, kw_only=True)
class TopologyEntry(RegistryEntry):
    """`home` gives the matrices, by turns, of so many replicas, or None where it has none of them.

    number: what a name may have behind it, NAME:NUMBER, and `home` then gets too; it is that of the name alone.
    """

    number: int | None = None


TOPOLOGIES: dict[str, TopologyEntry] = {
    "complete": TopologyEntry(home="pipeline.core.topologies.static:complete", help="everybody with everybody"),
    "ring": TopologyEntry(home="pipeline.core.topologies.static:ring", help="each with the two beside it"),
    "torus": TopologyEntry(
        home="pipeline.core.topologies.static:torus",
        help="each with four on a grid without edges; any number that is not prime",
    ),
    "star": TopologyEntry(home="pipeline.core.topologies.static:star", help="all with the first"),
    "chain": TopologyEntry(home="pipeline.core.topologies.static:chain", help="a ring that is open: a tree"),
    "binary-trees": TopologyEntry(
        home="pipeline.core.topologies.time_varying:binary_trees",
        help="two trees by turns, in which each has three others at most",
    ),
    "exponential": TopologyEntry(
        home="pipeline.core.topologies.static:exponential", help="each hears those 1, 2, 4, 8 ... places before it"
    ),
    "one-peer-exponential": TopologyEntry(
        home="pipeline.core.topologies.time_varying:one_peer_exponential",
        help="one of these after the other: a single peer per step, and all agree after log2 n if n is a power of 2",
    ),
    "base-k": TopologyEntry(
        home="pipeline.core.topologies.time_varying:base_k",
        help="all agree after a few steps, whatever their number; `base-k:3` has fewer than 3 peers per step, `base-k` "
        "means `base-k:2`",
        number=2,
    ),
    "hypercube": TopologyEntry(
        home="pipeline.core.topologies.static:hypercube", help="each with those whose number differs in one bit; 2^k"
    ),
    "expander": TopologyEntry(
        home="pipeline.core.topologies.static:expander",
        help="a ring with a third neighbour, the inverse modulo n; any prime number",
    ),
    "margulis-expander": TopologyEntry(
        home="pipeline.core.topologies.static:margulis", help="Margulis' graph, of up to 8 neighbours; k^2"
    ),
    "social": TopologyEntry(
        home="pipeline.core.topologies.static:social", help="Davis' 18 women and 14 events: 2 to 14 neighbours; 32"
    ),
    "random-regular": TopologyEntry(
        home="pipeline.core.topologies.static:random_regular",
        help="each with as many others, drawn at random; `random-regular:4` is what `random-regular` means",
        number=4,
    ),
}


def canonical_topology_name(given: str) -> str:
    """A name as the table has it: `margulis_expander` is `margulis-expander`; FILE stays."""
    return given if is_path(given) else given.replace("_", "-")


def parse_topology_name(given: str) -> tuple[str, int | None]:
    """The name and the number of a topology of the table.

    >>> parse_topology_name("ring"), parse_topology_name("base-k"), parse_topology_name("base-k:3")
    (('ring', None), ('base-k', 2), ('base-k', 3))

    Raises:
        UserError: an unknown one, or a number that is none or not wanted.
    """
    name, colon, text = given.partition(":")
    if name not in TOPOLOGIES:
        near = did_you_mean(name, TOPOLOGIES)
        raise UserError(f"--topology {given}: choose from {', '.join(TOPOLOGIES)}, or a FILE of edges{near}")
    usual = TOPOLOGIES[name].number
    if not colon:
        return name, usual
    if usual is None:
        raise UserError(f"--topology {given}: {name} has no number; give {name}")
    if text.isdecimal() and float(text) > MAX_WORKERS:
        raise UserError(f"--topology {given}: past the limit of {MAX_WORKERS:,}; give a number as in {name}:{usual}")
    if not text.isdecimal() or int(text) < 2:
        raise UserError(f"--topology {given}: expected a whole number from 2 on, as in {name}:{usual}")
    return name, int(text)
