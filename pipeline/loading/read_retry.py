"""Retry the read of a sample after an I/O error, and name the sample in the error that remains."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable
from typing import TypeVar

from pipeline.errors import SampleReadError, UserError

T = TypeVar("T")

PAUSES_S = (0.1, 0.3, 1.0)  # before each further attempt
BAD_PATH = (errno.ENOENT, errno.EACCES, errno.EISDIR, errno.ENOTDIR)  # mistakes that no restart corrects


def read_sample(read: Callable[[], T], name: Callable[[], str], *, pause: Callable[[float], object] = time.sleep) -> T:
    """Return `read()`, which is tried again after an I/O error; `name()` names the sample.

    Raises:
        SampleReadError: the I/O error persists. A missing or forbidden file, like any other error, keeps its type.
    """
    failure: Exception | None = None
    for pause_s in (*PAUSES_S, None):
        try:
            return read()
        except SampleReadError:  # from a data set that has retried already
            raise
        except Exception as error:
            if _io_error(error) is None:
                failure = failure or error  # a stream that has failed may be unable to start again
                break
            failure = error
        if pause_s is not None:
            pause(pause_s)
    assert failure is not None
    cause = _io_error(failure)
    if cause is not None and cause.errno not in BAD_PATH:
        text = str(failure) if isinstance(failure, UserError) else f"{name()} cannot be read ({failure})"
        raise SampleReadError(f"{text}; trying again did not help: is the file system responding?") from failure
    if not isinstance(failure, UserError):  # the launcher quotes a traceback's last line, so the note repeats the error
        notes = failure.__dict__.setdefault("__notes__", [])  # `add_note` needs Python 3.11
        notes.append(f"while reading {name()}: {failure!r:.200}")
    raise failure


def _io_error(error: BaseException) -> OSError | None:
    """Return `error` if it is an `OSError`, else the operating system's error that caused it, if any."""
    if isinstance(error, OSError):
        return error
    cause = error.__cause__
    while cause is not None and not (isinstance(cause, OSError) and cause.errno is not None):  # decoders give no errno
        cause = cause.__cause__
    return cause
