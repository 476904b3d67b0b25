"""Let a script's files and globals be finalised at exit, although daemon threads still refer to them.

Python never frees what a daemon thread holds. heturun's threads refer to the worker, and through it to the script's
callbacks, the model, the model's class and thus the script's globals.
"""

import atexit
import gc
import io
import os
import sys
from contextlib import suppress

from pipeline.core.extra_arguments import TRIAL, is_switched_on

_BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_UNFINISHED = ".tmp-"  # marks the paths of heturun's own unfinished files, whose disk may hang


def finalise_script_at_exit() -> None:
    """Call `finalise_script` once, when this process exits."""
    atexit.unregister(finalise_script)
    atexit.register(finalise_script)


def finalise_script() -> None:
    """Flush the files that are still open, and have Python release the script's globals."""
    main = sys.modules.pop("__main__", None)
    if main is not None:
        vars(main)["__own_module__"] = main  # Python clears surviving globals only if their module survives too
        sys.modules["__main__"] = main  # the last module is cleared first, while finalisers can still use the others
    gc.unfreeze()
    for candidate in gc.get_objects():
        if issubclass(type(candidate), _BUFFERED_FILES):  # `isinstance` would make lazy proxies load their targets
            with suppress(OSError, ValueError):  # closed or unwritable, which Python's own finaliser ignores too
                # pipes and sockets, which may block, have no name or a numeric one
                path = getattr(candidate, "name", None)
                if isinstance(path, str) and _UNFINISHED not in path:
                    candidate.flush()
    # the final garbage collections cost each worker of a comparison over a second
    if is_switched_on(os.environ, TRIAL):
        gc.freeze()
