"""What passes between hosts, and when it arrives: who shares a link waits for what was sent before.

    w0 ══► w1    [ 3 MB of pipeline 0 ][ 3 MB of pipeline 1 ]      bytes / rate each, one after another
    w0 ──► w0    each at once: memory is wide

An average over replicas is one event. Whatever way it is made, each of n members sends 2 (n - 1) / n of its bytes: in a
ring to its neighbour, else the same part of them to everybody.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from itertools import pairwise, product
from typing import NamedTuple

from pipeline.simulation.events.engine import Engine

SMALL_BYTES = 1 << 14  # what is smaller slips in between


class LinkSpeed(NamedTuple):
    """How long a message takes: `latency_s`, and its bytes at `bytes_per_s`."""

    latency_s: float
    bytes_per_s: float


def ring_bytes(nbytes: float, members: int) -> float:
    """What each member of a ring sends for a mean of so many bytes."""
    return 2 * nbytes * (members - 1) / members


class HostLinks:
    """The links between hosts.

    Args:
        pace: (from, to) -> that of a link; of a host to itself, too.

    Attributes:
        sent: (from, to) -> bytes so far.
        way: (from, to, bytes) -> `due` of such a message; the same object for all who send them.
    """

    def __init__(self, engine: Engine, pace: Callable[[str, str], LinkSpeed]) -> None:
        self._engine, self._pace = engine, cache(pace)
        self.way = cache(self._way)
        self._free_at: dict[tuple[str, str], float] = {}
        self.sent = defaultdict[tuple[str, str], float](int)

    def due(self, source: str, to: str, nbytes: float) -> float:
        """When so many bytes that leave now have arrived."""
        link, now = (source, to), self._engine.now
        latency_s, rate = self._pace(source, to)
        self.sent[link] += nbytes
        if source == to or nbytes < SMALL_BYTES:
            return now + latency_s + nbytes / rate
        self._engine.catch_up()  # others may have something to send before
        self._free_at[link] = sent = max(now, self._free_at.get(link, 0.0)) + nbytes / rate
        return sent + latency_s

    def _way(self, source: str, to: str, nbytes: float) -> Callable[[], float]:
        return partial(self.due, source, to, nbytes)

    def mean_due(self, hosts: Sequence[str], nbytes: float) -> float:
        """When replicas on these hosts have their mean, if each sends a part to every other and gets its mean back."""
        return self.gather_due(hosts, 2 * nbytes / len(hosts))

    def gather_due(self, hosts: Sequence[str], nbytes: float) -> float:
        """When replicas on these hosts have told each other so many bytes each."""
        on = Counter(hosts)
        ways = {(a, b): on[a] * (on[b] - (a == b)) for a, b in product(on, repeat=2)}
        return self._all_due(ways, nbytes)

    def ring_due(self, hosts: Sequence[str], nbytes: float) -> float:
        """The same for a ring of replicas in this order."""
        ways = Counter(pairwise([*hosts, hosts[0]]))
        return self._all_due(ways, ring_bytes(nbytes, len(hosts)))

    def _all_due(self, ways: Mapping[tuple[str, str], int], nbytes: float) -> float:
        """When so many times these bytes have gone each way; replicas of one host send side by side."""
        found = [self.due(*way, nbytes * times) for way, times in ways.items() if times]
        return max(found, default=self._engine.now)
