"""Analyse a run recorded with --trace: who waited for whom, and which change would speed it up most."""

from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from pipeline.core.registry import RegistryEntry, load

USAGE = "heturun trace DIR [OTHER ...]"
EPILOG = """DIR is the --trace directory of a training run. If the hosts share no file system, first copy their files
into one directory. Several runs are shown side by side. Each DIR gets timeline.png and .pdf, and trace.json for
ui.perfetto.dev.
"""
ANALYSER = RegistryEntry(
    entry_point="pipeline.analysis.trace_replay:describe_traces", help="loaded lazily: imports torch"
)


def main(argv: Sequence[str]) -> int:
    """Print the analysis."""
    parser = subcommand_parser("trace", usage=USAGE, about=__doc__, epilog=EPILOG)
    parser.add_argument("folders", nargs="+", type=Path, metavar="DIR", help="the --trace directory of a run")
    folders = parser.parse_args(argv).folders
    print(load(ANALYSER)(folders))
    return 0
