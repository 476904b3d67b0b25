"""Plain-text tables, figures, counts and plurals for console output."""

from collections.abc import Container, Sequence
from decimal import Decimal


def align_columns(rows: Sequence[Sequence[str]], *, right: Container[int] = (), gap: int = 2) -> list[str]:
    """Return one line per row, each column padded to its widest cell. `right` has the indices of right-aligned columns.

    >>> align_columns([("block", "size"), ("a", "7")], right=[1])
    ['block  size', 'a         7']
    """
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = []
        for column, cell in enumerate(row):
            width = widths[column]
            cells.append(cell.rjust(width) if column in right else cell.ljust(width))
        lines.append((" " * gap).join(cells).rstrip())
    return lines


def numeric_table(rows: Sequence[Sequence[str]]) -> str:
    """Return a table with left-aligned labels in the first column and right-aligned numbers in the others."""
    return "\n".join(align_columns(rows, right=range(1, len(rows[0]))))


def noun_for(count: float, noun: str) -> str:
    """Return the singular or the plural of a regular noun, as `count` requires."""
    if count == 1:
        return noun
    return f"{noun}es" if noun.endswith(("s", "ch")) else f"{noun}s"


def plural(count: int, noun: str) -> str:
    """Return a count with its noun.

    >>> plural(1, "stage"), plural(0, "GPU"), plural(1200, "batch")
    ('1 stage', '0 GPUs', '1,200 batches')
    """
    return f"{count:,} {noun_for(count, noun)}"


def numbered(noun: str, numbers: Sequence[object]) -> str:
    """Return a noun and the numbers or names that it stands for.

    >>> numbered("rank", [3]), numbered("host", ["w0", "w1"])
    ('rank 3', 'hosts w0, w1')
    """
    return f"{noun_for(len(numbers), noun)} {', '.join(map(str, numbers))}"


def human_bytes(count: float, *, binary: bool = False) -> str:
    """Format a byte count with a decimal unit and three digits, or with a binary unit and four.

    >>> human_bytes(1_234_000_000), human_bytes(3.5 * 2**30, binary=True)
    ('1.23 GB', '3.5 GiB')
    """
    base, limit, digits = (1024, 1024.0, 4) if binary else (1000, 999.5, 3)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB") if binary else ("B", "kB", "MB", "GB", "TB"):
        if abs(count) < limit or unit.startswith("T"):
            break
        count /= base
    return f"{count:.0f} B" if unit == "B" else f"{count:.{digits}g} {unit}"


def human_number(value: float) -> str:
    """Format a figure without an exponent: as a whole number from 100 on, and below that with four digits.

    >>> [human_number(value) for value in (11_683.4, 289.31, 12.3456, 0.5, 0.0000123)]
    ['11683', '289', '12.35', '0.5', '0.0000123']
    """
    if abs(value) >= 100:
        return f"{value:.0f}"
    return format(Decimal(f"{value:.4g}"), "f")
