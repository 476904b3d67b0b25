"""How a training script ends when something goes wrong: who is told, what is printed, which exit status.

the user's mistake            one line                 status 2
a peer went away              traceback, secondary     status 1     the launcher shows the peer's error, not this one
a forged message              one line                 status 1
anything else                 traceback                status 1
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from pipeline.errors import PeerLost, PeerOverdue, UntrustedMessage, UserError

if TYPE_CHECKING:
    from pipeline.cluster.launcher_client import LauncherClient
    from pipeline.cluster.rendezvous import LauncherConnection

USER_STATUS, ERROR_STATUS = 2, 1


def control_channel() -> LauncherConnection | None:
    """The launcher's control channel, or None in a process that heturun did not start.

    One for all of a process, as long as it lives: the launcher asks who came last how the worker does.
    """
    if "HETURUN_CONTROL" not in os.environ:
        return None
    from pipeline.cluster.launcher_client import LauncherClient

    whose = os.getpid(), os.environ["HETURUN_CONTROL"]
    known = _channels.get(whose)
    if known is None or not known.open:
        known = _channels[whose] = LauncherClient.from_environment()
    return known


_channels: dict[tuple[int, str], LauncherClient | None] = {}


@contextmanager
def report_failures(control: LauncherConnection | None = None) -> Iterator[None]:
    """Turns whatever a training script raises into a report, a message on stderr and an exit status.

    Args:
        control: the launcher's channel; without it, the one that the environment names is used.

    Raises:
        SystemExit: with the status above. In an MPI job of several ranks all of them end, so that none waits for ever.
    """
    try:
        yield
    except UserError as error:
        line = " ".join(str(error).split())
        _end("" if report_user_error(line, control) else f"error: {line}\n", status=USER_STATUS)
    except UntrustedMessage as error:
        line = f"error: {' '.join(str(error).split())}"
        _tell(control, lambda channel: channel.failed(line, secondary=False, status=ERROR_STATUS))
        _end(f"{line}\n", status=ERROR_STATUS)
    except Exception as error:
        text = traceback.format_exc()
        if isinstance(error, PeerOverdue):
            _tell(control, lambda channel: channel.overdue())
        secondary = is_secondary(error)
        _tell(control, lambda channel: channel.failed(text, secondary=secondary, status=ERROR_STATUS))
        _end(text, status=ERROR_STATUS)
    except SystemExit as error:
        if error.code:
            abort_mpi(error.code if isinstance(error.code, int) else ERROR_STATUS)
        raise


def is_secondary(error: BaseException) -> bool:
    """Whether an error says that a peer went away, rather than that something is wrong here."""
    import torch.distributed as dist

    if isinstance(error, PeerLost | dist.DistError):
        return True
    words = str(error).lower()
    from_gloo = isinstance(error, RuntimeError) and ("gloo" in words or "connection closed by peer" in words)
    return from_gloo or type(error).__module__.startswith("mpi4py")


def report_user_error(line: str, control: LauncherConnection | None = None) -> bool:
    """Whether a launcher knows of the user's mistake now: it says it once, at the end, for all ranks find the same."""
    return _tell(control, lambda channel: channel.failed(line, secondary=False, status=USER_STATUS))


def _end(printed: str, *, status: int) -> None:
    sys.stdout.flush()
    sys.stderr.write(printed)
    sys.stderr.flush()
    abort_mpi(status)
    raise SystemExit(status)


def _tell(control: LauncherConnection | None, say: Callable[[LauncherConnection], None]) -> bool:
    """Whether the launcher was told; if it cannot be reached, says so, because the error still has to be printed."""
    try:
        channel = control if control is not None else control_channel()
        if channel is not None:
            say(channel)
            return True
    except (OSError, EOFError, ValueError) as error:
        sys.stderr.write(f"warning: the launcher could not be told of this error: {error}\n")
    return False


def abort_mpi(status: int) -> None:
    """Ends every rank of this MPI world, if there are others: they would wait for this one in MPI_Finalize."""
    if "mpi4py.MPI" not in sys.modules:
        return
    from mpi4py import MPI

    if MPI.Is_initialized() and not MPI.Is_finalized() and MPI.COMM_WORLD.Get_size() > 1:
        sys.stdout.flush()
        sys.stderr.flush()
        MPI.COMM_WORLD.Abort(status)
