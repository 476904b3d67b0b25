"""Find out whether all hosts see the same checkpoint directory, by a file that one rank puts there."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, NamedTuple

from pipeline.cluster.world import World
from pipeline.core.agreement import Fold
from pipeline.core.log import get_logger
from pipeline.core.resume_rule import SHARED_DIRECTORY
from pipeline.replicas.collectives import Collectives

logger = get_logger(__name__)


class _Hosts(NamedTuple):
    names: Annotated[frozenset[str], Fold.UNION]


def spans_hosts(world: World) -> bool:
    """Return whether the job has ranks on other hosts."""
    return not world.identity.threads and world.local_size < world.size


@contextmanager
def marker_in(directory: str | None) -> Iterator[str]:
    """Create a marker file in `directory` for the body, and yield its name. With None, no file is made."""
    name = f".shared-{secrets.token_hex(8)}"
    if directory is None:
        yield name
        return
    marker = Path(directory, name)
    with suppress(OSError):  # the check of the output paths reports the error
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch()
    try:
        yield name
    finally:
        with suppress(OSError):
            marker.unlink()


def hosts_without_marker(directory: str | None, name: str, collectives: Collectives) -> list[str]:
    """Return the hosts that have no file of this name in their `directory`. All ranks call it."""
    sees_marker = False
    with suppress(OSError):
        sees_marker = directory is not None and Path(directory, Path(name).name).exists()
    own = _Hosts(frozenset() if sees_marker else frozenset({collectives.world.host}))
    return sorted(collectives.agree(own, if_cut_off=own).names)


def hosts_without(directory: str | None, collectives: Collectives) -> list[str]:
    """Return the hosts whose `directory` is not the leader's. A rank that joins late gets the result from start-up."""
    collectives.connect()
    makes_marker = collectives.is_leader and not collectives.joined_late
    with marker_in(directory if makes_marker else None) as own_name:
        name = collectives.broadcast_from_zero(own_name)
        hosts = None
        if not collectives.joined_late:
            hosts = hosts_without_marker(directory, name, collectives)
        return list(collectives.broadcast_from_zero(hosts) or ())


def warn_unless_shared(directory: str, collectives: Collectives, *, option: str) -> None:
    """Warn at the start if the job's hosts do not share the directory of `option`. All ranks call it."""
    if not spans_hosts(collectives.world):
        return
    hosts = hosts_without(directory, collectives)
    if collectives.is_leader and not collectives.joined_late:
        report_sharing(directory, hosts, collectives.world, option=option)


def report_sharing(directory: str, hosts: Sequence[str], world: World, *, option: str) -> None:
    """On the rank that made the marker: warn of the `hosts` that lack it, or tell the launcher that all see it."""
    if world.host in hosts:
        return
    if hosts:
        logger.warning(
            f"WARNING: {option} {directory} is not shared: what {world.host} writes there is not visible on "
            f"{', '.join(hosts)}, so the job cannot resume its checkpoints; use a directory on a file system that all "
            "hosts mount, or use heturun --replan, whose hosts copy their snapshots to each other"
        )
    elif world.control is not None:
        world.control.publish(SHARED_DIRECTORY, directory)
