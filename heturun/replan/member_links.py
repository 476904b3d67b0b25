"""Measure the slow links between the hosts of a --replan job; the planner would otherwise assume 10 Gbit/s."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import combinations
from math import inf
from time import monotonic
from typing import NamedTuple

from heturun.doctor.link_benchmark import rounds
from heturun.replan.admission import Member, in_parallel
from heturun.replan.members import Members
from pipeline.models.profile_file import LinkCost

SLOW_BYTES_PER_S = 1.5e8  # a little over 1 Gbit/s; a faster result may measure the hosts' processors instead
ANSWER_S = 40.0  # timeout of one measurement, which takes up to 80 round trips
BUDGET_S = 10.0  # no measurement begins after this time; the next call continues with the rest
_SIZES = (1, 1 << 20)


class _Link(NamedTuple):
    latency_s: float = 0.0
    bytes_per_s: float = inf


class MemberLinks:
    """Has the hosts measure each link once: between all pairs, or under --relay between each host and the launcher."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._measured: dict[frozenset[str], _Link] = {}  # keyed by the ids of both ends

    def slow(self, hosts: Sequence[Member]) -> tuple[LinkCost, ...]:
        """Return the slow links between these hosts. A direct link that cannot be measured now is left out."""
        working = [host for host in hosts if host.node.workers]
        relay = next((host for host in self._members.alive() if host.name == self._members.relay_host), None)
        deadline = monotonic() + BUDGET_S
        for pairs in _rounds(working, relay):
            if monotonic() < deadline:
                in_parallel(lambda pair: self._measure(*pair), pairs)

        slow_links = []
        for one, other in combinations(working, 2):
            if relay is None:
                link = self._measured.get(frozenset((one.id, other.id)), _Link())
            else:
                first = self._to_relay(one, relay)
                second = self._to_relay(other, relay)
                link = _Link(first.latency_s + second.latency_s, min(first.bytes_per_s, second.bytes_per_s))
            if link.bytes_per_s < SLOW_BYTES_PER_S:
                seconds = (link.latency_s, link.latency_s + _SIZES[-1] / link.bytes_per_s)
                slow_links.append(LinkCost(one.name, other.name, _SIZES, seconds))
        return tuple(slow_links)

    def slowest_of(self, host: Member) -> tuple[float, float] | None:
        """Return the latency and the bytes per second of a host's slowest measured link; None for the relay's host."""
        links = [link for ends, link in list(self._measured.items()) if host.id in ends]
        if not links or host.name == self._members.relay_host:
            return None
        return _slowest(links)

    def _to_relay(self, host: Member, relay: Member) -> _Link:
        """Return a host's link to the launcher. Until it is measured, it counts as the slowest of the others."""
        if self._members.network.share_machine(host, relay):
            return _Link()
        return self._measured.get(frozenset((host.id, relay.id)), _slowest(list(self._measured.values())))

    def _measure(self, one: Member, other: Member) -> None:
        """Measure both directions of a new link, since a borrowed machine's uplink is often the slower one."""
        ends = frozenset((one.id, other.id))
        if ends in self._measured or self._members.network.share_machine(one, other):
            return
        directions = []
        with suppress(OSError, KeyError, TypeError, ValueError):  # a host has gone, or its reply is malformed
            for receiver, sender in ((one, other), (other, one)):
                reply = self._members.ask(receiver.name, {"type": "link", "peer": sender.id}, timeout_s=ANSWER_S)
                directions.append(_Link(float(reply["latency_s"]), float(reply["bytes_per_s"])))
            if all(0 < value < inf for link in directions for value in link):
                self._measured[ends] = _slowest(directions)


def _rounds(hosts: Sequence[Member], relay: Member | None) -> list[list[tuple[Member, Member]]]:
    """Return the pairs of hosts to measure, in rounds whose pairs share no link."""
    if relay is not None:
        return [[(relay, host)] for host in hosts]
    by_id = {host.id: host for host in hosts}
    return [[(by_id[one], by_id[other]) for one, other in pairs] for pairs in rounds(list(by_id))]


def _slowest(links: Sequence[_Link]) -> _Link:
    return min(links, key=lambda link: link.bytes_per_s, default=_Link())
