"""Look for a path that another host creates. NFS remembers a missing name for up to a minute, but lists afresh."""

import os
from collections.abc import Callable
from pathlib import Path
from time import sleep

from pipeline.core.startup import report_progress

CACHE_S = 60  # by default, an NFS client remembers for up to this long that a name is missing
POLL_S = 2


def is_listed(path: str | Path) -> bool:
    """Return whether the listings of a path's ancestors lead to it. This looks up no name that they lack."""
    path = Path(os.path.abspath(path))
    for part in reversed((path, *path.parents[:-1])):
        try:
            if not _parent_lists(part) and not _mounts_on_demand(part.parent):
                return False
        except PermissionError:
            continue
        except FileNotFoundError:  # its parent lists it, so the cache hides it
            return True
        except OSError:
            return False
    return True


def _parent_lists(path: Path) -> bool:
    names = os.listdir(path.parent)
    if path.name in names:
        return True
    # SMB shares and Windows drives ignore the letter case.
    return path.name.casefold() in map(str.casefold, names) and os.path.lexists(path)


def _mounts_on_demand(directory: Path) -> bool:
    """Return whether this is an automounter's directory, which lists only what is mounted."""
    import psutil

    mounts = psutil.disk_partitions(all=True)
    return any(mount.fstype == "autofs" and mount.mountpoint == str(directory) for mount in mounts)


def wait_out_cache[T](
    look: Callable[[], T], is_hidden: Callable[[T], bool], *, on_wait: Callable[[], object] = lambda: None
) -> T:
    """Return the result of `look`, repeated while it `is_hidden` and a cache could be the cause."""
    seen = look()
    for waited_s in range(0, CACHE_S + POLL_S, POLL_S):
        if not is_hidden(seen):
            break
        if not waited_s:
            on_wait()
        report_progress()
        sleep(POLL_S)
        seen = look()
    return seen
