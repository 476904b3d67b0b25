"""The link model: messages between two hosts share the link's bandwidth, first in, first out.

    w0 ══► w1    [ 3 MB of pipeline 0 ][ 3 MB of pipeline 1 ]      bytes / rate each, one after another
    w0 ──► w0    concurrent: memory bandwidth is not shared

An average over n replicas is one event in which each member sends 2 (n - 1) / n of its bytes: to its neighbour in a
ring, otherwise in equal parts to all members.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from itertools import pairwise, product
from typing import NamedTuple

from pipeline.simulation.events.engine import Engine

SMALL_BYTES = 1 << 14  # smaller messages do not queue


class LinkSpeed(NamedTuple):
    """A link's latency and bandwidth."""

    latency_s: float
    bytes_per_s: float


def ring_bytes(nbytes: float, members: int) -> float:
    """Return the bytes that each member sends in a ring all-reduce of `nbytes`."""
    return 2 * nbytes * (members - 1) / members


class HostLinks:
    """The links between hosts.

    Args:
        pace: (from, to) -> the link's speed, also for a host to itself.

    Attributes:
        sent: (from, to) -> bytes so far.
        way: (from, to, bytes) -> a cached function that calls `due` for such a message.
    """

    def __init__(self, engine: Engine, speed_between: Callable[[str, str], LinkSpeed]) -> None:
        self._engine = engine
        self._speed_between = cache(speed_between)
        self.way = cache(self._way)
        self._free_at: dict[tuple[str, str], float] = {}
        self.sent = defaultdict[tuple[str, str], float](int)

    def due(self, source: str, to: str, nbytes: float) -> float:
        """Return the arrival time of `nbytes` sent now."""
        link = (source, to)
        now = self._engine.now
        latency_s, rate = self._speed_between(source, to)
        self.sent[link] += nbytes
        if source == to or nbytes < SMALL_BYTES:
            return now + latency_s + nbytes / rate
        self._engine.catch_up()  # other workers may have earlier messages
        self._free_at[link] = sent = max(now, self._free_at.get(link, 0.0)) + nbytes / rate
        return sent + latency_s

    def _way(self, source: str, to: str, nbytes: float) -> Callable[[], float]:
        return partial(self.due, source, to, nbytes)

    def mean_due(self, hosts: Sequence[str], nbytes: float) -> float:
        """Return when an all-to-all reduce-scatter and all-gather of `nbytes` among these hosts ends."""
        return self.gather_due(hosts, 2 * nbytes / len(hosts))

    def gather_due(self, hosts: Sequence[str], nbytes: float) -> float:
        """Return when an all-gather of `nbytes` per replica among these hosts ends."""
        on = Counter(hosts)
        counts = {(a, b): on[a] * (on[b] - (a == b)) for a, b in product(on, repeat=2)}
        return self._all_due(counts, nbytes)

    def ring_due(self, hosts: Sequence[str], nbytes: float) -> float:
        """Return when a ring all-reduce among replicas on these hosts, in this order, ends."""
        counts = Counter(pairwise([*hosts, hosts[0]]))
        return self._all_due(counts, ring_bytes(nbytes, len(hosts)))

    def _all_due(self, counts: Mapping[tuple[str, str], int], nbytes: float) -> float:
        """Return when each link has carried its count of messages of `nbytes`."""
        found = [self.due(*route, nbytes * times) for route, times in counts.items() if times]
        return max(found, default=self._engine.now)
