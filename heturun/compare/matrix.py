"""The summary of a comparison as a matrix of runs by scenarios: for a terminal, as CSV, and as a LaTeX table."""

import math
import re
from collections.abc import Callable, Sequence
from itertools import batched, chain
from operator import attrgetter
from statistics import median
from textwrap import wrap
from typing import NamedTuple

from heturun.compare.csv_files import Cell, csv_text
from heturun.compare.scenarios import scenario_label, scenario_name
from heturun.compare.sweep import sweep_axis
from heturun.compare.table import MISSING, Aggregate, Numbers, run_name, speed_unit, why_no_result

WIDTH = 100  # columns of a terminal
GAP = "   "  # between two scenarios
LONGEST_NAME = 16  # if a scenario's name is longer, the scenarios are numbered, and explained below the matrix
PAGE_CHARACTERS = 64  # digits of 10 points in the 345 points of an article's text, less the margins of a column
COLUMN_GAP = 3  # in such digits
LONGEST_RUN = 26  # a longer label takes several lines
NARROWEST_LEGEND = 40
LATEX = {
    **{sign: f"\\{sign}" for sign in "#$%&_{}"},
    **{"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "|": r"\textbar{}"},
    **{"<": r"\textless{}", ">": r"\textgreater{}", "[": "{[}", "]": "{]}", "*": "{*}", "-": "{-}"},
}


class Quantity(NamedTuple):
    """One of the figures in each scenario's columns."""

    title: str
    value: Callable[[Aggregate], float | None]
    text: Callable[[float], str]

    @classmethod
    def of(
        cls, title: str, value: Callable[[Aggregate], float | None], aggregates: Sequence[Aggregate], digits: int = 3
    ) -> Quantity:
        """Return the quantity with one number of decimals for all these rows."""
        return cls(
            title, value, Numbers.fitted(lambda number: [number(value(row), digits=digits) for row in aggregates])
        )


class Matrix:
    """A row per run, and a column per scenario and quantity."""

    def __init__(self, aggregates: Sequence[Aggregate]) -> None:
        self._aggregates = aggregates
        self._by_place = {(row.label, row.scenario): row for row in aggregates}
        self._runs = list(dict.fromkeys(row.label for row in aggregates))
        self._scenarios = list(dict.fromkeys(row.scenario for row in aggregates))
        self._quantities = _quantities(aggregates)
        self._headings = {scenario: scenario_name(scenario) for scenario in self._scenarios}
        self._is_numbered = any(len(name) > LONGEST_NAME for name in self._headings.values())
        if self._is_numbered:
            self._headings = {scenario: f"scenario {number}" for number, scenario in enumerate(self._scenarios, 1)}

    def for_terminal(self) -> str:
        """Return aligned text. Scenarios that do not fit beside each other continue below."""
        names = _padded(["", "run", *map(self._name, self._runs)], str.ljust)
        blocks = [names]
        for scenario in self._scenarios:
            column = self._terminal_column(scenario)
            if blocks[-1] is not names and len(blocks[-1][0] + GAP + column[0]) > WIDTH:
                blocks.append(names)
            blocks[-1] = [left + GAP + right for left, right in zip(blocks[-1], column, strict=True)]
        tables = ["\n".join(line.rstrip() for line in block if line.strip()) for block in blocks]
        legend = [line for sentence in self._legend() for line in wrap(sentence, WIDTH, subsequent_indent="  ")]
        return "\n\n".join(filter(None, ["\n".join(legend), *tables]))

    def as_csv(self) -> str:
        titles: list[Cell] = ["run"]
        for scenario in self._scenarios:
            titles += [": ".join(filter(None, [scenario_name(scenario), each.title])) for each in self._quantities]
        rows = [titles]
        for run in self._runs:
            rows.append([run])
            for scenario in self._scenarios:
                row = self._by_place.get((run, scenario))
                rows[-1] += [None if row is None else quantity.value(row) for quantity in self._quantities]
        return csv_text(rows)

    def as_latex(self) -> str:
        """Return a `tabular` for the package booktabs: a column per scenario, and the quantities below each other.

        Scenarios that do not fit on a page beside each other continue below, and the legend comes last.
        """
        names = [wrap(self._name(run), LONGEST_RUN) for run in self._runs]
        name_width = max(len(text) for text in (*chain(*names), *(each.title for each in self._quantities)))
        cells = {scenario: [self._cells(run, scenario) for run in self._runs] for scenario in self._scenarios}
        cell_width = max(map(len, (*self._headings.values(), *chain(*chain(*cells.values())))))
        fitting = max(1, (PAGE_CHARACTERS - name_width) // (cell_width + COLUMN_GAP))
        across = math.ceil(len(cells) / math.ceil(len(cells) / fitting))
        lines = ["% Needs \\usepackage{booktabs}.", f"\\begin{{tabular}}{{l{'r' * across}}}", "\\toprule"]
        for block in batched(self._scenarios, across, strict=False):
            if any(block):
                axis = wrap(sweep_axis(self._aggregates) or "scenario", PAGE_CHARACTERS - name_width)
                lines += [f" & \\multicolumn{{{across}}}{{c}}{{{_latex(line)}}} \\\\" for line in axis]
                lines.append(f"\\cmidrule(l){{2-{across + 1}}}")
                lines += [_latex_row(["run", *(self._headings[scenario] for scenario in block)]), "\\midrule"]
            for number, quantity in enumerate(self._quantities):
                lines.append(f"\\emph{{{_latex(quantity.title)}}} \\\\")
                for row, (*first_lines, last_line) in enumerate(name or [""] for name in names):
                    lines += [_latex_row([line]) for line in first_lines]
                    lines.append(_latex_row([last_line, *(cells[scenario][row][number] for scenario in block)]))
                lines.append("\\midrule")
        lines[-1] = "\\bottomrule"
        width = max(NARROWEST_LEGEND, name_width + across * (cell_width + COLUMN_GAP))
        for line in chain(*(wrap(sentence, width) for sentence in self._legend())):
            lines.append(f"\\multicolumn{{{across + 1}}}{{l}}{{\\footnotesize {_latex(line)}}} \\\\")
        return "\n".join([*lines, "\\end{tabular}", ""])

    def _name(self, run: str) -> str:
        """Return a run's label, with the longest of its remarks."""
        return max((run_name(row) for row in self._aggregates if row.label == run), key=len)

    def _cells(self, run: str, scenario: str) -> list[str]:
        row = self._by_place.get((run, scenario))
        if row is None:
            return [""] * len(self._quantities)
        cells = []
        for quantity in self._quantities:
            value = quantity.value(row)
            cells.append(MISSING if value is None else quantity.text(value))
        if row.figures.samples_per_s is None:
            cells[0] = why_no_result(row)
        elif row.figures.is_unfinished:
            cells[0] += " so far"
        return cells

    def _terminal_column(self, scenario: str) -> list[str]:
        """Return the lines of one scenario, which have equal lengths."""
        rows = [[quantity.title for quantity in self._quantities], *(self._cells(run, scenario) for run in self._runs)]
        columns = [_padded(column, str.rjust) for column in zip(*rows, strict=True)]
        lines = [" ".join(cells) for cells in zip(*columns, strict=True)]
        heading = self._headings[scenario]
        return _padded([f" {heading} ".center(len(lines[0]), "-") if heading else "", *lines], str.rjust)

    def _legend(self) -> list[str]:
        sentences = []
        if self._is_numbered:
            sentences += [f"{text.capitalize()}: {scenario_label(key)}." for key, text in self._headings.items()]
        if any(len(row.speeds) > 1 for row in self._aggregates):
            sentences.append("Figures are medians over the rounds; a factor is the median of the rounds' own factors.")
        return sentences


def _quantities(aggregates: Sequence[Aggregate]) -> list[Quantity]:
    """Return the speed, the factor over the first run, and the first measure of quality that any run has."""
    first = aggregates[0]
    quantities = [
        Quantity.of(speed_unit(first).name, attrgetter("figures.samples_per_s"), aggregates),
        Quantity("factor", attrgetter("speed_up"), "{:.2f}x".format),
    ]
    qualities = [
        Quantity.of("val. loss", attrgetter("figures.validation"), aggregates),
        Quantity.of("loss", attrgetter("loss"), aggregates),
        Quantity.of("progress", attrgetter("figures.progress"), aggregates),
    ]
    if first.to_target is not None:
        metric = first.to_target.target.metric
        qualities.insert(0, Quantity.of(first.units.of_metric(metric).after(metric), _final_value, aggregates, 4))
    known = [each for each in qualities if any(each.value(row) is not None for row in aggregates)]
    return quantities + known[:1]


def _final_value(row: Aggregate) -> float | None:
    if row.to_target is None or not row.to_target.final_values:
        return None
    values = row.to_target.final_values
    if any(map(math.isnan, values)):
        return math.nan
    return median(values) / row.units.of_metric(row.to_target.target.metric).size


def _padded(cells: Sequence[str], justify: Callable[[str, int], str]) -> list[str]:
    width = max(map(len, cells))
    return [justify(cell, width) for cell in cells]


def _latex(text: str) -> str:
    """Return LaTeX that prints `text` literally, on one line."""
    return "".join(LATEX.get(sign, sign) for sign in re.sub(r"\s+", " ", text))


def _latex_row(cells: Sequence[str]) -> str:
    return " & ".join(map(_latex, cells)) + " \\\\"
