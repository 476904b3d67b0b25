"""Exempt long-lived objects from garbage collection, without keeping them from being finalised at exit."""

import atexit
import gc
import os
from functools import cache


def freeze_objects() -> None:
    """Let collections skip all objects that exist now, until `gc.unfreeze` or the exit.

    Python's last collection must see these objects. A frozen object may refer to the script's globals, and a file that
    is left open there would never be flushed.
    """
    gc.freeze()
    atexit.unregister(gc.unfreeze)
    atexit.register(gc.unfreeze)


@cache
def freeze_objects_in_forks() -> None:
    """Let later forks skip all objects that they inherit. A fork lacks the threads that some destructors wait for."""
    os.register_at_fork(after_in_child=gc.freeze)
