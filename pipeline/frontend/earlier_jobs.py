"""What is left of a script's earlier jobs. A process has one process group, so the next job must end them first."""

from collections.abc import Callable

from pipeline.cluster.world import World

_open: list[tuple[World, Callable[[], None]]] = []  # each open Trainer's or Pipeline's world, and its close function
# The worlds of jobs that were refused or have failed. They are closed only when the script starts another job: before
# that, the other ranks would mistake the closed connections for the cause of the failure.
_abandoned: list[World] = []


def keep_open(world: World, close: Callable[[], None]) -> None:
    """Note a job that has started, and stays open between the script's calls."""
    _abandoned.clear()
    if world.size > 1:  # jobs of one process have no group, and may take turns
        _open.append((world, close))


def forget_open(world: World) -> None:
    _open[:] = [(other, close) for other, close in _open if other is not world]


def abandon(world: World) -> None:
    _abandoned.append(world)


def end_earlier_jobs(world: World) -> None:
    """Free the process group for the job of `world`; all ranks call it."""
    while _open:
        _, close = _open.pop()
        close()
    while _abandoned:
        earlier = _abandoned.pop()
        if earlier is not world and earlier.is_connected:
            earlier.close()
