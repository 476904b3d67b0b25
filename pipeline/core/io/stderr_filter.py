"""Drop a known, harmless line that a C++ library writes to standard error."""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_STDERR = 2
_redirected = threading.Lock()


@contextmanager
def without_stderr_lines(fragment: bytes) -> Iterator[None]:
    """Hold back this process's standard error during the block, then write out the lines that lack `fragment`.

    The descriptor is shared, so of several threads only the first filters.
    """
    if not _redirected.acquire(blocking=False):
        yield
        return
    try:
        with tempfile.TemporaryFile() as held, open(os.dup(_STDERR), "wb", buffering=0) as original:
            os.dup2(held.fileno(), _STDERR)
            try:
                yield
            finally:
                os.dup2(original.fileno(), _STDERR)
                held.seek(0)
                with suppress(OSError):  # nobody reads standard error any more
                    original.write(b"".join(line for line in held if fragment not in line))
    finally:
        _redirected.release()
