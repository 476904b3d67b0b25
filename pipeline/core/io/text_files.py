"""Read users' text files: `read_text` for configuration, `open_text` for data.

Both take UTF-8 with or without a byte-order mark, and UTF-16 or UTF-32 as Windows writes them. Both turn CRLF and CR
into LF. Every failure is a `UserError` of one line that starts with the option and the path.
"""

import io
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pipeline.core.limits import MAX_CONFIG_BYTES, MAX_CONFIG_LINES, shorten
from pipeline.errors import UserError

_BOM = "\ufeff"
_SAVE_AS_UTF8 = "use a text file saved as UTF-8"


class UnreadableFile(UserError):
    """A file is missing, or the system refuses to read it; `reason` is the system's text, such as "Is a directory"."""

    reason: str | None = None


def read_text(path: str | Path, *, option: str = "", remedy: str = "", limit: int = MAX_CONFIG_BYTES) -> str:
    """Return the text of a configuration file. It may be a pipe.

    Args:
        path: the file.
        option: the option that named the file, such as "--hetero"; it starts every error message.
        remedy: what to do if the file cannot be opened.
        limit: the largest size in bytes; no more is read.

    Raises:
        UserError: the file cannot be read, is too large, or is not text.
    """
    name = _name(path, option)
    with _open(path, name, remedy) as file:
        try:
            data = file.read(limit + 1)
        except OSError as error:
            raise _unreadable(name, error, remedy) from error
    if len(data) > limit:
        raise UserError(f"{name}: larger than the limit of {limit / 1e6:g} MB; is it the right file?")
    text = "".join(decoded_lines(io.BufferedReader(io.BytesIO(data)), name))
    if "\0" in text:
        raise UserError(f"{name}: not a text file; {_SAVE_AS_UTF8}")
    return text


@contextmanager
def open_text(
    path: str | Path, *, option: str = "", remedy: str = "", errors: str = "strict"
) -> Iterator[Iterator[str]]:
    """Open a data file of any size, and give an iterator over its lines, each with its LF as in a file object.

    Only LF, CRLF and CR end a line; the other separators of `str.splitlines` do not.

    Args:
        path: the file.
        option: the option that named the file, such as "--data"; it starts every error message.
        remedy: what to do if the file cannot be opened.
        errors: as for `open`: "replace" and "surrogateescape" let undecodable bytes pass.

    Raises:
        UserError: the file cannot be opened; or, from the iterator, it cannot be read or decoded.
    """
    name = _name(path, option)
    with _open(path, name, remedy) as file:
        yield decoded_lines(file, name, errors)


def content_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number and the text of each line of a configuration file, without comments (#) and blank lines.

    Raises:
        ValueError: there are too many lines.
    """
    text = _with_lf(text.removeprefix(_BOM))
    if text.count("\n") > MAX_CONFIG_LINES:
        raise ValueError(
            f"line {MAX_CONFIG_LINES + 1}: the file exceeds the limit of {MAX_CONFIG_LINES:,} lines; shorten it"
        )
    for number, line in enumerate(text.split("\n"), 1):
        if content := line.partition("#")[0].rstrip():
            yield number, content


def decoded_lines(file: io.BufferedReader, name: str, errors: str = "strict") -> Iterator[str]:
    """Yield the lines of an open file as `open_text` does, and close it; `name` starts every error message."""
    done = 0
    try:
        with io.TextIOWrapper(file, encoding=json.detect_encoding(file.peek(4)), errors=errors) as text:
            for line in text:
                done += 1
                yield line.removeprefix(_BOM)  # files joined with `cat` keep their marks
    except UnicodeDecodeError as error:  # raised for a whole chunk, which starts within the next line
        number = done + 1 + _with_lf(error.object[: error.start].decode(error.encoding, "replace")).count("\n")
        raise UserError(f"{name}: line {number} is not {error.encoding.upper()} text; {_SAVE_AS_UTF8}") from None
    except OSError as error:
        raise _unreadable(name, error, "") from error


def _open(path: str | Path, name: str, remedy: str) -> io.BufferedReader:
    try:
        return open(path, "rb")
    except OSError as error:
        raise _unreadable(name, error, remedy) from error


def _unreadable(name: str, error: OSError, remedy: str) -> UnreadableFile:
    why = "no such file" if isinstance(error, FileNotFoundError) else f"cannot be read ({error.strerror or error})"
    failure = UnreadableFile(f"{name}: {why}; {remedy or 'pass the path of a text file'}")
    failure.reason = error.strerror
    return failure


def _name(path: str | Path, option: str) -> str:
    return f"{option} {shorten(str(path), 290)}".lstrip()


def _with_lf(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
