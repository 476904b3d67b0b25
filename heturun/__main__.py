"""Entry point of `heturun [SUBCOMMAND] ...`: dispatches to the subcommand and prints usage errors as one line."""

import contextlib
import os
import signal
import sys
import traceback
from collections.abc import Sequence

from heturun.commands import COMMANDS
from pipeline.core.registry import load
from pipeline.errors import UserError


def main(argv: Sequence[str] | None = None) -> int:
    """Run heturun; return the subcommand's exit status, or 2 for a usage error."""
    open_standard_files()
    arguments = list(sys.argv[1:] if argv is None else argv)
    name = arguments.pop(0) if arguments and arguments[0] in COMMANDS else "run"
    try:
        return int(load(COMMANDS[name])(arguments))
    except UserError as error:
        with contextlib.suppress(OSError):  # stderr is unusable; the exit status remains
            print(f"heturun: {error}", file=sys.stderr)
        return 2
    except ModuleNotFoundError as error:
        *_, (importer, _) = traceback.walk_tb(error.__traceback__)
        if str(importer.f_globals.get("__name__")).partition(".")[0] not in ("heturun", "pipeline"):
            raise  # an import in the user's own code
        print(
            f"heturun: this command needs {error.name}; install it, or reinstall heturun without --no-deps",
            file=sys.stderr,
        )
        return 2
    except KeyboardInterrupt:  # running jobs handle SIGINT themselves
        return 128 + signal.SIGINT
    except BrokenPipeError:  # the reader, such as `head`, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # for the flush at exit
        return 128 + signal.SIGPIPE


def open_standard_files() -> None:
    """Open /dev/null on closed standard descriptors, so that no socket gets their numbers and receives our output."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free descriptor


if __name__ == "__main__":
    sys.exit(main())
