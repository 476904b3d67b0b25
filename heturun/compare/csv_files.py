"""The data behind the curves of a comparison, as CSV: one row per validation, and one per window of training."""

import csv
import io
import math
from collections.abc import Iterable, Sequence

from heturun.compare.results import Result

TRIAL_COLUMNS = ("run", "scenario", "round")
FORMULA_STARTS = ("=", "+", "-", "@", "\t", "\r")  # a spreadsheet would evaluate such a text
Cell = str | float | None


def csv_files(results: Sequence[Result]) -> dict[str, str]:
    """Return the text of each file that has data, by its name without the suffix."""
    metrics: dict[str, None] = {}
    for result in results:
        for validation in result.figures.validations:
            metrics |= dict.fromkeys(validation.metrics)

    validations: list[list[Cell]] = []
    losses: list[list[Cell]] = []
    for result in results:
        trial = (result.trial.variant.label, result.trial.scenario, result.trial.round)
        for validation in result.figures.validations:
            spent = (validation.step, validation.epochs, validation.seconds, validation.samples, validation.sent_bytes)
            validations.append([*trial, *spent, *map(validation.metrics.get, metrics)])
        losses += [[*trial, seconds, loss] for seconds, loss in result.figures.curve]

    files = {}
    if validations:
        columns = (*TRIAL_COLUMNS, "step", "epochs", "trained_s", "trained_samples", "replica_bytes", *metrics)
        files["validation"] = csv_text([columns, *validations])
    if losses:
        files["losses"] = csv_text([(*TRIAL_COLUMNS, "trained_s", "loss"), *losses])
    return files


def csv_text(rows: Iterable[Sequence[Cell]]) -> str:
    """Return the rows as CSV, in which no text is a formula."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(map(_cell, row) for row in rows)
    return text.getvalue()


def _cell(value: Cell) -> str:
    if isinstance(value, str):
        return f"'{value}" if value.startswith(FORMULA_STARTS) else value
    if value is None or math.isnan(value):
        return ""
    return f"{value:.15g}"
