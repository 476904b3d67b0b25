"""The latency of a ring all-reduce, for the planner and the simulator."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise


def ring_latency_s(hosts: Sequence[str], latency_s: Callable[[str, str], float]) -> float:
    """Return the time of an all-reduce of a few bytes among replicas on these hosts, in this order.

    A value makes 2 (n - 1) hops round a ring of n, after one hop in which the receivers say that they are ready. Hops
    inside a host run at once. Two hosts thus need one and a half round trips:

    >>> ring_latency_s("ab", lambda source, to: 1.0), ring_latency_s("aaaa", lambda source, to: 1.0)
    (3.0, 1.0)
    """
    hops = list(pairwise([*hosts, hosts[0]]))
    lap_s = sum(latency_s(source, to) for source, to in hops if source != to)
    laps = 2 * (len(hosts) - 1) / len(hosts)
    return max(latency_s(*hop) for hop in set(hops)) + laps * lap_s
