"""heturun plan: finds devices, stages, cut, schedule and synchroniser with which a model trains fastest."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from heturun.commands.parser import cluster_from_options, require_training_script, subcommand_parser, without_dashes
from pipeline.core.registry import RegistryEntry, load
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.launch.cluster_config import Cluster
    from pipeline.placement import AvailableDevice

USAGE = "heturun plan (-c FILE.yml | -w N) [--profile FILE] [options] -- python3 train_resnet.py ..."
EPILOG = """The command is the training to come; nothing is started. What it says of --pipeline, --microbatches and
--sync is kept, the rest is searched. FILE is what heturun profile has measured; several, with other batch sizes, tell
more of micro-batches. Devices that it does not know have a speed in the cluster file:

  gpus: [{name: V100, memory_gb: 16, speed: 1.5}]
"""
PLANNER = RegistryEntry(home="pipeline.analysis.plan:propose", help="needs torch, which heturun does not")
OUT = Path("out/plan.py")


def main(words: Sequence[str]) -> int:
    """Prints the best plans, and the command that runs the first."""
    parser = subcommand_parser("plan", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("-c", "--config", type=Path, metavar="FILE.yml", help="cluster file: the devices that may be used")
    add("-w", "--workers", type=int, metavar="N", help="without -c: N workers on this machine")
    add("--profile", type=Path, action="append", default=[], metavar="FILE", help="default: the command's --profile")
    add("--out", type=Path, default=OUT, metavar="FILE.py", help=f"where the layouts go (default: {OUT})")
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND...", help="what would be run, with its own options")
    options = parser.parse_args(words)
    cluster = cluster_from_options(options)
    if cluster is None:
        raise UserError("on which machines? give either -c FILE.yml, or -w N for N workers on this one")
    command = without_dashes(options.command)
    said, best = planned_command(cluster, command, profiles=options.profile, out=options.out)
    where = ["-c", str(options.config)] if options.config else ["-w", str(options.workers)]
    print(f"{said}\n\n    {shlex.join(['heturun', *where, *best])}")
    return 0


def planned_command(
    cluster: Cluster, command: Sequence[str], *, profiles: Sequence[Path] = (), out: Path = OUT
) -> tuple[str, list[str]]:
    """What is to be said of the best plans for this training, and the command that does as the first one says."""
    script = require_training_script(command, to="plan")
    at = script.position
    said, words = load(PLANNER)(script.path, command[at + 1 :], available_devices(cluster), profiles=profiles, out=out)
    return said, [*command[: at + 1], *words]


def available_devices(cluster: Cluster) -> list[AvailableDevice]:
    """The GPUs of every host, as many as it may have workers; the CPU of one that has none, once for every worker."""
    from pipeline.placement import AvailableDevice, rcpu, rgpu

    offers = []
    for node in cluster.nodes:
        if node.cards:
            offers += [
                AvailableDevice(rgpu(node.host, at), *card) for at, card in enumerate(node.cards[: node.workers])
            ]
        else:
            offers += [AvailableDevice(rcpu(node.host, at)) for at in range(node.workers)]
    return offers
