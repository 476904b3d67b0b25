"""heturun top [PID]: how a running job does, each second: who trains how fast, who waits, who was lost."""

from __future__ import annotations

from collections.abc import Sequence

from heturun.commands.parser import subcommand_parser

USAGE = "heturun top [PID] [--once | --serve [ADDRESS:]PORT]"
EPILOG = """It finds the jobs that you have started on this machine; PID, of a job's launcher, chooses one of several.
Ctrl-C ends the view, not the job.
"""


def main(words: Sequence[str]) -> int:
    """Shows it until the job has ended; a `UserError` where there is none."""
    parser = subcommand_parser("top", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("pid", nargs="?", type=int, metavar="PID", help="of the launcher (default: the only job)")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--once", action="store_true", help="print it once, as plain text")
    only.add_argument("--serve", metavar="[ADDRESS:]PORT", help="as a page for browsers, on this machine's loopback")
    options = parser.parse_args(words)

    from heturun.top.discovery import attach, find_jobs
    from heturun.top.terminal import follow, show_once

    try:
        client = attach(options.pid, find_jobs())
        if options.serve is not None:
            from heturun.top.server import serve

            serve(client, options.serve)
        elif options.once:
            return 0 if show_once(client) else 1
        else:
            follow(client)
    except KeyboardInterrupt:
        return 0
    print("heturun: the job has ended")
    return 0
