"""The HTML report of a comparison: one self-contained file with embedded charts, light or dark."""

from __future__ import annotations

import shlex
import struct
from base64 import b64encode
from collections.abc import Mapping, Sequence
from html import escape
from typing import NamedTuple

from heturun.compare.charts import DPI, VALIDATION
from heturun.compare.launcher_options import without_env_values
from heturun.compare.notes import Notes
from heturun.compare.results import Comparison
from heturun.compare.table import MISSING, RUN_COLUMNS, TARGET_COLUMNS, Aggregate, Column, table_cells

STYLE = """
:root { color-scheme: light dark; --ground: #ffffff; --ink: #24292f; --faint: #66707a; --line: #d9dee3; }
@media (prefers-color-scheme: dark) {
  :root { --ground: #16191d; --ink: #d6dbe1; --faint: #98a2ac; --line: #343a41; }
}
body { max-width: 84rem; margin: 2rem auto; padding: 0 1rem; font: 16px/1.5 system-ui, sans-serif;
       background: var(--ground); color: var(--ink); }
h1 { font-size: 1.5rem; } h2 { font-size: 1.2rem; margin-top: 2.5rem; }
h3 { font-size: 1.05rem; margin: 1.8rem 0 .4rem; } ul { margin: 0; } li { overflow-wrap: anywhere; }
.partial { padding: .5rem .8rem; border-left: .3rem solid #f58518; font-weight: 600; }
.conclusion { font-size: 1.1rem; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; font-size: .85rem; font-variant-numeric: tabular-nums; }
th, td { padding: .35rem .4rem; border-bottom: 1px solid var(--line); text-align: left; vertical-align: top; }
th.number, td.number { text-align: right; }
td:last-child:not(.number) { min-width: 18rem; }
img { display: block; max-width: 100%; height: auto; margin: 1rem 0; }
dl, details, pre { color: var(--faint); font-size: .85rem; }
dt { float: left; clear: left; margin-right: .6rem; font-weight: 600; } dd { margin: 0; }
pre { white-space: pre-wrap; }
"""
PIXELS_PER_INCH = 110  # of a chart on the page
ALT = {
    "target": "The validation metric against training time, with the target as a dashed line",
    "speed": "Bar chart of each run's throughput in samples per second",
    "costs": "Bar charts of each run's idle time, sync wait, data sent between replicas and peak memory",
    "losses": "Training loss against training time",
    "traffic": "Training loss against data sent between replicas",
}


class Chart(NamedTuple):
    """A chart as PNGs for the light and the dark theme."""

    light: bytes
    dark: bytes


class Section(NamedTuple):
    """One comparison in the report. `charts` are named as by `draw_charts`."""

    heading: str
    comparison: Comparison
    aggregates: Sequence[Aggregate]
    notes: Notes
    charts: Mapping[str, Chart]
    data_files: Sequence[str]


def page(sections: Sequence[Section]) -> str:
    """Return the HTML report, which needs no other file, network access or script."""
    body = "\n".join(map(_section, sections))
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>heturun compare</title>\n<style>{STYLE}</style>\n</head>\n<body>\n"
        f"<h1>Comparison of training runs</h1>\n{body}\n</body>\n</html>\n"
    )


def _section(section: Section) -> str:
    columns, _ = table_cells(section.aggregates)
    meanings = [
        f"<dt>{escape(column.title)}</dt><dd>{escape(column.meaning)}</dd>" for column in columns if column.meaning
    ]
    meanings.append(f"<dt>{MISSING}</dt><dd>not measured, or not defined for this run</dd>")
    notes = section.notes
    charts = section.charts
    validation_charts = [_chart(name, charts) for name in charts if name.startswith(VALIDATION)]
    parts = [
        f"<h2>{escape(section.heading)}</h2>" if section.heading else "",
        f'<p class="partial">{escape(notes.partial)}</p>' if notes.partial else "",
        *(f'<p class="conclusion">{escape(sentence)}</p>' for sentence in notes.conclusions),
        *(f"<p>{escape(sentence)}</p>" for sentence in (*notes.setups, *notes.caveats)),
        *(_list(heading, lines) for heading, lines in notes.lists.items()),
        _part("Time to the target", _table(section.aggregates, TARGET_COLUMNS), _chart("target", charts)),
        _part("The whole runs", _table(section.aggregates, RUN_COLUMNS), _chart("speed", charts)),
        _part("Validation", *validation_charts),
        _part("Training loss", _chart("losses", charts), _chart("traffic", charts)),
        _part("Costs", _chart("costs", charts)),
        f"<p>The data of the curves are in {' and '.join(section.data_files)}.</p>" if section.data_files else "",
        f"<details><summary>What the columns mean</summary><dl>{''.join(meanings)}</dl></details>",
        _method(section.comparison),
    ]
    return "\n".join(part for part in parts if part)


def _list(heading: str, lines: Sequence[str]) -> str:
    if not lines:
        return ""
    items = "".join(f"<li>{escape(line)}</li>" for line in lines)
    return f"<h3>{heading}</h3><ul>{items}</ul>"


def _part(heading: str, *contents: str) -> str:
    if not any(contents):
        return ""
    return "\n".join([f"<h3>{heading}</h3>", *contents])


def _table(aggregates: Sequence[Aggregate], wanted: Sequence[Column]) -> str:
    columns, rows = table_cells(aggregates, wanted)
    if not set(columns) & set(wanted):
        return ""
    kinds = [' class="number"' if column.numbers else "" for column in columns]
    head = "".join(f"<th{kind}>{escape(column.title)}</th>" for kind, column in zip(kinds, columns, strict=True))
    body = "\n".join(
        f"<tr>{''.join(f'<td{kind}>{escape(cell)}</td>' for kind, cell in zip(kinds, row, strict=True))}</tr>"
        for row in rows
    )
    return f'<div class="wide"><table>\n<thead><tr>{head}</tr></thead>\n<tbody>\n{body}\n</tbody></table></div>'


def _chart(name: str, charts: Mapping[str, Chart]) -> str:
    if name not in charts:
        return ""
    light, dark = (f"data:image/png;base64,{b64encode(png).decode('ascii')}" for png in charts[name])
    source = f'<source media="(prefers-color-scheme: dark)" srcset="{dark}">'
    alt = ALT.get(name) or f"Validation {name.removeprefix(VALIDATION)} against training time, epochs and data sent"
    (pixels,) = struct.unpack(">I", charts[name].light[16:20])  # the width in a PNG's header
    width = pixels * PIXELS_PER_INCH // DPI
    return f'<picture>{source}<img alt="{escape(alt)}" width="{width}" src="{light}"></picture>'


def _method(comparison: Comparison) -> str:
    """Return the commands that reproduce the comparison."""
    if not comparison.command:
        return ""
    variants = {result.trial.variant: 0 for result in comparison.all_results}
    lines = [f"heturun {shlex.join([*without_env_values(comparison.launcher), '--', *comparison.command])}"]
    lines += [f"    {variant.label}: {shlex.join(variant.options)}" for variant in variants]
    rounds = max((result.trial.round for result in comparison.all_results), default=0)
    summary = f"{rounds} round(s) of {comparison.steps} measured steps after {comparison.warmup} warm-up steps."
    if not comparison.steps:
        summary = f"{rounds} round(s) of the whole command."
    if comparison.target is not None:
        summary += escape(f" Each round has its own seed. The target is {comparison.target}.")
    if comparison.stops_at_target:
        summary += " A trial stops there."
    commands = escape("\n".join(lines))
    return f"<details><summary>How it was measured</summary><p>{summary}</p><pre>{commands}</pre></details>"
