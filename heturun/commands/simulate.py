"""heturun simulate: says how fast a run would be on these machines, and starts nothing."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import cluster_from_options, require_training_script, subcommand_parser, without_dashes
from heturun.commands.run import local_hosts, resolve_layout
from pipeline.core.limits import MAX_WORKERS
from pipeline.core.registry import RegistryEntry, load
from pipeline.errors import UserError

USAGE = "heturun simulate [-c FILE.yml | -w N] [--profile FILE] [options] -- python3 train_resnet.py ..."
EPILOG = """The command is that of the run. Its programs, synchroniser and coordinator run on a virtual clock, where
work takes as long as the profile says (or --emulate in the command), and messages as long as their links need.
With --trace DIR in the command, heturun trace DIR tells who would wait for whom.
"""
SIMULATOR = RegistryEntry(home="pipeline.analysis.simulate:simulate", help="needs torch, which heturun does not")


def main(words: Sequence[str]) -> int:
    """Prints what is predicted."""
    parser = subcommand_parser("simulate", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("-c", "--config", type=Path, metavar="FILE.yml", help="cluster file: checks the layout, and names the servers")
    add("-w", "--workers", type=int, metavar="N", help="without -c: N workers on this machine")
    add("--profile", type=Path, metavar="FILE", help="what blocks and links cost (default: the command's --profile)")
    add("--json", action="store_true", help="everything, for machines")
    add("--plot", type=Path, metavar="FILE.png", help="instead: speed with up to 1,024 pipelines, by synchroniser")
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND...", help="what would be run, with its own options")
    options = parser.parse_args(words)
    command = without_dashes(options.command)
    print(_predicted(options, command))
    return 0


def _predicted(options: argparse.Namespace, command: Sequence[str]) -> str:
    from heturun.launch.process_plan import layout_of
    from pipeline.placement import check

    cluster, servers = cluster_from_options(options, most_workers=MAX_WORKERS), list[str]()
    script = require_training_script(command, to="simulate")
    if cluster is None:
        placement = layout_of(command, directory=Path())
    else:
        placement, notes = resolve_layout(cluster, command, here=local_hosts(cluster), directory=Path())
        for note in notes:
            print(f"heturun: {note}", file=sys.stderr)
    if placement is None:
        raise UserError("on which devices? give the command a --placement, e.g. --placement 2x4")
    if cluster is not None:
        check(placement, cluster.limits)
        servers = [node.host for node in cluster.nodes for _ in range(node.servers)]
    predicted: str = load(SIMULATOR)(
        script.path, command[script.position + 1 :], placement, servers=servers, profile=options.profile,
        as_json=options.json, plot=options.plot,
    )  # fmt: skip
    return predicted
