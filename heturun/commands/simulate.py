"""Predict the throughput of a training run from a profile, without starting it."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from heturun.commands.parser import (
    add_trainer_option,
    cluster_from_options,
    require_training_script,
    subcommand_parser,
    without_dashes,
    worker_command,
)
from heturun.commands.plan import available_devices
from heturun.commands.run import local_hosts, resolve_layout, without_replan_flags
from pipeline.core.limits import MAX_WORKERS
from pipeline.core.registry import RegistryEntry, load
from pipeline.core.startup import pause_gc
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.launch.cluster_config import Cluster
    from pipeline.placement import Placement

USAGE = "heturun simulate [-c FILE.yml | -w N] [--profile FILE] [options] -- python3 train_resnet.py ..."
EPILOG = """COMMAND is the training command to simulate. Its schedule, synchroniser and coordinator run on a virtual
clock, with compute and transfer times from the profile (or from --emulate in COMMAND).
Add --trace DIR to COMMAND, then run `heturun trace DIR` to see the predicted bottlenecks.
"""
SIMULATOR = RegistryEntry(entry_point="pipeline.analysis.simulate:simulate", help="loaded lazily: imports torch")


def main(argv: Sequence[str]) -> int:
    """Print the prediction."""
    parser = subcommand_parser("simulate", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("-c", "--config", type=Path, metavar="FILE.yml", help="cluster file, to check the layout and place servers")
    add("-w", "--workers", type=int, metavar="N", help="simulate N workers on this machine")
    add("--profile", type=Path, metavar="FILE", help="output of heturun profile (default: COMMAND's --profile)")
    add("--replan", action="store_true", help="predict the layout that --replan would choose if slowdowns persist")
    add("--json", action="store_true", help="print the full prediction as JSON")
    add(
        "--plot",
        type=Path,
        metavar="FILE.png",
        help="instead, plot how the core synchronisers and COMMAND's own scale to 1,024 pipelines",
    )
    add_trainer_option(parser)
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND...", help="the training command, with its options")
    options = parser.parse_args(argv)
    command = worker_command(options, without_dashes(options.command))
    if options.replan or "--replan" in command:  # the launcher also accepts --replan among the script's flags
        command, replan_flags = without_replan_flags(command)
        options.replan |= "--replan" in replan_flags
    if options.replan and options.plot is not None:
        raise UserError("--plot and --replan both set the number of pipelines; use only one of them")
    print(predicted(options, command, as_json=options.json, profile=options.profile, plot=options.plot))
    return 0


def cluster_and_layout(options: argparse.Namespace, command: Sequence[str]) -> tuple[Cluster | None, Placement]:
    """Return the cluster of -c or -w, if either is given, and the command's layout on it.

    Raises:
        UserError: there is no layout, or it does not fit the cluster.
    """
    from heturun.launch.process_plan import layout_of
    from heturun.launch.script_options import ScriptOptions
    from pipeline.placement import check

    cluster = cluster_from_options(options, most_workers=MAX_WORKERS)
    script_options = ScriptOptions.parse(command, os.environ)
    if cluster is None:
        placement = layout_of(command, script_options, directory=Path())
    else:
        placement, notes = resolve_layout(cluster, command, script_options, here=local_hosts(cluster), directory=Path())
        for note in notes:
            print(f"heturun: {note}", file=sys.stderr)
    if placement is None:
        raise UserError("no layout given; add --placement to the command, e.g. --placement 2x4")
    if cluster is not None:
        check(placement, cluster.limits)
    return cluster, placement


def predicted(
    options: argparse.Namespace,
    command: Sequence[str],
    *,
    as_json: bool,
    profile: Path | None = None,
    plot: Path | None = None,
) -> str:
    """Return the simulator's report on a command; `options` has the launcher's -c, -w and --replan."""
    from heturun.launch.script_options import script_flags
    from heturun.replan.policy import MIN_GAIN
    from heturun.replan.slowdowns import MILD

    script = require_training_script(command, to="simulate")
    flags = script_flags(script, command)
    cluster, placement = cluster_and_layout(options, command)
    servers = [] if cluster is None else [node.host for node in cluster.nodes for _ in range(node.servers)]
    pause_gc()  # while torch is imported; parsing the script's arguments resumes it
    report: str = load(SIMULATOR)(
        script, flags, placement, servers=servers, profile=profile,
        as_json=as_json, plot=plot, offers=() if cluster is None else available_devices(cluster),
        replan=(MILD, MIN_GAIN) if options.replan else None,
    )  # fmt: skip
    return report
