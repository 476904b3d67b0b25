"""The link model: messages between two hosts share the link's bandwidth, first in, first out.

    w0 ══► w1    [ 3 MB of pipeline 0 ][ 3 MB of pipeline 1 ]      bytes / rate each, one after another
    w0 ──► w0    concurrent: memory bandwidth is not shared

An average is one event. `planning/all_reduce_time.py` says what a static all-reduce sends. Elastic replicas combine
within each host first (`replicas/p2p/routes.py`), and each host sends equal parts to all others. Their bytes also take
the path through the host, which works on one slice while the link carries another:

    path    [ 0 ][ 1 ][ 2 ][ 3 ]                     at the rates of `core/host_path.py`
    link         [  0  ][  1  ][  2  ][  3  ]        the slower of the two, and one slice of the faster

Their other messages, to neighbours and to parameter servers, are no faster than that path either.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from itertools import permutations, product
from typing import NamedTuple

from pipeline.core.host_path import MEASURED_HOST_PATH
from pipeline.planning.all_reduce_time import AllReduceCost, coded_share, ring_share
from pipeline.replicas.p2p.routes import in_two_phases
from pipeline.replicas.p2p.slices import count_slices
from pipeline.simulation.events.engine import Engine

SMALL_BYTES = 1 << 14  # smaller messages do not queue


class LinkSpeed(NamedTuple):
    """A link's latency and bandwidth."""

    latency_s: float
    bytes_per_s: float


def ring_bytes(nbytes: float, members: int) -> float:
    """Return the bytes that each member sends in a ring all-reduce of `nbytes`."""
    return nbytes * ring_share(members)


class HostLinks:
    """The links between hosts.

    Args:
        speed_between: (from, to) -> the link's speed, also for a host to itself.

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
        self._free_at[link] = max(now, self._free_at.get(link, 0.0)) + nbytes / rate
        return self._free_at[link] + latency_s

    def _way(self, source: str, to: str, nbytes: float) -> Callable[[], float]:
        return partial(self.due, source, to, nbytes)

    def message_due(self, source: str, to: str, nbytes: float) -> float:
        """Return the arrival time of `nbytes` that an elastic replica or a parameter server sends now."""
        arrival = self.due(source, to, nbytes)
        if source == to:
            return arrival
        return max(arrival, self._engine.now + MEASURED_HOST_PATH.seconds(nbytes, sent_bytes=nbytes, members=1))

    def mean_due(
        self,
        hosts: Sequence[str],
        nbytes: float,
        *,
        followed: bool = False,
        combines: bool = True,
        codec: str = "",
        exact_share: float = 1.0,
    ) -> float:
        """Return when an average of `nbytes` among elastic replicas on these hosts ends.

        Args:
            followed: whether these bytes are a part of a vector; the result is then when the next part may follow.
            combines: whether the replicas sum within their hosts first.
            codec: the codec that rounds all but `exact_share` of the bytes between hosts.
        """
        now = self._engine.now
        members = Counter(hosts)
        if len(members) == 1:
            combined = now + MEASURED_HOST_PATH.seconds(nbytes, sent_bytes=0, members=len(hosts))
            return max(combined, self.gather_due(hosts, 2 * nbytes / len(hosts)))
        slices = count_slices(nbytes)
        if not combines:
            share_per_peer = 2 / len(hosts) if in_two_phases(len(hosts), nbytes / slices) else 1
            return self.gather_due(hosts, share_per_peer * nbytes)
        has_two_phases = in_two_phases(len(members), nbytes / slices)
        link_bytes = 2 * nbytes / len(members) if has_two_phases else nbytes
        link_bytes *= coded_share(codec, exact_share)
        routes = list(permutations(members, 2))
        carried = self._all_due(dict.fromkeys(routes, 1), link_bytes)
        latency_s = max(self._latency_s(*route) for route in routes)
        link_s = max(link_bytes / self._speed_between(*route).bytes_per_s for route in routes)
        sent_bytes = link_bytes * (len(members) - 1)
        # With two phases, corrections are rounded too, and that about doubles the work.
        rounded_bytes = nbytes * (1 - exact_share) * (2 if has_two_phases else 1)
        path = partial(MEASURED_HOST_PATH.seconds, nbytes, sent_bytes=sent_bytes, rounded_bytes=rounded_bytes)
        path_s = max(path(members=count) for count in members.values())
        for host, count in members.items():
            if count > 1:
                self.sent[host, host] += count * ring_bytes(nbytes, count)
        if followed:  # this part's latency passes while two further parts are sent
            return max(carried - latency_s, now + path_s, now + latency_s / 2)
        if has_two_phases:
            carried += latency_s
        return max(carried, now + path_s) + min(link_s, path_s) / slices

    def gather_due(self, hosts: Sequence[str], nbytes: float) -> float:
        """Return when an all-gather of `nbytes` per replica among these hosts ends."""
        members = Counter(hosts)
        counts = {(a, b): members[a] * (members[b] - (a == b)) for a, b in product(members, repeat=2)}
        sent_bytes = nbytes * (len(hosts) - min(members.values()))
        path_s = MEASURED_HOST_PATH.seconds(nbytes, sent_bytes=sent_bytes, members=1)
        # Inside a host, each replica reads the others' payloads in turn.
        reading_s = max(
            (count - 1) * nbytes / self._speed_between(host, host).bytes_per_s for host, count in members.items()
        )
        return max(self._all_due(counts, nbytes), self._engine.now + max(path_s, reading_s))

    def all_reduce_due(self, cost: AllReduceCost, nbytes: float) -> float:
        """Return when an all-reduce of `nbytes` that starts now ends, not counting its latency."""
        ends = [self._engine.now + nbytes * cost.inside_s]
        for link, share in cost.between.items():
            ends.append(self.due(*link, nbytes * share) - self._latency_s(*link))
        for host, share in cost.inside.items():
            self.sent[host, host] += nbytes * share
        return max(ends) + nbytes * cost.serial_s

    def _latency_s(self, source: str, to: str) -> float:
        return self._speed_between(source, to).latency_s

    def _all_due(self, counts: Mapping[tuple[str, str], int], nbytes: float) -> float:
        """Return when each link has carried its count of messages of `nbytes`; inside a host, they travel at once."""
        arrivals = [self._engine.now]
        for (source, to), count in counts.items():
            if source != to:
                arrivals.append(self.due(source, to, nbytes * count))
            elif count:
                arrivals.append(self.due(source, to, nbytes))
                self.sent[source, to] += nbytes * (count - 1)
        return max(arrivals)
