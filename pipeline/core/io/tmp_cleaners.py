"""Keep the cleaners of /tmp away from a job's directories. Standard library only.

systemd-tmpfiles removes what is older than some days, but leaves out a directory on which a process holds a lock.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress


@contextmanager
def spared_by_cleaners(directory: str | os.PathLike[str]) -> Iterator[None]:
    """Hold a shared lock on a directory during the body, if it exists and can be locked."""
    with ExitStack() as stack:
        with suppress(OSError):
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield
