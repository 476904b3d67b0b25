"""Find out whether all hosts see the same checkpoint directory, by a file that one rank puts there.

Without a shared directory, a job can save if its first pipeline has one disk, but it cannot resume. So it is refused
unless it can save and is not set up to resume, and then it gets a warning. --replan needs no shared directory.
"""

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pipeline.checkpointing.visibility import CACHE_S, is_listed, wait_out_cache
from pipeline.cluster.world import World
from pipeline.core.agreement import Fold
from pipeline.core.extra_arguments import COMPARES
from pipeline.core.log import get_logger
from pipeline.core.resume_rule import SHARED_DIRECTORY
from pipeline.errors import UserError
from pipeline.replicas.collectives import Collectives

logger = get_logger(__name__)


class _Sightings(NamedTuple):
    """The hosts on which a rank does not see the marker, and the pipelines in which a rank does and does not.

    Attributes:
        resumes: whether any rank knows that the job is set up to resume; only some are told of --max-restarts.
        is_cached: whether a rank that does not see the marker finds it in a listing.
    """

    hosts_without: Annotated[frozenset[str], Fold.UNION] = frozenset()
    pipelines_with: Annotated[frozenset[int], Fold.UNION] = frozenset()
    pipelines_without: Annotated[frozenset[int], Fold.UNION] = frozenset()
    resumes: Annotated[bool, Fold.ANY] = False
    is_cached: Annotated[bool, Fold.ANY] = False

    @property
    def splits_writer(self) -> bool:
        """Whether the stages of the first pipeline, which writes the checkpoints, see different directories."""
        writer = min(self.pipelines_with | self.pipelines_without)
        return writer in self.pipelines_with & self.pipelines_without


def spans_hosts(world: World) -> bool:
    """Return whether the job has ranks on other hosts."""
    return not world.identity.threads and world.local_size < world.size


@contextmanager
def _marker_in(directory: str | None) -> Iterator[str]:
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


def _look_for(
    name: str, directories: list[str | None], collectives: Collectives, *, resumes: bool = False
) -> _Sightings:
    """Return which ranks have a file of this name in one of their `directories`. All ranks call it."""
    world = collectives.world
    markers = [Path(directory, Path(name).name) for directory in directories if directory is not None]
    if any(map(os.path.exists, markers)):
        own = _Sightings(pipelines_with=frozenset({world.pipeline}))
    else:
        own = _Sightings(frozenset({world.host}), pipelines_without=frozenset({world.pipeline}))
        own = own._replace(is_cached=any(map(is_listed, markers)))
    own = own._replace(resumes=resumes or COMPARES in os.environ)
    return collectives.agree(own, if_cut_off=own)


def hosts_without(directory: str | None, collectives: Collectives) -> list[str]:
    """Return the hosts whose `directory` is not the leader's. A rank that joins late gets the result from start-up."""
    collectives.connect()
    makes_marker = collectives.is_leader and not collectives.joined_late
    with _marker_in(directory if makes_marker else None) as own_name:
        name = collectives.broadcast_from_zero(own_name)
        hosts = None
        if not collectives.joined_late:
            seen = wait_out_cache(lambda: _look_for(name, [directory], collectives), lambda seen: seen.is_cached)
            hosts = sorted(seen.hosts_without)
        return list(collectives.broadcast_from_zero(hosts) or ())


def check_shared(
    directory: str,
    collectives: Collectives,
    *,
    option: str,
    is_main: bool,
    of_main: Callable[[Any], Any],
    resumes: bool = False,
    stages_save: bool = True,
    may_refuse: bool = True,
) -> None:
    """Check that all hosts see the main rank's `directory`, and tell the launcher if they do. All ranks call it.

    Args:
        option: what the user calls the directory.
        of_main: returns the main rank's JSON value on all ranks.
        resumes: whether the command resumes from the directory when it is repeated.
        stages_save: whether each stage writes its own part of a checkpoint.
        may_refuse: False for a job that has trained and saved already, which only gets the warning.

    Raises:
        UserError: on all ranks, if the directory is not shared, and the job cannot save or is set up to resume.
    """
    world = collectives.world
    if not spans_hosts(world):
        return

    def is_fatal(seen: _Sightings) -> bool:
        return may_refuse and bool(seen.hosts_without) and ((stages_save and seen.splits_writer) or seen.resumes)

    def announce_wait() -> None:
        if is_main:
            logger.info(f"waiting up to {CACHE_S} s for {directory} to become visible on all hosts")

    with _marker_in(directory if is_main else None) as own_name:
        main_host, main_directory, name = of_main([world.host, os.path.abspath(directory), own_name])
        if collectives.joined_late:
            return
        seen = wait_out_cache(
            lambda: _look_for(name, [directory, main_directory], collectives, resumes=resumes),
            lambda seen: main_host not in seen.hosts_without and (seen.is_cached or is_fatal(seen)),
            on_wait=announce_wait,
        )
    if main_host in seen.hosts_without:  # the check of the output paths reports why it cannot write
        return
    cannot_save = stages_save and seen.splits_writer
    if not seen.hosts_without:
        if is_main and world.control is not None:
            world.control.publish(SHARED_DIRECTORY, directory)
        return
    problem = (
        f"{option} {directory} is not shared: what {main_host} writes there is not visible on "
        f"{', '.join(sorted(seen.hosts_without))}, so the job cannot {'write' if cannot_save else 'resume'} its "
        "checkpoints; use a directory on a file system that all hosts mount, or use heturun --replan, whose hosts copy "
        "their snapshots to each other"
    )
    if is_fatal(seen):
        raise UserError(problem)
    if is_main:
        logger.warning(f"WARNING: {problem}")
