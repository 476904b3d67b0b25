"""The HTML report of a comparison: one self-contained file with embedded charts, light or dark."""

import struct
from base64 import b64encode
from collections import defaultdict
from collections.abc import Mapping, Sequence
from html import escape
from typing import NamedTuple

from heturun.compare.charts import DPI, METRIC_NAMES, TIME_TO_TARGET, VALIDATION, describe_target
from heturun.compare.notes import Notes
from heturun.compare.results import Comparison
from heturun.compare.scenarios import scenario_title
from heturun.compare.sweep import ideal_speeds, sweep_axis
from heturun.compare.table import MISSING, RUN, RUN_COLUMNS, TARGET_COLUMNS, Aggregate, Column, table_cells
from heturun.launch.process_plan import shown
from pipeline.core.version import VERSION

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
th.scenario { padding-top: .9rem; }
td:first-child { min-width: 8rem; }
figure { margin: 1.2rem 0; }
img { display: block; max-width: 100%; height: auto; }
figcaption, .legend { max-width: 76rem; margin-top: .5rem; color: var(--faint); font-size: .85rem; }
pre { white-space: pre-wrap; overflow-wrap: anywhere; font-size: .85rem; }
"""
PIXELS_PER_INCH = 110  # size of a chart on the page
COMPARED_BARS = ("speed", TIME_TO_TARGET)  # the charts whose bars have ranges and factors
SUBJECTS = {
    "speed": "Throughput after the warm-up",
    "target": "The target's metric against training time; the dashed line is the target",
    "costs": "Total cost of each run",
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
    notes = section.notes
    aggregates = section.aggregates
    names = ["speed", TIME_TO_TARGET, "target", *(name for name in section.charts if name.startswith(VALIDATION))]
    drawn = [name for name in (*names, "losses", "traffic", "costs") if name in section.charts]
    figures = defaultdict(str, {name: _figure(number, name, section) for number, name in enumerate(drawn, 1)})
    parts = [
        f"<h2>{escape(section.heading)}</h2>" if section.heading else "",
        f'<p class="partial">{escape(notes.partial)}</p>' if notes.partial else "",
        figures["speed"],
        *(f'<p class="conclusion">{escape(sentence)}</p>' for sentence in notes.conclusions),
        *(f"<p>{escape(sentence)}</p>" for sentence in (*notes.setups, *notes.caveats)),
        *(_list(heading, lines) for heading, lines in notes.lists.items()),
        _part("Time to the target", _table(aggregates, TARGET_COLUMNS), figures[TIME_TO_TARGET], figures["target"]),
        _part("Whole runs", _table(aggregates, RUN_COLUMNS)),
        _part("Validation", *(figures[name] for name in drawn if name.startswith(VALIDATION))),
        _part("Training loss", figures["losses"], figures["traffic"]),
        _part("Costs", figures["costs"]),
        _part("How it was measured", _method(section.comparison), _data_files(section.data_files)),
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
    """Return a table with a heading for each scenario, followed by a legend of its columns."""
    columns, rows = table_cells(aggregates, (RUN, *wanted))
    if len(columns) < 2:
        return ""
    kinds = [' class="number"' if column.numbers else "" for column in columns]
    head = "".join(f"<th{kind}>{escape(column.title)}</th>" for kind, column in zip(kinds, columns, strict=True))
    lines = []
    scenario = ""
    for aggregate, row in zip(aggregates, rows, strict=True):
        if aggregate.scenario != scenario:
            scenario = aggregate.scenario
            lines.append(
                f'<tr><th class="scenario" colspan="{len(columns)}">{escape(scenario_title(scenario))}</th></tr>'
            )
        cells = "".join(f"<td{kind}>{escape(cell)}</td>" for kind, cell in zip(kinds, row, strict=True))
        lines.append(f"<tr>{cells}</tr>")
    body = "\n".join(lines)

    meanings = {column.title: column.meaning for column in columns if column.meaning}
    if any(MISSING in row for row in rows):
        meanings[MISSING] = "not measured, or not defined for this run"
    legend = " ".join(f"<b>{escape(title)}</b>: {escape(meaning)}." for title, meaning in meanings.items())
    table = f"<table>\n<thead><tr>{head}</tr></thead>\n<tbody>\n{body}\n</tbody></table>"
    return f'<div class="wide">{table}</div>\n<p class="legend">{legend}</p>'


def _figure(number: int, name: str, section: Section) -> str:
    chart = section.charts[name]
    light, dark = (f"data:image/png;base64,{b64encode(png).decode('ascii')}" for png in chart)
    source = f'<source media="(prefers-color-scheme: dark)" srcset="{dark}">'
    subject, *details = _caption(name, section)
    (pixels,) = struct.unpack(">I", chart.light[16:20])  # the width in a PNG's header
    image = f'<img alt="{escape(subject)}" width="{pixels * PIXELS_PER_INCH // DPI}" src="{light}">'
    caption = f"<b>Figure {number}.</b> {escape(' '.join([subject, *details]))}"
    return f"<figure><picture>{source}{image}</picture><figcaption>{caption}</figcaption></figure>"


def _caption(name: str, section: Section) -> list[str]:
    """Return the sentences of a chart's caption; the first says what it shows."""
    first = section.aggregates[0]
    metric = name.removeprefix(VALIDATION)
    subject = SUBJECTS.get(name)
    has_final_values = any(row.to_target and row.to_target.final_values for row in section.aggregates)
    if name == TIME_TO_TARGET and first.to_target is not None:
        subject = f"Training time until validation reaches {describe_target(first.to_target.target, first.units)}"
    elif subject is None:
        subject = f"Validation {METRIC_NAMES.get(metric, metric)} against training time, epochs and data sent"
    elif name == "speed" and has_final_values:
        subject += ", and the target's metric at the last validation"
    sentences = [f"{subject}."]
    is_sweep = name == "speed" and sweep_axis(section.aggregates) is not None
    if is_sweep and ideal_speeds(section.aggregates):
        sentences.append("The ideal line scales the first run's speed on the fewest devices by the number of devices.")
    if section.comparison.is_simulated:
        return [f"{subject.removesuffix(' after the warm-up')}, simulated.", *sentences[1:]]

    rounds = section.comparison.rounds
    repeats = f"{rounds} rounds" if first.to_target is None else f"{rounds} seeds"
    if rounds == 1:
        sentences.append("Each run was measured once.")
    elif is_sweep:
        sentences.append(f"A marker is the median of up to {repeats}, and its error bar shows their range.")
    elif name in COMPARED_BARS:
        mark = "A bar or dot" if name == "speed" and has_final_values else "A bar"
        sentences.append(f"{mark} is the median of up to {repeats}, and its error bar shows their range.")
    elif name == "costs":
        sentences.append(f"A bar is the median of up to {repeats}.")
    else:
        sentences.append(f"A line is the median of up to {repeats}, and its band shows their range.")
    results = section.comparison.all_results
    if len(results) == rounds * len(section.aggregates) and all(result.is_complete for result in results):
        sentences[-1] = sentences[-1].replace("up to ", "")
    if name in COMPARED_BARS and not is_sweep:
        first_labels = {row.scenario: row.label for row in reversed(section.aggregates)}
        base = first.label if len(set(first_labels.values())) == 1 else "the first run of its scenario"
        sentences.append(f"A factor is a run's speed-up over {base}, computed within each round.")
    if name == TIME_TO_TARGET:
        sentences.append(
            "A run has no factor if it or the baseline missed the target in a round, or if validation was too "
            "infrequent to determine which reached it first."
        )
    if any(aggregate.figures.uncompressed for aggregate in section.aggregates):
        mark = "A hatched bar" if name in (*COMPARED_BARS, "costs") else "A dotted line"
        sentences.append(f"{mark} is a run whose compressor did nothing.")
    return sentences


def _data_files(names: Sequence[str]) -> str:
    return f"<p>The data of the curves are in {' and '.join(names)}.</p>" if names else ""


def _method(comparison: Comparison) -> str:
    """Return the commands that reproduce the comparison, and the versions that have run them."""
    sentences = []
    if comparison.command and not comparison.is_simulated:
        rounds = "1 round" if comparison.rounds == 1 else f"{comparison.rounds} rounds"
        length = "the whole command"
        if comparison.steps:
            length = f"{comparison.steps} measured steps after {comparison.warmup} warm-up steps"
        sentences.append(f"{rounds} of {length}.")
        if comparison.target is not None or (comparison.is_simulated and comparison.rounds > 1):
            sentences.append("Each round has its own seed.")
        if comparison.stops_at_target:
            sentences.append("A trial stops at the target.")
        ended = [result for result in comparison.results if result.has_ended]
        if versions := dict.fromkeys(result.version or "0.8.0 or earlier" for result in ended):
            sentences.append(f"Measured with heturun {' and '.join(versions)}.")
    sentences.append(f"This page was generated by heturun {VERSION}.")
    lines = "".join(f"<pre>heturun compare {escape(shown(arguments))}</pre>" for arguments in comparison.typed)
    return f"{lines}<p>{escape(' '.join(sentences))}</p>"
