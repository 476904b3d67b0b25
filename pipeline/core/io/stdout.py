"""Lines on stdout, which may be a terminal, a pipe or a file on a disk that is full."""

from __future__ import annotations

import os
import sys

from pipeline.core.io.encoding import write_line


def print_line(line: str) -> None:
    """Prints a line. Where stdout cannot be written (a full disk), nothing more is printed, and a last line says so.

    Raises:
        BrokenPipeError: whoever read it has gone.
    """
    try:
        write_line(line, sys.stdout)
    except BrokenPipeError:
        raise
    except OSError as error:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())  # what is still in its buffer goes there, too
        os.close(nowhere)
        write_line(
            f"WARNING: stdout cannot be written ({error.strerror or error}): nothing more is printed", sys.stderr
        )
