"""A worker's part in `heturun join --export`: the main rank writes the final weights into its host's state directory.

The hosts that want the weights fetch them from that directory; see `heturun/replan/host/exports.py`.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pipeline.cluster.exit_handler import control_channel
from pipeline.cluster.launcher_client import EXPORT_WANTED, EXPORTED, export_folder
from pipeline.core.extra_arguments import ATTEMPT, HOST_DIRECTORY
from pipeline.core.log import get_logger
from pipeline.errors import PeerLost, UserError

logger = get_logger(__name__)


def wanted_directory() -> str | None:
    """Return where this rank would write the weights; None unless a host of a job under --replan wants them."""
    if HOST_DIRECTORY not in os.environ:
        return None
    control = control_channel()
    if control is None or control.peek([EXPORT_WANTED]) == [""]:
        return None
    return os.path.join(os.environ[HOST_DIRECTORY], export_folder(int(os.environ[ATTEMPT])))


def export_for_hosts(directory: str | None, export: Callable[[str], object], *, is_main: bool) -> None:
    """Call `export` with the main rank's `wanted_directory`, if it has one. A failure does not end the script."""
    if directory is None:
        return
    if is_main:
        with suppress(OSError):  # `export` reports the error
            Path(directory).mkdir(exist_ok=True)
    try:
        export(directory)
    except PeerLost:  # a peer's timeout is also an OSError, and must not be caught below
        raise
    except (UserError, OSError) as error:
        logger.warning(f"warning: hosts that joined with --export will not receive the weights: {error}")
        return
    control = control_channel()
    if is_main and control is not None:
        control.publish(EXPORTED, "yes")
