"""What happens when a script exits. Its files and globals are finalised, although daemon threads refer to them.

Python never frees what a daemon thread holds. heturun's threads refer to the worker, and through it to the script's
callbacks, the model, the model's class and thus the script's globals.
"""

import atexit
import gc
import io
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import CodeType

from pipeline.core.extra_arguments import TRIAL, is_switched_on

_BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_UNFINISHED = ".tmp-"  # marks the paths of heturun's own unfinished files, whose disk may hang
_FREE_TOOLS = (3, 4)  # the ids of `sys.monitoring` that Python has not given to a kind of tool
_at_success: list[Callable[[], object]] = []
_failures: list[object] = []


def at_successful_exit(work: Callable[[], object]) -> None:
    """Call `work` when this process exits with status 0.

    Python tells exit functions no status, so this follows each `SystemExit` on its way out of the script.
    """
    if not _at_success:
        tool = next((tool for tool in _FREE_TOOLS if sys.monitoring.get_tool(tool) is None), None)
        if tool is None:
            return
        sys.monitoring.use_tool_id(tool, "heturun")
        sys.monitoring.register_callback(tool, sys.monitoring.events.PY_UNWIND, _note_failure)
        sys.monitoring.set_events(tool, sys.monitoring.events.PY_UNWIND)
        atexit.register(_work_if_successful, os.getpid())
    _at_success.append(work)


def _note_failure(code: CodeType, offset: int, error: BaseException) -> None:
    if isinstance(error, SystemExit) and error.code and threading.current_thread() is threading.main_thread():
        _failures.append(error.code)


def _work_if_successful(owner: int) -> None:
    if os.getpid() == owner and not _failures and not hasattr(sys, "last_exc"):
        for work in _at_success:
            work()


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
