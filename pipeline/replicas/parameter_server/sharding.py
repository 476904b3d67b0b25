"""How much of a stage each server keeps.

even     as much as every other
mixed    BytePS (Jiang et al., OSDI 2020), section 4: n hosts with workers and a server each, k <= n with servers only,
         which take 2 (n - 1) / (n^2 + k n - 2 k) each, the others (n - k) / (n^2 + k n - 2 k)
local    HetPipe's ED-local: a stage whose replicas are all on one host stays there, and no parameter leaves it
"""

from __future__ import annotations

from collections.abc import Sequence


def even(servers: int) -> tuple[float, ...]:
    return (1 / servers,) * servers


def shares(
    kind: str, *, servers: Sequence[str], stage: Sequence[str], workers: Sequence[str]
) -> tuple[float, ...] | None:
    """The part of a stage that each server keeps; None where the cluster has not the form that `kind` needs.

    Args:
        servers: the host of each. stage: the hosts of this stage's replicas. workers: those of all workers.

    >>> shares("mixed", servers=["a", "b", "c"], stage=["a", "b"], workers=["a", "b"])
    (0.25, 0.25, 0.5)
    >>> shares("local", servers=["a", "b"], stage=["b", "b"], workers=["a", "b"])
    (0.0, 1.0)
    """
    if kind == "mixed":
        return _mixed(servers, set(workers))
    return _local(servers, set(stage)) if kind == "local" else even(len(servers))


def _mixed(servers: Sequence[str], workers: set[str]) -> tuple[float, ...] | None:
    beside = [host in workers for host in servers]
    n, k = sum(beside), len(servers) - sum(beside)
    if n < 2 or k > n or len(set(servers)) < len(servers) or n < len(workers):
        return None
    total = n * n + k * n - 2 * k
    return tuple((n - k) / total if here else 2 * (n - 1) / total for here in beside)


def _local(servers: Sequence[str], stage: set[str]) -> tuple[float, ...] | None:
    here = [len(stage) == 1 and host in stage for host in servers]
    return tuple(one / sum(here) for one in here) if any(here) else None


REQUIREMENTS = {
    "mixed": "two hosts or more with workers and a server each, and not more hosts with a server only",
    "local": "a server on the host where all replicas of the stage are",
}
