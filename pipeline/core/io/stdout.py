"""Print to stdout without crashing when it is redirected to a full disk."""

import os
import sys

from pipeline.core.io.encoding import write_line


def print_line(line: str) -> None:
    """Print a line. If stdout cannot be written, warn once on stderr and discard all further output.

    Raises:
        BrokenPipeError: the reader has closed the pipe.
    """
    try:
        write_line(line, sys.stdout)
    except BrokenPipeError:
        raise
    except OSError as error:
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, sys.stdout.fileno())  # also discards the buffered output
        os.close(devnull)
        write_line(
            f"WARNING: stdout cannot be written ({error.strerror or error}): further output is discarded", sys.stderr
        )
