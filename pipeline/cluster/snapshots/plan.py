"""Decide from the hosts' inventories which snapshot to resume, what to copy where, and what to delete.

A snapshot has one part per stage of the pipeline that wrote it. It is *complete* if each part is on some host, and
*safe* if each part is on two hosts, or on the only host that there is.

No process commits a snapshot. Its name has the attempt and a random token, so parts of different writers never combine.
All else follows from the inventories, so any launcher can take over.

The files of frozen weights (`frozen.py`) do not count towards completeness. So a missing file can lead to a refusal,
but never to a deletion.
"""

import re
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple, override

COPIES = 2
KEPT = 5  # the most snapshots that `obsolete` spares
TRANSIENT = "x"  # token prefix of a snapshot that only carries a checkpoint or an export to one host
_NAME = re.compile(r"attempt-(\d{1,9})\.step-(\d{8,15})\.parts-([1-9]\d{0,3})\.(x?[0-9a-f]{1,16})", re.ASCII)


@dataclass(frozen=True, order=True)
class SnapshotId:
    """The name of a snapshot; a newer one is greater. The random `token` keeps the parts of two writers apart."""

    attempt: int
    step: int
    parts: int
    token: str = "0"

    @override
    def __str__(self) -> str:
        return f"attempt-{self.attempt}.step-{self.step:08d}.parts-{self.parts}.{self.token}"

    @classmethod
    def parse(cls, name: object) -> SnapshotId:
        """Return the snapshot of this name; raises `ValueError` if it is no such name.

        >>> SnapshotId.parse("attempt-3.step-00000120.parts-2.9f")
        SnapshotId(attempt=3, step=120, parts=2, token='9f')
        """
        match = _NAME.fullmatch(name) if isinstance(name, str) else None
        if match is None:
            raise ValueError(f"{name!r:.80} is not the name of a snapshot")
        return cls(int(match[1]), int(match[2]), int(match[3]), match[4])


Inventory = Mapping[SnapshotId, Set[int]]  # the intact parts that a host holds
Inventories = Mapping[str, Inventory]  # host -> its inventory


class Copy(NamedTuple):
    """A part that the host `target` is to fetch."""

    snapshot: SnapshotId
    part: int
    target: str


def holders(inventories: Inventories, snapshot: SnapshotId, part: int) -> list[str]:
    """Return the hosts that hold a part."""
    return sorted(host for host, inventory in inventories.items() if part in inventory.get(snapshot, ()))


def complete(inventories: Inventories, *, times: int = 1) -> list[SnapshotId]:
    """Return the snapshots whose every part is on at least `times` hosts, newest first."""
    return [
        snapshot
        for snapshot in _known(inventories)
        if all(len(holders(inventories, snapshot, part)) >= times for part in range(snapshot.parts))
    ]


def safe(inventories: Inventories) -> list[SnapshotId]:
    """Return the safe snapshots, newest first."""
    return complete(inventories, times=min(COPIES, len(inventories)))


def newest_complete(inventories: Inventories) -> SnapshotId | None:
    """Return the snapshot that the next attempt resumes."""
    return next(iter(complete(inventories)), None)


def copies(
    inventories: Inventories,
    leaving: Collection[str] = (),
    *,
    times: int = COPIES,
    failed: Collection[Copy] = (),
    lacking_frozen: Mapping[str, float] | None = None,
) -> list[Copy]:
    """Return the copies that put the two newest complete snapshots on `times` hosts that stay, newest snapshot first.

    Args:
        failed: copies that could not be made; another host takes the part, if there is one.
        lacking_frozen: the share of the frozen weights that each host would have to fetch; 1 for an unlisted host.
    """
    lacking = lacking_frozen or {}
    staying = sorted(inventories.keys() - set(leaving))
    planned = []
    for snapshot in complete(inventories)[:2]:
        for part in range(snapshot.parts):
            have = [host for host in holders(inventories, snapshot, part) if host in staying]
            possible = [Copy(snapshot, part, host) for host in staying if host not in have]
            free = [copy for copy in possible if copy not in failed]
            first = part % max(1, len(free))  # spreads the parts over the hosts
            ranked = sorted(free[first:] + free[:first], key=lambda copy: lacking.get(copy.target, 1.0))
            planned += ranked[: max(0, times - len(have))]
    return planned


def obsolete(inventories: Inventories) -> set[SnapshotId]:
    """Return the snapshots to delete from all hosts.

    The two newest complete snapshots and the two newest safe ones stay. So do newer ones, up to `KEPT` in all: they are
    still being written, or a host that is away has their other parts.
    """
    known = _known(inventories)
    whole = complete(inventories)
    retained = {*whole[:2], *safe(inventories)[:2]}
    newer = [snapshot for snapshot in known if not whole or snapshot > whole[0]]
    return set(known) - retained - set(newer[: KEPT - len(retained)])


def _known(inventories: Inventories) -> list[SnapshotId]:
    return sorted({snapshot for inventory in inventories.values() for snapshot in inventory}, reverse=True)
