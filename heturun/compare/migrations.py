"""Migrations of what earlier releases have measured. `storage.py` applies them, so a report knows only today's form.

A comparison that continues is written and read again, so each migration leaves its own result unchanged.
"""

import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from heturun.compare.launcher_options import without_env_values
from heturun.compare.metrics import RunMetrics
from heturun.compare.results import Comparison, Result
from pipeline.core.warnings_file import NOT_COMPRESSED
from pipeline.sync.registry import DRIFT, MIXING, SERVED

WITHOUT_TOTALS = (
    "measured by heturun 0.5.0 or earlier, which could miss time and samples of asynchronous runs; use another --out"
)
WITHOUT_REPLIES = "measured by heturun 0.6.0 or earlier, which did not count the bytes that parameter servers send"
WRITER_ENDED = "JsonLines of this run ends here"  # the only sign of a gap in the results of release 0.7.0


def migrate_figures(figures: RunMetrics) -> RunMetrics:
    """Return the metrics of a run of any release in today's form."""
    settings = dict(figures.settings)
    synchroniser = settings.get("synchroniser")
    if "layout" in settings:
        settings["layout"] = _with_current_plurals(str(settings["layout"]))
    weight_lag = figures.weight_lag and _with_current_plurals(figures.weight_lag)
    has_replicas = not settings.get("layout", "").endswith(" 1 pipeline")
    if not weight_lag and has_replicas and synchroniser in MIXING:  # up to 0.11.0, drift was not recorded
        weight_lag = DRIFT
    if synchroniser in SERVED and "flushes_each_batch" not in settings:  # the setting is new in 0.7.0
        figures = _with_warnings(figures, WITHOUT_REPLIES)
    return replace(figures, settings=settings, weight_lag=weight_lag)


def migrate_comparison(values: Mapping[str, Any], log_of: Callable[[Result], str]) -> Comparison:
    """Return the comparison in a results.json of any release; raises as `Comparison.from_values` does."""
    comparison = Comparison.from_values(values)
    results = []
    for result in comparison.results:
        figures = migrate_figures(result.figures)
        if not result.version and not figures.uncompressed:  # up to 0.8.0, that warning stayed in the log
            figures = _with_warnings(figures, *NOT_COMPRESSED.findall(log_of(result)))
        if not result.version and comparison.command and result.is_complete and figures.trained_s is None:
            figures = _with_warnings(figures, WITHOUT_TOTALS)
        if not figures.gaps and any(WRITER_ENDED in warning for warning in figures.warnings):
            last_step = max((validation.step or 0 for validation in figures.validations), default=0)
            figures = replace(figures, gaps=((last_step, last_step + 1),))
        results.append(replace(result, figures=figures))
    comparison = replace(comparison, results=tuple(results))
    if comparison.command and "typed" not in values:
        comparison = replace(comparison, typed=(_equivalent_command(comparison),))
    return comparison


def _with_warnings(figures: RunMetrics, *warnings: str) -> RunMetrics:
    return replace(figures, warnings=tuple(dict.fromkeys((*figures.warnings, *warnings))))


def _with_current_plurals(stored: str) -> str:
    """Return a text with today's plurals.

    >>> _with_current_plurals("2 stage(s) x 1 pipeline(s)")
    '2 stages x 1 pipeline'
    """
    return re.sub(r"(\S+) (\w+)\(s\)", lambda match: match[0][:-3] + "s" * (match[1] != "1"), stored)


def _equivalent_command(comparison: Comparison) -> tuple[str, ...]:
    """Return arguments that ask for a comparison's trials."""
    trials = [result.trial for result in comparison.all_results]
    words = list(without_env_values(comparison.launcher))
    for variant in dict.fromkeys(trial.variant for trial in trials):
        words += ["--run", f"{variant.label}: {shlex.join(variant.options)}"]
    for hetero in dict.fromkeys(trial.scenario for trial in trials if trial.scenario):
        words += ["--hetero", hetero]
    if comparison.target is not None:
        words += ["--target", str(comparison.target)]
    if comparison.stops_at_target:
        words.append("--stop-at-target")
    if comparison.steps:
        words += ["--steps", str(comparison.steps)]
    words += ["--warmup", str(comparison.warmup), "--rounds", str(comparison.rounds)]
    return (*words, "--", *comparison.command)
