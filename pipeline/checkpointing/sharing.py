"""Find out whether all hosts see the same checkpoint directory, by a file that the leader puts there."""

from __future__ import annotations

import secrets
from contextlib import suppress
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


def hosts_without(directory: str | None, collectives: Collectives) -> list[str]:
    """Return the hosts whose `directory` is not the leader's. A rank that joins late gets the answer of the start."""
    collectives.connect()
    name = f".shared-{secrets.token_hex(8)}"
    marker = None
    if directory is not None and collectives.is_leader and not collectives.joined_late:
        marker = Path(directory, name)
        with suppress(OSError):  # the check of the outputs reports it
            marker.parent.mkdir(parents=True, exist_ok=True)
            marker.touch()
    try:
        name = Path(collectives.broadcast_from_zero(name)).name
        hosts = None
        if not collectives.joined_late:
            sees_marker = False
            with suppress(OSError):
                sees_marker = directory is not None and Path(directory, name).exists()
            own = _Hosts(frozenset() if sees_marker else frozenset({collectives.world.host}))
            hosts = sorted(collectives.agree(own, if_cut_off=own).names)
        return list(collectives.broadcast_from_zero(hosts) or ())
    finally:
        if marker is not None:
            with suppress(OSError):
                marker.unlink()


def warn_unless_shared(directory: str, collectives: Collectives, *, option: str) -> None:
    """Warn if the job has several hosts, and they do not share the directory of `option`. All ranks call it."""
    world = collectives.world
    if not spans_hosts(world):
        return
    hosts = hosts_without(directory, collectives)
    if not collectives.is_leader or collectives.joined_late or world.host in hosts:
        return
    if hosts:
        logger.warning(
            f"WARNING: {option} {directory} is not shared: what {world.host} writes there is not seen on "
            f"{', '.join(hosts)}, so the job cannot resume its checkpoints; give a directory on a file system that "
            "all hosts mount, or use heturun --replan, whose hosts copy their snapshots to each other"
        )
    elif world.control is not None:
        world.control.publish(SHARED_DIRECTORY, directory)
