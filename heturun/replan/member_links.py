"""The slow links between the hosts of a job under --replan, which the planner would otherwise take for 10 Gbit/s."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import combinations
from math import inf
from time import monotonic

from heturun.doctor.link_benchmark import rounds
from heturun.replan.admission import Member, in_parallel, public_ip
from heturun.replan.members import Members
from pipeline.models.profile_file import LinkCost

SLOW_BYTES_PER_S = 1.5e8  # a little over 1 Gbit/s; a higher figure may be that of the hosts' processors
ANSWER_S = 15.0  # for one measurement
BUDGET_S = 10.0  # no measurement begins later; the next call goes on with the rest
_SIZES = (1, 1 << 20)


class MemberLinks:
    """Has the hosts measure the link of each pair once."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._measured: dict[frozenset[str], tuple[float, float]] = {}  # latency and bytes per second, by ids

    def slow(self, hosts: Sequence[Member]) -> tuple[LinkCost, ...]:
        """Return the slow links between these hosts. A link that cannot be measured now is left out."""
        by_id, deadline = {host.id: host for host in hosts if host.node.workers}, monotonic() + BUDGET_S
        for pairs in rounds(list(by_id)):
            new = [(by_id[a], by_id[b]) for a, b in pairs if frozenset((a, b)) not in self._measured]
            apart = [(a, b) for a, b in new if public_ip(a, hosts) != public_ip(b, hosts)]
            if monotonic() < deadline:
                in_parallel(lambda pair: self._measure(*pair), apart)
        found = []
        for a, b in combinations(by_id.values(), 2):
            latency_s, speed = self._measured.get(frozenset((a.id, b.id)), (0.0, inf))
            if speed < SLOW_BYTES_PER_S:
                found.append(LinkCost(a.name, b.name, _SIZES, (latency_s, latency_s + _SIZES[-1] / speed)))
        return tuple(found)

    def _measure(self, one: Member, other: Member) -> None:
        """Measure both directions, since a borrowed machine's uplink is often the slower one."""
        found = []
        with suppress(OSError, KeyError, TypeError, ValueError):  # a host has gone, or its reply is malformed
            for receiver, sender in ((one, other), (other, one)):
                message = {"type": "link", "address": self._members.address(sender.name)}
                reply = self._members.ask(receiver.name, message, timeout_s=ANSWER_S)
                found.append((float(reply["latency_s"]), float(reply["bytes_per_s"])))
            if all(0 < value < inf for link in found for value in link):
                self._measured[frozenset((one.id, other.id))] = min(found, key=lambda link: link[1])
