"""Folders: what a training run has left in one, and what a comparison keeps and shows in its own.

OUT/results.json    all figures: what an interrupted comparison goes on from
    index.html      the page, which needs none of the others
    table.md, speed.png, costs.png, losses.png, traffic.png
    trials/001 ...  the output of every trial: log.txt, metrics.jsonl, summary.json, tensorboard/
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from heturun.compare.charts import DARK, LIGHT, draw_charts
from heturun.compare.html_report import Chart, Section, page
from heturun.compare.metrics import RunMetrics, extract_metrics
from heturun.compare.results import RESULTS_FORMAT, Comparison, Result, Trial
from heturun.compare.table import aggregate_results, markdown
from heturun.compare.variants import Variant
from pipeline.core.io.atomic_write import atomic_replace
from pipeline.core.io.encoding import describe_parse_error, to_json
from pipeline.core.io.file_format import SUMMARY_FORMAT, FormatError, check_format
from pipeline.core.io.markdown import escape_markdown
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError

RESULTS, PAGE, SUMMARY, LOCK = "results.json", "index.html", "summary.json", ".lock"
LOGS = (".log", ".txt", ".out")


@contextmanager
def lock_directory(out: Path) -> Iterator[None]:
    """One comparison at a time: each keeps all results in mind, and would write over those of another.

    Raises:
        UserError: there is another, or the folder cannot be written.
    """
    try:
        out.mkdir(parents=True, exist_ok=True)
        lock = (out / LOCK).open("w")
    except OSError as error:
        raise UserError(f"--out {out}: cannot be written ({error.strerror})") from None
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # which ends with this process, however that ends
        except BlockingIOError:
            raise UserError(
                f"--out {out}: another heturun compare writes there; wait for its end, or give this one another folder"
            ) from None
        yield


def read_run(place: Path, *, warmup: int, threads: bool = False) -> RunMetrics:
    """The figures of a run that left its logs in this folder, or in this one file; `threads`: its workers were some.

    Raises:
        UserError: a file cannot be read.
    """
    files = sorted(place.iterdir()) if place.is_dir() else [place]
    events = [event for file in files if file.suffix == ".jsonl" for event in _events(_text(file))]
    summary = next((file for file in files if file.name == SUMMARY), None)
    log = "\n".join(_text(file) for file in files if file.suffix in LOGS and file.is_file())
    try:
        told = None if summary is None else parse_json(_text(summary))
        check_format(told, newest=SUMMARY_FORMAT, file=summary)
        return extract_metrics(events=events, summary=told, log=log, warmup=warmup, peaks=max if threads else sum)
    except FormatError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(f"{place}: its files are not those of a training run ({describe_parse_error(error)})") from None


def _events(text: str) -> Iterator[Mapping[str, Any]]:
    """One per line; a run that was killed leaves half of its last one."""
    for line in text.splitlines():
        try:
            event = parse_json(line)
        except ValueError:
            continue
        if isinstance(event, dict):
            yield event


def _text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        raise UserError(f"{file}: cannot be read ({error.strerror})") from None


def read_comparison(folder: Path) -> Comparison | None:
    """What results.json holds; None where there is none.

    Raises:
        UserError: it is something else.
    """
    file = folder / RESULTS
    if not file.is_file():
        return None
    try:
        values = parse_json(_text(file))
        check_format(values, newest=RESULTS_FORMAT, file=file)
        return Comparison.from_values(values)
    except FormatError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(
            f"{file}: no results of heturun compare ({describe_parse_error(error)}); remove it, or name another folder"
        ) from None


def find_comparisons(folder: Path) -> list[Path]:
    """The folders in this one that hold a comparison each, as `make compare` leaves them; none if it is one itself."""
    return [] if (folder / RESULTS).is_file() else sorted(file.parent for file in folder.glob(f"*/{RESULTS}"))


def load_standalone_runs(places: Sequence[Path]) -> Comparison:
    """Runs of their own, each under the name of its folder or file, as one comparison.

    Raises:
        UserError: one of them has no figures.
    """
    results = []
    for place in places:
        figures = read_run(place, warmup=1)
        if figures == RunMetrics():
            raise UserError(
                f"{place}: no training run; expected {RESULTS}, {SUMMARY}, the file of --metrics (*.jsonl), or a *.log"
            )
        results.append(Result(trial=Trial(Variant(str(place), ()), "", 1), figures=figures, folder=str(place)))
    return Comparison(results=tuple(results))


def save_comparison(folder: Path, comparison: Comparison) -> None:
    """Writes results.json, whole or not at all."""
    with atomic_replace(f"--out {folder}", folder / RESULTS) as unfinished:
        unfinished.write_text(to_json(comparison.to_values(), indent=1) + "\n", encoding="utf-8")


def write_report(folder: Path, comparisons: Mapping[str, Comparison]) -> Path:
    """Writes table, pictures and page of comparisons, by their headings; returns the page.

    Raises:
        UserError: the folder cannot be written.
    """
    sections, tables = [], []
    for number, (heading, comparison) in enumerate(comparisons.items(), 1):
        aggregates = aggregate_results(comparison.results)
        light, dark = draw_charts(aggregates, LIGHT), draw_charts(aggregates, DARK)
        pictures = {name: Chart(light[name], dark[name]) for name in light}
        sections.append(Section(heading, comparison, aggregates, pictures))
        tables.append(
            f"## {escape_markdown(heading)}\n\n{markdown(aggregates)}\n" if heading else f"{markdown(aggregates)}\n"
        )
        for name, picture in pictures.items():
            _write(folder, f"{name}-{number}.png" if len(comparisons) > 1 else f"{name}.png", picture.light)
    _write(folder, "table.md", "\n".join(tables).encode())
    return _write(folder, PAGE, page(sections).encode())


def _write(folder: Path, name: str, content: bytes) -> Path:
    with atomic_replace(f"{folder / name}", folder / name) as unfinished:
        unfinished.write_bytes(content)
    return folder / name
