"""heturun [SUBCOMMAND] ...: finds the subcommand, and says what went wrong in one line."""

from __future__ import annotations

import atexit
import contextlib
import gc
import os
import signal
import sys
from collections.abc import Sequence

from heturun.commands import COMMANDS
from pipeline.core.registry import load
from pipeline.errors import UserError


def main(argv: Sequence[str] | None = None) -> int:
    """Runs heturun; the exit status of the subcommand, or 2 for a user's mistake."""
    open_standard_files()
    atexit.register(gc.freeze)  # what a simulated job leaves behind need not be looked through at the end
    words = list(sys.argv[1:] if argv is None else argv)
    name = words.pop(0) if words and words[0] in COMMANDS else "run"
    try:
        return int(load(COMMANDS[name])(words))
    except UserError as error:
        with contextlib.suppress(OSError):  # nobody can be told; the status tells
            print(f"heturun: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:  # of those that only compute; jobs end theirs themselves
        return 128 + signal.SIGINT
    except BrokenPipeError:  # whoever read it, such as `head`, has seen enough
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # where the rest goes at the end
        return 128 + signal.SIGPIPE


def open_standard_files() -> None:
    """Standard files that were closed lead nowhere, so that no socket gets their numbers, and with them our output."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free


if __name__ == "__main__":
    sys.exit(main())
