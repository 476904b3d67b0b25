"""Search for the placement, partition, schedule and synchroniser that reach a trained model soonest."""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Mapping, Sequence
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
from pipeline.core.config.base import FIT
from pipeline.core.extra_arguments import USER_ARGS
from pipeline.core.registry import RegistryEntry, load
from pipeline.core.startup import pause_gc
from pipeline.errors import UserError
from pipeline.sync.registry import ALLREDUCE

if TYPE_CHECKING:
    from heturun.launch.cluster_config import Cluster
    from pipeline.placement import AvailableDevice

USAGE = "heturun plan (-c FILE.yml | -w N) [--profile FILE] [options] -- python3 train_resnet.py ..."
EPILOG = """COMMAND is the training command to plan for; nothing is started. Its global batch, --pipeline,
--sync, --compressor and mean --microbatches are kept if given, and searched otherwise. Profiles come from
`heturun profile`; several at different batch sizes improve the estimates. For devices that were not profiled,
set a relative speed in the cluster file:

  gpus: [{name: V100, memory_gb: 16, speed: 1.5}]
"""
PLANNER = RegistryEntry(entry_point="pipeline.analysis.plan:propose", help="loaded lazily: imports torch")
OUT = Path("out/plan.py")


def main(argv: Sequence[str]) -> int:
    """Print the best plans and the command that runs the first."""
    parser = subcommand_parser("plan", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("-c", "--config", type=Path, metavar="FILE.yml", help="plan for the hosts of this cluster file")
    add("-w", "--workers", type=int, metavar="N", help="plan for N workers on this machine")
    add(
        "--profile",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="output of heturun profile; repeatable (default: the command's --profile)",
    )
    add("--out", type=Path, default=OUT, metavar="FILE.py", help=f"output file for the layouts (default: {OUT})")
    add_trainer_option(parser)
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND...", help="the training command, with its options")
    options = parser.parse_args(argv)
    cluster = cluster_from_options(options)
    if cluster is None:
        raise UserError("no hosts given; use -c FILE.yml, or -w N for N workers on this machine")
    typed = without_dashes(options.command)
    command = worker_command(options, typed)
    report, best, variables = planned_command(
        cluster, command, profiles=options.profile, out=options.out, tries_codecs=True
    )
    where = ["-c", str(options.config)] if options.config else ["-w", str(options.workers)]
    where += [word for variable in variables for word in ("--env", variable)]
    if options.trainer:
        where.append("--trainer")
    # Show the program as it was typed, without the interpreter or the entry point that heturun inserts.
    arguments_at = require_training_script(command, to="plan").position + 1
    inserted = len(command) - len(typed)
    best = [*typed[: arguments_at - inserted], *best[arguments_at:]]
    print(f"{report}\n\n    {shlex.join(['heturun', *where, *best])}")
    return 0


def planned_command(
    cluster: Cluster,
    command: Sequence[str],
    *,
    env: Mapping[str, str] = os.environ,
    profiles: Sequence[Path] = (),
    out: Path = OUT,
    threads: bool = False,
    keeps_sync: bool = False,
    tries_codecs: bool = False,
) -> tuple[str, list[str], list[str]]:
    """Return the report on the best plans, and the best plan's training command and variables (NAME=VALUE).

    `keeps_sync`: do not search for a synchroniser, since the commands of hosts that join would lack it.
    `tries_codecs`: also propose a compressed all-reduce, which only a user who reads the plan may turn on.
    """
    from heturun.launch.script_options import ScriptOptions, script_flags, without_layout_flags

    script = require_training_script(command, to="plan")
    at = script.position
    flags = script_flags(script, command, env)
    script_options = ScriptOptions.parse([*command[: at + 1], *flags], {})
    if keeps_sync and script_options.synchroniser == ALLREDUCE and not script_options.kvstore:
        flags += ["--sync", ALLREDUCE]
    pause_gc()  # while torch is imported; parsing the script's arguments resumes it
    report, arguments = load(PLANNER)(
        script,
        flags,
        available_devices(cluster),
        profiles=profiles,
        out=out,
        threads=threads,
        tries_codecs=tries_codecs,
    )
    if script.uses_trainer:
        return (
            report,
            [*without_layout_flags(command)[0], *without_layout_flags([*command[: at + 1], *arguments])[1]],
            [],
        )
    if FIT in script.tasks and not script.api_call().reads_command_line:
        return report, list(command), [f"{USER_ARGS}={shlex.join(arguments)}"]
    return report, [*command[: at + 1], *arguments], []


def available_devices(cluster: Cluster) -> list[AvailableDevice]:
    """List each host's GPUs, up to its worker count; a host without GPUs offers its CPU once per worker."""
    from pipeline.placement import AvailableDevice, rcpu, rgpu

    devices = []
    for node in cluster.nodes:
        if node.cards:
            devices += [
                AvailableDevice(rgpu(node.host, at), *card) for at, card in enumerate(node.cards[: node.workers])
            ]
        else:
            devices += [AvailableDevice(rcpu(node.host, at)) for at in range(node.workers)]
    return devices
