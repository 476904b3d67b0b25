"""Exit without Python's last garbage collection, which takes seconds once torch has been imported.

Only for the tests' own processes: files that are still open then lose their buffered data.
"""

import atexit
import gc
import os
import sys
from functools import cache


@cache
def skip_collection_at_exit() -> None:
    """Leave all objects to the operating system when this process exits."""
    atexit.register(gc.freeze)
    # Triton would list, in 30 lines, its objects that were left uncollected.
    atexit.register(_discard_c_stderr)


def _discard_c_stderr() -> None:
    """Point the C library's `stderr` at /dev/null. Python and C++ have streams of their own, and still print."""
    if "triton._C.libtriton" not in sys.modules:
        return
    import ctypes

    libc = ctypes.CDLL(None)
    if not hasattr(libc, "gnu_get_libc_version"):  # only glibc lets a program assign to `stderr`
        return
    libc.fopen.restype = ctypes.c_void_p
    if sink := libc.fopen(os.devnull.encode(), b"w"):
        ctypes.c_void_p.in_dll(libc, "stderr").value = sink
