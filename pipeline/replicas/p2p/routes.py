"""Who sums and sends which elements in an average over several hosts.

Each host divides a slice into one share per member. That member sums its share over the host, and is the host's sender
for it. With three members on host a and one on host b:

    host a    |    0    |    1    |    2    |
    host b    |              3              |
    pieces    |  0, 3   |  1, 3   |  2, 3   |      the members that have the hosts' sums of these elements

Two hosts swap their sums, and both compute the mean. With more hosts, each piece is divided again: each host reduces a
part and returns its mean. Either way, 2 (hosts - 1) / hosts of the vector leaves a host, however many members it has.

With a share each, all members' cores encrypt, and no leader has to be chosen. The routes follow from the group and the
hosts alone, so the members need not agree on them.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from pipeline.replicas.p2p.round import others_in_turn

SMALL_BYTES = 1 << 16  # up to this size, one all-to-all exchange is faster than two phases
CACHED_ROUTES = 256

Hosts = tuple[tuple[int, ...], ...]  # the members of a group by host, in ascending order


class Piece(NamedTuple):
    """A span of a member's share, and for each host the member that holds that host's sum of the span."""

    span: slice
    senders: tuple[int, ...]


class Routes(NamedTuple):
    """One member's part in the average of one slice. Except in `shares`, spans count from the member's share's start.

    Attributes:
        shares: the members of its host, in order, with the elements that each of them sums.
        sent: member of another host -> the spans of this host's sum that are sent to it.
        received: member of another host -> the spans of its host's sum that it sends to this member.
        reduced: the pieces whose mean this member computes.
        returns_means: whether means travel back the way that the sums came.
    """

    shares: Mapping[int, slice]
    sent: Mapping[int, Sequence[slice]]
    received: Mapping[int, Sequence[slice]]
    reduced: Sequence[Piece]
    returns_means: bool


def by_host(members: Sequence[int], host_of: Sequence[str]) -> Hosts:
    """Group the members by host; `host_of` is indexed by pipeline.

    >>> by_host((0, 1, 3), "abba")
    ((0, 3), (1,))
    """
    hosts: dict[str, list[int]] = {}
    for member in members:
        hosts.setdefault(host_of[member], []).append(member)
    return tuple(map(tuple, hosts.values()))


def may_combine(host_of: Sequence[str], team: int) -> bool:
    """Return whether the members of an average may sum within their hosts first.

    Each position in the teams has its own average. Unless all sum in the same order, team mates drift apart.

    >>> [may_combine(host_of, team=2) for host_of in ("aaaabb", "ababab", "aaabbb")]
    [True, True, False]
    """
    teams = range(len(host_of) // team)
    groupings = {by_host(teams, host_of[position::team]) for position in range(team)}
    return len(groupings) == 1


def in_two_phases(num_hosts: int, nbytes: float) -> bool:
    """Whether these hosts average a slice by a reduce-scatter and an all-gather, and not by swapping their sums."""
    return num_hosts > 2 and nbytes > SMALL_BYTES


@lru_cache(CACHED_ROUTES)
def plan_routes(hosts: Hosts, pipeline: int, numel: int, *, two_phases: bool) -> Routes:
    """Return the routes of member `pipeline` for a slice of `numel` elements."""
    shares_by_host = [dict(zip(host, _divide(0, numel, len(host)), strict=True)) for host in hosts]
    (shares,) = (shares for shares in shares_by_host if pipeline in shares)
    sent: dict[int, list[slice]] = {}
    received: dict[int, list[slice]] = {}
    reduced = []
    for span, senders in _pieces(shares[pipeline], shares_by_host):
        spans = dict.fromkeys(senders, span)  # the span that each sender reduces
        if two_phases:
            spans = dict(zip(senders, _divide(span.start, span.stop, len(senders)), strict=True))
        reduced.append(Piece(spans[pipeline], senders))
        for peer in others_in_turn(senders, pipeline):
            sent.setdefault(peer, []).append(spans[peer])
            received.setdefault(peer, []).append(spans[pipeline])
    return Routes(shares, sent, received, reduced, two_phases)


def _pieces(share: slice, shares_by_host: Sequence[Mapping[int, slice]]) -> list[Piece]:
    """Cut a share wherever another host's shares meet."""
    starts = {span.start for shares in shares_by_host for span in shares.values()}
    cuts = sorted({share.stop, *(start for start in starts if share.start <= start < share.stop)})
    pieces = []
    for start, stop in pairwise(cuts):
        senders = tuple(_member_at(start, shares) for shares in shares_by_host)
        pieces.append(Piece(slice(start - share.start, stop - share.start), senders))
    return pieces


def _member_at(element: int, shares: Mapping[int, slice]) -> int:
    return next(member for member, span in shares.items() if element < span.stop)


def _divide(start: int, stop: int, count: int) -> list[slice]:
    """Divide a range into `count` spans of nearly equal lengths."""
    cuts = [start + (stop - start) * number // count for number in range(count + 1)]
    return [slice(*ends) for ends in pairwise(cuts)]
