"""Values of options that are more than a word or a number: text -> value, or a `UserError` that says what is wrong."""

from __future__ import annotations

from pipeline.core.options.units import AmbiguousUnit, bytes_per_second
from pipeline.errors import UserError


def parse_bandwidth(text: str) -> float:
    """Bytes per second from '12.3GB', '10Gbit', '500MB/s' or '1e9'; raises `UserError`."""
    try:
        return bytes_per_second(text)
    except AmbiguousUnit as error:
        raise UserError(f"--bandwidth {text}: {error}") from None
    except ValueError:
        raise UserError(f"--bandwidth {text}: expected bytes per second, as in 1e9, 12.3GB or 10Gbit") from None


def parse_milestones(text: str) -> tuple[int, ...]:
    """Epochs from '30,60,90'; raises `UserError`."""
    try:
        return tuple(int(word) for word in text.split(","))
    except ValueError:
        raise UserError(f"--lr-milestones {text}: expected epochs divided by commas, as in 30,60,90") from None


def parse_wave(text: str) -> int | str:
    """A number of updates, or "reference"; raises `UserError`."""
    if text == "reference":
        return text
    if not text.isdecimal() or int(text) < 1:
        raise UserError(f"--wave {text}: expected a number of updates, 1 or more, or reference")
    return int(text)


def parse_staleness(text: str) -> float:
    """A number of waves, or inf; raises `UserError`."""
    if text != "inf" and not text.isdecimal():
        raise UserError(f"--staleness {text}: expected a whole number of waves, 0 or more, or inf")
    return float(text)


def parse_stepsize(text: str) -> float | str:
    """A number, or "auto"; raises `UserError`."""
    try:
        return text if text == "auto" else float(text)
    except ValueError:
        raise UserError(f"--consensus-stepsize {text}: expected a number, or auto") from None


def parse_betas(text: str) -> tuple[float, float]:
    """Two numbers from '0.9,0.999'; raises `UserError`."""
    try:
        first, second = (float(word) for word in text.split(","))
    except ValueError:
        raise UserError(f"--adam-betas {text}: expected two numbers divided by a comma, as in 0.9,0.999") from None
    return first, second


def parse_parts(text: str) -> tuple[float, ...]:
    """Numbers from '0.25,0.0625'; raises `UserError`."""
    try:
        return tuple(float(word) for word in text.split(","))
    except ValueError:
        raise UserError(f"--compress-warmup-parts {text}: expected numbers, as in 0.25,0.0625") from None


def is_path(given: str) -> bool:
    """Whether this is a file's name and none of a table: ./edges, edges.txt."""
    return "." in given or "/" in given
