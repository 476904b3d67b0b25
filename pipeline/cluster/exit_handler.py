"""Error handling for training scripts: report the error to the launcher, print it and set the exit status.

UserError            one line      status 2
lost peer, timeout   one line      status 1     the launcher shows the failed peer's error, or else this rank's
                                                traceback; under --replan this rank prints nothing
UntrustedMessage     one line      status 1
anything else        traceback     status 1     after a GPU's error, that of its first exception
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING

from pipeline.core import patches
from pipeline.core.error_report import ErrorReport, find_gpu_error, report_of
from pipeline.core.extra_arguments import HOST_DIRECTORY
from pipeline.core.log import get_logger
from pipeline.errors import PeerLost, PeerOverdue, UntrustedMessage, UserError, one_line

if TYPE_CHECKING:
    from pipeline.cluster.launcher_client import LauncherClient
    from pipeline.cluster.rendezvous import LauncherConnection

logger = get_logger(__name__)

USER_STATUS = 2
ERROR_STATUS = 1


def control_channel() -> LauncherConnection | None:
    """Return this process's connection to the launcher, or None if heturun did not start it.

    The connection is shared within the process, because the launcher polls only a rank's latest connection for status.
    """
    if "HETURUN_CONTROL" not in os.environ:
        return None
    from pipeline.cluster.launcher_client import LauncherClient

    cache_key = os.getpid(), os.environ["HETURUN_CONTROL"]
    client = _channels.get(cache_key)
    if client is None or not client.open:
        client = _channels[cache_key] = LauncherClient.from_environment()
    return client


_channels: dict[tuple[int, str], LauncherClient | None] = {}
_rescues: list[Callable[[], str | None]] = []  # holds at most one function


def before_refusal(rescue: Callable[[], str | None]) -> None:
    """Register `rescue`, replacing any earlier one, to run if a `UserError` ends the script and extend its message."""
    _rescues[:] = [rescue]
    if sys.excepthook is sys.__excepthook__:  # there is no launcher
        patches.UNCAUGHT_ERRORS.note()
        sys.excepthook = _report_with_rescue


def _report_with_rescue(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if isinstance(error, UserError) and (note := _rescue()):
        error.args = (f"{error}{note}",)
    sys.__excepthook__(kind, error, trace)


def _rescue() -> str:
    """Run the registered rescue, and return what it adds to the refusal."""
    note = _rescues.pop()() if _rescues else None
    return "" if note is None else f"; {note}"


@contextmanager
def report_failures(control: LauncherConnection | None = None) -> Iterator[None]:
    """Turn any exception of a training script into a report to the launcher, a message on stderr and an exit status.

    Args:
        control: the connection to the launcher; by default the one named in the environment.

    Raises:
        SystemExit: with status 2 for a `UserError`, else 1. Under MPI all ranks are aborted, so that none hangs.
    """
    try:
        yield
    except UserError as error:
        line = one_line(error) + _rescue()
        is_reported = report_user_error(line, control, error=report_of(error))
        _exit("" if is_reported else f"error: {line}\n", status=USER_STATUS)
    except UntrustedMessage as error:
        line = f"error: {one_line(error)}"
        _notify(control, lambda channel: channel.failed(line, secondary=False, status=ERROR_STATUS))
        _exit(f"{line}\n", status=ERROR_STATUS)
    except Exception as error:
        text = "".join(traceback.format_exception(find_gpu_error(error) or error))
        secondary = is_secondary(error)
        is_torchs_timeout = secondary and "timed out" in str(error).lower()
        is_timeout = isinstance(error, PeerOverdue) or is_torchs_timeout
        if is_timeout:
            _notify(control, lambda channel: channel.overdue())
        report = report_of(error)
        is_reported = _notify(
            control, lambda channel: channel.failed(text, secondary=secondary, status=ERROR_STATUS, error=report)
        )
        if secondary and is_reported and HOST_DIRECTORY in os.environ:  # under --replan, hosts come and go
            text = ""
        elif (secondary and is_reported) or (is_timeout and isinstance(error, PeerLost)):
            text = "".join(traceback.format_exception_only(error))  # this rank's stack would only hide the cause
        _exit(text, status=ERROR_STATUS)
    except SystemExit as error:
        if error.code:
            abort_mpi(error.code if isinstance(error.code, int) else ERROR_STATUS)
        raise


def is_secondary(error: BaseException) -> bool:
    """Return whether an error only reports the loss of a peer, rather than a fault in this process."""
    import torch.distributed as dist

    if find_gpu_error(error) is not None:
        return False
    if isinstance(error, PeerLost | dist.DistError):
        return True
    message = str(error).lower()
    from_gloo = isinstance(error, RuntimeError) and ("gloo" in message or "connection closed by peer" in message)
    return from_gloo or type(error).__module__.startswith("mpi4py")


def report_user_error(
    line: str, control: LauncherConnection | None = None, *, error: ErrorReport | None = None
) -> bool:
    """Send a usage error to the launcher, which prints it once for all ranks; return whether it was delivered."""
    return _notify(control, lambda channel: channel.failed(line, secondary=False, status=USER_STATUS, error=error))


def _exit(printed: str, *, status: int) -> None:
    sys.stdout.flush()
    sys.stderr.write(printed)
    sys.stderr.flush()
    abort_mpi(status)
    raise SystemExit(status)


def _notify(control: LauncherConnection | None, send: Callable[[LauncherConnection], None]) -> bool:
    """Call `send` with the launcher's connection; return whether that worked; warn if the launcher is unreachable."""
    try:
        channel = control if control is not None else control_channel()
        if channel is not None:
            send(channel)
            return True
    except (OSError, EOFError, ValueError) as error:
        logger.warning(f"warning: could not report this error to the launcher: {error}")
    return False


def abort_mpi(status: int) -> None:
    """Abort all ranks of this MPI world, if there are others: they would wait for this one in MPI_Finalize."""
    if "mpi4py.MPI" not in sys.modules:
        return
    from mpi4py import MPI

    if MPI.Is_initialized() and not MPI.Is_finalized() and MPI.COMM_WORLD.Get_size() > 1:
        sys.stdout.flush()
        sys.stderr.flush()
        if any(client is not None and client.has_lost_launcher for client in _channels.values()):
            os._exit(status)  # the agents end the other ranks, and may have suspended the daemon that `Abort` needs
        MPI.COMM_WORLD.Abort(status)
