"""Sharding strategies: the fraction of a stage's weights that each parameter server holds.

even     equal fractions
mixed    BytePS (Jiang et al., OSDI 2020), section 4: n hosts have workers and a server, k <= n have only a server.
         Server-only hosts hold 2 (n - 1) / (n^2 + k n - 2 k) each, the others (n - k) / (n^2 + k n - 2 k).
local    HetPipe's ED-local: a stage whose replicas share a host is kept on that host's servers.
"""

from collections.abc import Sequence


def even(servers: int) -> tuple[float, ...]:
    return (1 / servers,) * servers


def shares(
    kind: str, *, servers: Sequence[str], stage: Sequence[str], workers: Sequence[str]
) -> tuple[float, ...] | None:
    """Return each server's fraction of a stage, or None if the cluster does not meet `REQUIREMENTS[kind]`.

    Args:
        servers: the host of each server.
        stage: the hosts of this stage's replicas.
        workers: the hosts of all workers.

    >>> shares("mixed", servers=["a", "b", "c"], stage=["a", "b"], workers=["a", "b"])
    (0.25, 0.25, 0.5)
    >>> shares("local", servers=["a", "b"], stage=["b", "b"], workers=["a", "b"])
    (0.0, 1.0)
    """
    if kind == "mixed":
        return _mixed(servers, set(workers))
    return _local(servers, set(stage)) if kind == "local" else even(len(servers))


def _mixed(servers: Sequence[str], workers: set[str]) -> tuple[float, ...] | None:
    colocated = [host in workers for host in servers]
    n = sum(colocated)
    k = len(servers) - sum(colocated)
    if n < 2 or k > n or len(set(servers)) < len(servers) or n < len(workers):
        return None
    total = n * n + k * n - 2 * k
    return tuple((n - k) / total if here else 2 * (n - 1) / total for here in colocated)


def _local(servers: Sequence[str], stage: set[str]) -> tuple[float, ...] | None:
    here = [len(stage) == 1 and host in stage for host in servers]
    return tuple(one / sum(here) for one in here) if any(here) else None


REQUIREMENTS = {
    "mixed": "two or more hosts that each have workers and a server, and no more server-only hosts than that",
    "local": "all replicas of the stage and a server on the same host",
}
