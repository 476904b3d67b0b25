"""The file in --out to which a job's workers add their warnings, and the error that has ended the job.

`heturun compare` reports them. The file exists only if it has any lines, and a failure to write it is ignored, since
all its lines are printed too.
"""

import re
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

WARNINGS_FILE = "warnings.txt"
WARNING = "warning: "
ERROR = "error: "
MAX_UNWRITTEN = 100
# Start-up lines that say that a compressor does nothing. They are recorded too, or a comparison would credit it.
NOT_COMPRESSED = re.compile(
    r"--compressor \S+ nothing is compressed.*"
    r"|(?:int8|bf16): this model is so small.*"
    r"|--activation-compression \S+ does nothing.*"
)

# No lock guards these two variables, since a signal's handler or a forked loader process may warn.
_unwritten = deque[str](maxlen=MAX_UNWRITTEN)  # warnings from before recording starts
_recording_in: list[Path] = []


def record_warning(text: str) -> None:
    """Add a warning to the file, or keep it until `recording_warnings` begins."""
    _unwritten.append(WARNING + text.removeprefix(WARNING))
    _flush()


@contextmanager
def recording_warnings(out: Path) -> Iterator[None]:
    """Write this process's warnings so far, and every warning that the body logs."""
    _recording_in.append(out)
    _flush()
    try:
        yield
    finally:
        _recording_in.remove(out)


def begin_file(out: Path, *, resumes: bool) -> None:
    """Clear an earlier job's file; a resumed job keeps its warnings. One rank calls this, before any rank writes."""
    kept = [line for line in _lines(out) if resumes and line.startswith(WARNING)]
    with suppress(OSError):
        (out / WARNINGS_FILE).unlink()
        for line in dict.fromkeys(kept):
            _append(out, line)


def record_error(out: Path, text: str) -> None:
    _append(out, ERROR + text)


def recorded_error(out: Path) -> str:
    """Return the first error of a job's last start, or ""."""
    return next((line.removeprefix(ERROR) for line in _lines(out) if line.startswith(ERROR)), "")


def _flush() -> None:
    with suppress(IndexError):  # nothing is being recorded, or nothing is left
        while True:
            _append(_recording_in[-1], _unwritten.popleft())


def _append(out: Path, text: str) -> None:
    with suppress(OSError), (out / WARNINGS_FILE).open("a", encoding="utf-8", errors="replace") as file:
        file.write(" ".join(text.splitlines()) + "\n")


def _lines(out: Path) -> list[str]:
    try:
        return (out / WARNINGS_FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return []
