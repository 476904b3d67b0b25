"""Parse a table of numbers as spreadsheets and people write it.

Cells are separated by commas, semicolons or tabs, and may be quoted. Titles above the header, empty rows and columns,
a column of row numbers without a name, and comments after # are skipped. Numbers may have decimal commas or a % sign.
"""

import csv
import math
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from pipeline.core.io.text_files import content_lines
from pipeline.core.limits import quoted, shorten

_THOUSANDS = re.compile(r"[1-9]\d{0,2},\d{3}")  # 1,200 may be 1.2 or 1200
# Spreadsheet errors start with #, but are not comments.
_FAILED_FORMULA = re.compile(r"#(N/A|NV|DIV/0!|NAME\?|[A-Z]{3,7}!)(?=[,;\t\"]|$)", re.MULTILINE)


class NumberTable(NamedTuple):
    """Column names, and rows keyed by line number."""

    header: tuple[str, ...]
    rows: dict[int, tuple[float, ...]]


def parse_table(text: str, *, column: str) -> NumberTable | None:
    """Return the table under the first line that names `column` in any letter case; None if there is no such line.

    >>> parse_table("Speeds\\nTime;speed;\\n;;\\n20;0,4;", column="time")
    NumberTable(header=('Time', 'speed'), rows={4: (20.0, 0.4)})

    Raises:
        ValueError: a row is not numbers, or is ambiguous; the message starts with "line N".
    """
    if failed := _FAILED_FORMULA.search(text):
        number = text.count("\n", 0, failed.start()) + 1
        raise ValueError(f"line {number}: {failed[0]} is a spreadsheet error; replace it with a number")
    lines = content_lines(text)
    parsed_header = _header(lines, column)
    if parsed_header is None:
        return None
    delimiter, names = parsed_header
    skipped = 0 if names[0] else 1  # pandas and R write row numbers there
    rows = {number: cells[skipped:] for number, line in lines if (cells := _cells(line, delimiter, number))}
    _check_decimal_marks(rows)
    header = tuple(names[skipped:])
    return NumberTable(header, {number: _numbers(cells, len(header), number) for number, cells in rows.items()})


def _header(lines: Iterator[tuple[int, str]], column: str) -> tuple[str, list[str]] | None:
    """Consume the lines up to the header, and return its delimiter and cells."""
    for number, line in lines:
        if re.fullmatch(r'[-\d\s.,;"]*', line) and any(map(str.isdigit, line)):
            return None  # data before any header
        for delimiter in ",;\t" if column in line.lower() else "":
            cells = _cells(line, delimiter, number)
            if column in map(str.lower, cells):
                return delimiter, cells
    return None


def _cells(line: str, delimiter: str, number: int) -> list[str]:
    """Return the cells of a line, without trailing empty ones."""
    try:
        cells = [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))]
    except csv.Error as error:
        raise ValueError(f"line {number}: {error}") from None
    while cells and not cells[-1]:
        cells.pop()
    return cells


def _check_decimal_marks(rows: dict[int, list[str]]) -> None:
    """A comma is a decimal mark only if no cell has a point, and some comma cannot separate thousands."""
    commas = [(number, cell) for number, cells in rows.items() for cell in cells if "," in cell]
    if not commas:
        return
    points = any("." in cell for cells in rows.values() for cell in cells)
    if points or all(_THOUSANDS.fullmatch(cell) for _, cell in commas):
        number, cell = commas[0]
        raise ValueError(
            f"line {number}: the comma in {quoted(cell)} is ambiguous; use one decimal mark, and no thousands separator"
        )


def _numbers(cells: Sequence[str], count: int, number: int) -> tuple[float, ...]:
    try:
        row = tuple(float(cell.removesuffix("%").replace(",", ".")) / (100 if "%" in cell else 1) for cell in cells)
    except ValueError:
        row = (math.nan,)
    if not all(map(math.isfinite, row)):
        raise ValueError(f"line {number}: {shorten(','.join(cells))} is not all numeric; every column needs a number")
    if len(row) != count:
        raise ValueError(f"line {number}: {len(row)} numbers for {count} columns; every column needs one number")
    return row
