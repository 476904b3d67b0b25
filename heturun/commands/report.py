"""Build an HTML report from the output of `heturun compare` or of training runs."""

from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from pipeline.errors import UserError

USAGE = "heturun report DIR... [--out DIR]"
EPILOG = """Each DIR is the output of `heturun compare`, a directory of such outputs, or the output of a training run:
its summary.json (--out), its --metrics file (*.jsonl) or its printed log (*.log, *.txt). One such file works too.
Training runs are shown in one table, labelled with their paths.
"""


def main(argv: Sequence[str]) -> int:
    """Write the report and print its path."""
    parser = subcommand_parser("report", usage=USAGE, about=__doc__, epilog=EPILOG)
    parser.add_argument("places", nargs="+", type=Path, metavar="DIR", help="the output to report on")
    parser.add_argument("--out", type=Path, metavar="DIR", help="output directory (default: the input directory)")
    options = parser.parse_args(argv)

    from heturun.compare.storage import find_comparisons, load_standalone_runs, read_comparison, write_report

    missing = next((place for place in options.places if not place.exists()), None)
    if missing is not None:
        raise UserError(f"{missing}: no such file or directory; pass the output of heturun compare or of a run")
    comparison_by_place = {
        directory: read_comparison(directory)
        for place in options.places
        for directory in find_comparisons(place) or [place]
    }
    standalone = [place for place, comparison in comparison_by_place.items() if comparison is None]
    comparisons = {
        str(place): comparison for place, comparison in comparison_by_place.items() if comparison is not None
    }
    if standalone:
        comparisons["Runs" if comparisons else ""] = load_standalone_runs(standalone)
    if len(comparisons) == 1:
        comparisons = {"": next(iter(comparisons.values()))}
    out = options.out or (options.places[0] if len(options.places) == 1 and options.places[0].is_dir() else None)
    if out is None:
        raise UserError("--out DIR is required when the input is a file or there are several inputs")
    print(write_report(out, comparisons))
    return 0
