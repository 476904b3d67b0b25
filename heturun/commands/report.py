"""heturun report DIR...: makes the page of comparisons again, or of any training runs, from what they left behind."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from pipeline.errors import UserError

USAGE = "heturun report DIR... [--out DIR]"
EPILOG = """a DIR is what heturun compare wrote, or has several such folders in it, or holds the logs of a training run:
summary.json (--out), the file of --metrics (*.jsonl), or what it printed (*.log, *.txt); such a file will do, too. Runs
without a comparison stand in one table, under the names of their folders.
"""


def main(words: Sequence[str]) -> int:
    """Writes the page; a `UserError` where there is nothing to show."""
    parser = subcommand_parser("report", usage=USAGE, about=__doc__, epilog=EPILOG)
    parser.add_argument("places", nargs="+", type=Path, metavar="DIR")
    parser.add_argument("--out", type=Path, metavar="DIR", help="where the page goes (default: the DIR, if it is one)")
    options = parser.parse_args(words)

    from heturun.compare.storage import find_comparisons, load_standalone_runs, read_comparison, write_report

    missing = next((place for place in options.places if not place.exists()), None)
    if missing is not None:
        raise UserError(f"{missing}: no such folder; give what heturun compare --out, or a training run, has written")
    found = {each: read_comparison(each) for place in options.places for each in find_comparisons(place) or [place]}
    plain = [place for place, comparison in found.items() if comparison is None]
    comparisons = {str(place): comparison for place, comparison in found.items() if comparison is not None}
    if plain:
        comparisons["Runs" if comparisons else ""] = load_standalone_runs(plain)
    if len(comparisons) == 1:
        comparisons = {"": next(iter(comparisons.values()))}
    out = options.out or (options.places[0] if len(options.places) == 1 and options.places[0].is_dir() else None)
    if out is None:
        raise UserError("--out: where is the page of several to go? give --out DIR")
    print(write_report(out, comparisons))
    return 0
