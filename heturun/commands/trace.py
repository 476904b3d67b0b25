"""heturun trace DIR [OTHER]: who waited for whom in a run with --trace DIR, and what would make it faster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from pipeline.core.registry import RegistryEntry, load

USAGE = "heturun trace DIR [OTHER ...]"
EPILOG = """DIR is what train_resnet.py or train_bert.py --trace DIR has filled; where hosts share no folder, copy their
files into one. Several runs stand in columns. Into each DIR go trace.json, for ui.perfetto.dev, and timeline.png.
"""
TELLER = RegistryEntry(home="pipeline.analysis.trace_replay:tell", help="draws, and knows jobs, which heturun does not")


def main(words: Sequence[str]) -> int:
    """Prints what was found; a `UserError` where there is no trace."""
    parser = subcommand_parser("trace", usage=USAGE, about=__doc__, epilog=EPILOG)
    parser.add_argument("folders", nargs="+", type=Path, metavar="DIR")
    print(load(TELLER)(parser.parse_args(words).folders))
    return 0
