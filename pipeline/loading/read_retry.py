"""Retry the read of a sample after an I/O error, and name the sample if the error persists."""

import errno
import time
from collections.abc import Callable

from pipeline.core.error_report import bad_sample_of, error_chain, mark_bad_sample, report_of
from pipeline.errors import SampleReadError, UserError, first_line, one_line

PAUSES_S = (0.1, 0.3, 1.0)  # the pause before each retry
BAD_PATH = (errno.ENOENT, errno.EACCES, errno.EISDIR, errno.ENOTDIR)  # mistakes that no restart corrects
NETWORK_DOWN = (errno.ESTALE, errno.ENOTCONN, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH)
OTHER_SAMPLES = 6  # how many other samples are read to distinguish a bad sample from a bad disk


def read_sample[T](
    read: Callable[[], T],
    name: Callable[[], str],
    *,
    reads_others: Callable[[], bool] = lambda: False,
    pause: Callable[[float], object] = time.sleep,
) -> T:
    """Return `read()`, which is tried again after an I/O error; `name()` names the sample.

    If the read fails although `reads_others()` is true, the error is marked as a bad sample, which no restart fixes.

    Raises:
        SampleReadError: the I/O error persists. A missing or forbidden file, like any other error, keeps its type.
    """
    failure: Exception | None = None
    for pause_s in (*PAUSES_S, None):
        try:
            return read()
        except SampleReadError:  # raised by a data set that has retried already
            raise
        except Exception as error:
            if _io_error(error) is None:
                failure = failure or error  # a stream that has failed may be unable to start again
                break
            failure = error
        if pause_s is not None:
            pause(pause_s)
    assert failure is not None
    blame_sample(failure, name, reads_others)
    cause = _io_error(failure)
    if cause is not None and cause.errno not in BAD_PATH:
        if bad_sample_of(failure):
            raise SampleReadError(bad_sample_of(failure)) from failure
        text = str(failure) if isinstance(failure, UserError) else f"{name()} cannot be read ({failure})"
        raise SampleReadError(f"{text}; retrying did not help: is the file system responding?") from failure
    if not isinstance(failure, UserError):  # the launcher quotes a traceback's last line, so the note repeats the error
        failure.add_note(f"while reading {name()}: {failure!r:.200}")
    raise failure


def blame_sample(error: Exception, name: Callable[[], str], reads_others: Callable[[], bool]) -> None:
    """Blame an error on its sample if other samples can be read, unless it is a timeout or a connection error."""
    for link in error_chain(error):
        is_network_down = isinstance(link, OSError) and link.errno in NETWORK_DOWN
        if is_network_down or report_of(link).is_outage or bad_sample_of(link):
            return
    if not reads_others():
        return
    if isinstance(error, UserError | SampleReadError):  # the error already names the sample
        mark_bad_sample(error, one_line(error))
    else:
        mark_bad_sample(error, f"{name()} cannot be read ({first_line(error)}), although other samples can")


def can_read_others(read: Callable[[int], object], index: int, size: int) -> bool:
    """Return whether samples from all over a data set can be read. One may be bad too; more suggest a missing disk."""
    others = {(index + part * size // (OTHER_SAMPLES + 1)) % size for part in range(1, OTHER_SAMPLES + 1)}
    others.discard(index % size)
    failures = 0
    for other in sorted(others):
        try:
            read(other)
        except Exception:  # the caller raises the first sample's error
            failures += 1
            if failures > 1:
                return False
    return failures < len(others)


def _io_error(error: BaseException) -> OSError | None:
    """Return `error` if it is an `OSError`, else the operating system's error that caused it, if any."""
    if isinstance(error, OSError):
        return error
    cause = error.__cause__
    while cause is not None and not (isinstance(cause, OSError) and cause.errno is not None):  # decoders give no errno
        cause = cause.__cause__
    return cause
