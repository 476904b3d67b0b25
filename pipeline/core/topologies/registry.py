"""Registry of gossip topologies. To add one, write a function from the replica count to mixing matrices and list it."""

from dataclasses import dataclass

from pipeline.core.limits import MAX_WORKERS
from pipeline.core.options.value_parsers import is_path
from pipeline.core.registry import RegistryEntry, did_you_mean
from pipeline.errors import UserError


@dataclass(frozen=True, kw_only=True)
class TopologyEntry(RegistryEntry):
    """A topology; `entry_point` maps the number of replicas to its mixing matrices, or to None if it has no such size.

    Attributes:
        number: if the name takes a parameter (NAME:NUMBER), its default. `entry_point` gets it as a second argument.
    """

    number: int | None = None


TOPOLOGIES: dict[str, TopologyEntry] = {
    "complete": TopologyEntry(entry_point="pipeline.core.topologies.static:complete", help="complete graph: all pairs"),
    "ring": TopologyEntry(entry_point="pipeline.core.topologies.static:ring", help="ring: two neighbours each"),
    "torus": TopologyEntry(
        entry_point="pipeline.core.topologies.static:torus",
        help="2D torus: up to four neighbours each; the number of replicas must not be prime",
    ),
    "star": TopologyEntry(entry_point="pipeline.core.topologies.static:star", help="star with replica 0 at the centre"),
    "chain": TopologyEntry(entry_point="pipeline.core.topologies.static:chain", help="path graph: replicas in a line"),
    "binary-trees": TopologyEntry(
        entry_point="pipeline.core.topologies.time_varying:binary_trees",
        help="two alternating binary trees: at most three neighbours per step",
    ),
    "exponential": TopologyEntry(
        entry_point="pipeline.core.topologies.static:exponential",
        help="directed graph: each replica receives from the replicas 1, 2, 4, 8 ... places before it",
    ),
    "one-peer-exponential": TopologyEntry(
        entry_point="pipeline.core.topologies.time_varying:one_peer_exponential",
        help="one edge of the exponential graph per step; exact consensus after log2 n steps if n is a power of 2",
    ),
    "base-k": TopologyEntry(
        entry_point="pipeline.core.topologies.time_varying:base_k",
        help="finite-time consensus for any number of replicas; with `base-k:K`, each has at most K - 1 peers per "
        "step (default: K = 2)",
        number=2,
    ),
    "hypercube": TopologyEntry(
        entry_point="pipeline.core.topologies.static:hypercube",
        help="hypercube: neighbours' indices differ in one bit; needs 2^k replicas",
    ),
    "expander": TopologyEntry(
        entry_point="pipeline.core.topologies.static:expander",
        help="ring plus an edge from each index to its inverse modulo n; needs a prime number n of replicas",
    ),
    "margulis-expander": TopologyEntry(
        entry_point="pipeline.core.topologies.static:margulis",
        help="Margulis expander, up to 8 neighbours; needs k^2 replicas",
    ),
    "social": TopologyEntry(
        entry_point="pipeline.core.topologies.static:social",
        help="Davis Southern Women graph, 2 to 14 neighbours; needs 32 replicas",
    ),
    "random-regular": TopologyEntry(
        entry_point="pipeline.core.topologies.static:random_regular",
        help="random regular graph of degree D, as `random-regular:D` (default: 4)",
        number=4,
    ),
}


def canonical_topology_name(given: str) -> str:
    """Return a name as the registry spells it, with hyphens for underscores; a path is unchanged."""
    return given if is_path(given) else given.replace("_", "-")


def parse_topology_name(given: str) -> tuple[str, int | None]:
    """Split NAME[:NUMBER] into a registered name and its parameter.

    >>> parse_topology_name("ring"), parse_topology_name("base-k"), parse_topology_name("base-k:3")
    (('ring', None), ('base-k', 2), ('base-k', 3))

    Raises:
        UserError: the name is unknown, or the number is invalid or not expected.
    """
    name, colon, text = given.partition(":")
    if name not in TOPOLOGIES:
        near = did_you_mean(name, TOPOLOGIES)
        raise UserError(f"--topology {given}: choose from {', '.join(TOPOLOGIES)}, or a FILE of edges{near}")
    default = TOPOLOGIES[name].number
    if not colon:
        return name, default
    if default is None:
        raise UserError(f"--topology {given}: {name} takes no parameter; use {name}")
    if text.isdecimal() and float(text) > MAX_WORKERS:
        raise UserError(
            f"--topology {given}: exceeds the limit of {MAX_WORKERS:,}; use a smaller number, as in {name}:{default}"
        )
    if not text.isdecimal() or int(text) < 2:
        raise UserError(f"--topology {given}: expected a whole number of at least 2, as in {name}:{default}")
    return name, int(text)
