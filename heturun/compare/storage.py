"""Files of a comparison, and reading the output directories of training runs.

OUT/results.json    all metrics; an interrupted comparison resumes from it
    index.html      the self-contained report
    speed.png, time-to-target.png, target.png, validation-METRIC.png, losses.png, traffic.png, costs.png, and their PDFs
    panels/         each panel of those charts as a PDF for one column of a paper
    table.md, matrix.csv, matrix.tex, validation.csv, losses.csv
    profiles/       the measurements of the blocks that the trials share
    trials/001 ...  each trial's log.txt, metrics.jsonl, summary.json and tensorboard/; checkpoint/ until it ends
"""

import fcntl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from heturun.compare.charts import DARK, LIGHT, draw_charts, draw_panels
from heturun.compare.csv_files import csv_files
from heturun.compare.html_report import Chart, Section, page
from heturun.compare.matrix import Matrix
from heturun.compare.metrics import IDLE, RunMetrics, extract_metrics
from heturun.compare.migrations import migrate_comparison, migrate_figures
from heturun.compare.notes import Notes
from heturun.compare.records import find_gaps
from heturun.compare.results import RESULTS_FORMAT, Comparison, Result, Trial
from heturun.compare.rounds import trials_of_jobs
from heturun.compare.scenarios import scenario_options
from heturun.compare.table import Aggregate, aggregate_results, markdown
from heturun.compare.variants import Variant
from heturun.launch.credentials import hide_secrets, secrets_in
from pipeline.core.io.atomic_write import atomic_replace
from pipeline.core.io.encoding import describe_parse_error, to_json
from pipeline.core.io.file_format import METRICS_FILE, SUMMARY_FORMAT, FormatError, check_format
from pipeline.core.io.file_status import is_dir, is_file
from pipeline.core.io.markdown import escape_markdown
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.warnings_file import recorded_error
from pipeline.errors import UserError

RESULTS = "results.json"
PAGE = "index.html"
SUMMARY = "summary.json"
LOCK = ".lock"
TRIALS = "trials"
LOGS = (".log", ".txt", ".out")


@contextmanager
def lock_directory(out: Path) -> Iterator[None]:
    """Lock `out` for one comparison; two at once would overwrite each other's results.

    Raises:
        UserError: the directory is locked or not writable.
    """
    try:
        out.mkdir(parents=True, exist_ok=True)
        lock = (out / LOCK).open("w")
    except OSError as error:
        raise UserError(f"--out {out}: cannot be written ({error.strerror})") from None
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # released however this process ends
        except BlockingIOError:
            raise UserError(
                f"--out {out}: another heturun compare is writing to it; wait for it, or choose another directory"
            ) from None
        yield


def read_run(place: Path, *, warmup: int, threads: bool = False, has_finished: bool = False) -> RunMetrics:
    """Read a run's metrics from its output directory or from a single file.

    Args:
        threads: whether its workers were threads.
        has_finished: whether the run is known to have finished. If not, its summary may belong to an earlier job.

    Raises:
        UserError: a file is unreadable or malformed.
    """
    files = _files(place)
    metrics_files = [file for file in files if file.name == METRICS_FILE]
    metrics_files = metrics_files or [file for file in files if file.suffix == ".jsonl"]
    events = [event for file in metrics_files for event in _events(_text(file))]
    summary = next((file for file in files if file.name == SUMMARY), None)
    if place.name == METRICS_FILE and is_file(place.with_name(SUMMARY)):
        summary = place.with_name(SUMMARY)
    log = _log(place)
    try:
        values = None if summary is None else parse_json(_text(summary))
        check_format(values, newest=SUMMARY_FORMAT, file=summary)
        is_unfinished = not has_finished and _is_unfinished(events, values)
        if is_unfinished:
            values = None
        figures = extract_metrics(events=events, summary=values, log=log, warmup=warmup, peaks=max if threads else sum)
        if events:
            validated_at = [update for update, _ in values["validations"]] if values else []
            figures = replace(figures, gaps=find_gaps(events, validated_at))
    except FormatError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(
            f"{place}: does not contain the output of a training run ({describe_parse_error(error)})"
        ) from None
    return replace(migrate_figures(figures), is_unfinished=is_unfinished)


def read_result(trial: Trial, place: Path, *, warmup: int, threads: bool = False, has_finished: bool = False) -> Result:
    """Read the result of a trial or of any other job; the arguments are as for `read_run`."""
    figures = read_run(place, warmup=warmup, threads=threads, has_finished=has_finished)
    why = recorded_error(place) if figures.is_unfinished else ""
    idle = next(iter(IDLE.findall(_log(place))), "")
    return Result(trial=trial, figures=figures, why=why, folder=str(place), idle=idle)


def _files(place: Path) -> list[Path]:
    return sorted(place.iterdir()) if is_dir(place) else [place]


def _log(place: Path) -> str:
    return "\n".join(_text(file) for file in _files(place) if file.suffix in LOGS and is_file(file))


def _is_unfinished(events: Sequence[Mapping[str, Any]], summary: Mapping[str, Any] | None) -> bool:
    """Return whether a job's metrics have no summary that ends where they do."""
    if not any(event.get("event") == "settings" for event in events):
        return False
    if summary is None:
        return not _has_last_epoch(events)
    updates = [event["update"] for event in events if event.get("event") in ("window", "train", "validation", "sent")]
    return bool(summary["curve"]) and updates[-1:] != [summary["curve"][-1][0]]


def _has_last_epoch(events: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the metrics by themselves show that a job has trained and validated to its planned end."""
    last = {event.get("event"): event for event in events}
    settings = last["settings"]
    if "train" not in last:
        return False
    end = last.get("validation", last["train"])
    if end["update"] != last["train"]["update"]:
        return False
    if end["update"] == settings.get("max_steps"):
        return True
    return bool(end.get("trained_epochs", end["epoch"] + 1) == settings.get("epochs"))


def _events(text: str) -> Iterator[Mapping[str, Any]]:
    """Yield one record per line, skipping broken ones: a killed run leaves a partial last line."""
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
    """Read a directory's results.json and the progress of its unfinished trials; return None without that file.

    Raises:
        UserError: the file is malformed.
    """
    file = folder / RESULTS
    if not is_file(file):
        return None
    try:
        values = parse_json(_text(file))
        check_format(values, newest=RESULTS_FORMAT, file=file)
        comparison = migrate_comparison(values, lambda result: _log(trial_directory(folder, result)))
    except FormatError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(
            f"{file}: not a results file of heturun compare ({describe_parse_error(error)}); "
            "remove it, or choose another directory"
        ) from None
    for result in comparison.results:
        directory = trial_directory(folder, result)
        if result.figures.is_unfinished and not result.why and is_dir(directory):
            so_far = read_run(directory, warmup=comparison.warmup, threads=comparison.as_threads)
            comparison = comparison.with_result(replace(result, figures=replace(so_far, is_unfinished=True)))
    return comparison


def trial_directory(out: Path, result: Result) -> Path:
    """Return a trial's directory, wherever the comparison has been moved to."""
    return out / TRIALS / Path(result.folder).name


def find_comparisons(directory: Path) -> list[Path]:
    """Return the subdirectories that hold comparisons; empty if `directory` itself holds a comparison."""
    return [] if is_file(directory / RESULTS) else sorted(file.parent for file in directory.glob(f"*/{RESULTS}"))


def load_standalone_runs(places: Sequence[Path], *, warmup: int = 1) -> Comparison:
    """Combine independent training runs into a comparison, labelled with their paths.

    Raises:
        UserError: a path has no metrics.
    """
    results = []
    for place in dict.fromkeys(places):
        result = read_result(Trial(Variant(str(place), ()), "", 1), place, warmup=warmup)
        if replace(result.figures, warnings=()) == RunMetrics():
            raise UserError(
                f"{place}: no training run found; expected {RESULTS}, {SUMMARY}, a --metrics file (*.jsonl) or a "
                "*.log, as in the --out directory of a job that has started training"
            )
        results.append(result)
    trials = trials_of_jobs({result.folder: result.figures.settings for result in results})
    return Comparison(results=tuple(replace(result, trial=trials[result.folder]) for result in results))


def save_comparison(directory: Path, comparison: Comparison) -> None:
    """Write results.json atomically. If the command has a secret, only its owner may read the file."""
    with atomic_replace(f"--out {directory}", directory / RESULTS) as temporary:
        if _secrets_of(comparison):
            temporary.touch(mode=0o600)
        temporary.write_text(to_json(comparison.to_values(), indent=1) + "\n", encoding="utf-8")


def _secrets_of(comparison: Comparison) -> list[str]:
    """Return the tokens and passwords among the options of a comparison's command and of its runs."""
    commands = [comparison.command, *comparison.typed]
    for result in comparison.all_results:
        commands += [result.trial.variant.options, scenario_options(result.trial.scenario)]
    return [secret for command in commands for secret in secrets_in(command)]


def aggregates_of(comparison: Comparison) -> list[Aggregate]:
    """Return the rows of a comparison's table."""
    return aggregate_results(comparison.all_results, comparison.target, are_stopped=comparison.stops_at_target)


def write_report(directory: Path, comparisons: Mapping[str, Comparison]) -> Path:
    """Write the table, charts, CSV files and HTML report for comparisons, keyed by heading; return the report's path.

    Raises:
        UserError: the directory is not writable.
    """
    sections = []
    tables = []
    secrets = [secret for comparison in comparisons.values() for secret in _secrets_of(comparison)]
    for number, (heading, comparison) in enumerate(comparisons.items(), 1):
        aggregates = aggregates_of(comparison)
        notes = Notes.of(comparison, aggregates)
        suffix = f"-{number}" if len(comparisons) > 1 else ""
        light = draw_charts(aggregates, LIGHT)
        dark = draw_charts(aggregates, DARK)
        charts = {name: Chart(light[name], dark[name]) for name in light}
        data_files = {f"{name}{suffix}.csv": text for name, text in csv_files(comparison.results).items()}
        sections.append(Section(heading, comparison, aggregates, notes, charts, list(data_files)))
        if heading:
            tables.append(f"## {escape_markdown(heading)}\n")
        if notes.partial:
            tables.append(f"{notes.partial}\n")
        tables.append(f"{markdown(aggregates)}\n")
        tables += [f"{paragraph}\n" for paragraph in notes.paragraphs(escape_markdown)]
        for name, chart in charts.items():
            _write(directory, f"{name}{suffix}.png", chart.light)
        for name, pdf in draw_charts(aggregates, LIGHT, "pdf").items():
            _write(directory, f"{name}{suffix}.pdf", pdf)
        for name, pdf in draw_panels(aggregates, charts).items():
            _write(directory / f"panels{suffix}", f"{name}.pdf", pdf)
        if aggregates:
            matrix = Matrix([replace(row, label=hide_secrets(row.label, secrets)) for row in aggregates])
            data_files = data_files | {f"matrix{suffix}.csv": matrix.as_csv(), f"matrix{suffix}.tex": matrix.as_latex()}
        for name, text in data_files.items():
            _write(directory, name, hide_secrets(text, secrets).encode())
    _write(directory, "table.md", hide_secrets("\n".join(tables), secrets).encode())
    return _write(directory, PAGE, hide_secrets(page(sections), secrets).encode())


def _write(directory: Path, name: str, content: bytes) -> Path:
    with atomic_replace(f"{directory / name}", directory / name) as temporary:
        temporary.write_bytes(content)
    return directory / name
