"""Show the live status of a running job: throughput, idle time and loss per worker, and lost pipelines."""

from collections.abc import Sequence

from heturun.commands.parser import subcommand_parser

USAGE = "heturun top [PID] [--once | --serve [ADDRESS:]PORT]"
EPILOG = """Shows the jobs that you started on this machine. Ctrl-C closes the view; the job continues.

columns:
  compute  compute time per step, without waiting
  idle     fraction of time not computing: waiting for other stages, data or replicas
  sync     fraction of time waiting to synchronise with replicas (part of idle)
  peers    other pipelines in the last averaging group
  memory   peak memory

pipeline states: starting, running (no status yet), loading, training, paused (validation or checkpoint), joining,
silent (not responding), lost, finished
"""


def main(argv: Sequence[str]) -> int:
    """Show the status until the job ends."""
    parser = subcommand_parser("top", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("pid", nargs="?", type=int, metavar="PID", help="pid of the job's launcher; needed if several jobs are running")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--once", action="store_true", help="print the status once, as plain text")
    only.add_argument("--serve", metavar="[ADDRESS:]PORT", help="serve a web page (default address: 127.0.0.1)")
    options = parser.parse_args(argv)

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
