"""Parsers for option values that are more than a name or a number. Each raises `InvalidValue` for invalid text."""

import re
from typing import override

from pipeline.core.options.units import AmbiguousUnit, bytes_per_second
from pipeline.errors import UserError, shorten_message


class InvalidValue(UserError):
    """The text of an option cannot be parsed. `reason` says why, without naming the option."""

    def __init__(self, option: str, text: str, reason: str) -> None:
        super().__init__(option, text, reason)
        self._given = f"{option} {text}"
        self.reason = shorten_message(reason)

    @override
    def __str__(self) -> str:
        return shorten_message(f"{self._given}: {self.reason}")


def parse_bandwidth(text: str) -> float:
    """Parse '12.3GB', '10Gbit', '500MB/s' or '1e9' into bytes per second."""
    try:
        return bytes_per_second(text)
    except AmbiguousUnit as error:
        raise InvalidValue("--bandwidth", text, str(error)) from None
    except ValueError:
        raise InvalidValue("--bandwidth", text, "expected bytes per second, as in 1e9, 12.3GB or 10Gbit") from None


def duration_s(text: str) -> float | None:
    """Return the seconds of a time such as '90s', '15m', '1.5h' or '1h30m'; None if the text is not one.

    >>> duration_s("1h30m"), duration_s("15min"), duration_s("15")
    (5400.0, 900.0, None)
    """
    part = r"(\d+(?:\.\d+)?|\.\d+)(s|min|m|h|d)"
    if re.fullmatch(f"(?:{part})+", text) is None:
        return None
    unit_s = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
    return sum(float(number) * unit_s[unit] for number, unit in re.findall(part, text))


def parse_interval(text: str) -> int | str:
    """Parse a number of steps; a time such as '15m' is checked, and stays text."""
    if duration_s(text):
        return text
    try:
        return int(text)
    except ValueError:
        raise InvalidValue(
            "--checkpoint-every", text, "expected a number of steps, or a time above 0 such as 90s, 15m or 2h"
        ) from None


def parse_batch_size(text: str) -> int | tuple[int, ...]:
    """Parse one batch size, or one per pipeline such as '64,64,16'."""
    return _one_or_each("--batch-size", text, example="64,64,16")


def parse_microbatches(text: str) -> int | tuple[int, ...]:
    """Parse one number of micro-batches, or one per pipeline such as '24,8'."""
    return _one_or_each("--microbatches", text, example="24,8")


def _one_or_each(option: str, text: str, *, example: str) -> int | tuple[int, ...]:
    try:
        numbers = tuple(int(word) for word in text.split(","))
    except ValueError:
        expected = f"whole numbers, one per pipeline, as in {example}" if "," in text else "a whole number"
        raise InvalidValue(option, text, f"{text!r} is not {expected}") from None
    return numbers if len(numbers) > 1 else numbers[0]


def parse_bool(text: str) -> bool:
    """Parse 'true' or 'false', in any case."""
    if text.lower() not in ("true", "false"):
        raise InvalidValue("--greater-is-better", text, "expected true or false")
    return text.lower() == "true"


def parse_trackers(text: str) -> tuple[str, ...]:
    """Parse names such as 'wandb,mlflow'. TensorBoard is always written, so it may be named but is left out."""
    names = [name for name in dict.fromkeys(text.split(",")) if name not in ("none", "tensorboard")]
    if not set(names) <= {"wandb", "mlflow"}:
        raise InvalidValue("--report-to", text, "choose from wandb, mlflow, tensorboard and none, separated by commas")
    return tuple(names)


def parse_milestones(text: str) -> tuple[int, ...]:
    """Parse epochs such as '30,60,90'."""
    try:
        return tuple(int(word) for word in text.split(","))
    except ValueError:
        raise InvalidValue("--lr-milestones", text, "expected epochs separated by commas, as in 30,60,90") from None


def parse_wave(text: str) -> int | str:
    """Parse a number of updates, or "reference"."""
    if text == "reference":
        return text
    if not text.isdecimal() or int(text) < 1:
        raise InvalidValue("--wave", text, "expected a number of updates (1 or more) or the word reference")
    return int(text)


def parse_staleness(text: str) -> float:
    """Parse a number of waves, or "inf"."""
    if text != "inf" and not text.isdecimal():
        raise InvalidValue("--staleness", text, "expected a whole number of waves (0 or more) or inf")
    return float(text)


def parse_stepsize(text: str) -> float | str:
    """Parse a number, or "auto"."""
    try:
        return text if text == "auto" else float(text)
    except ValueError:
        raise InvalidValue("--consensus-stepsize", text, "expected a number, or auto") from None


def parse_betas(text: str) -> tuple[float, float]:
    """Parse two numbers such as '0.9,0.999'."""
    try:
        first, second = (float(word) for word in text.split(","))
    except ValueError:
        raise InvalidValue("--adam-betas", text, "expected two numbers separated by a comma, as in 0.9,0.999") from None
    return first, second


def parse_parts(text: str) -> tuple[float, ...]:
    """Parse fractions such as '0.25,0.0625'."""
    try:
        return tuple(float(word) for word in text.split(","))
    except ValueError:
        raise InvalidValue("--compress-warmup-parts", text, "expected a list such as 0.25,0.0625") from None


def is_path(given: str) -> bool:
    """Return whether a value is a file path (./edges, edges.txt) rather than a registered name."""
    return "." in given or "/" in given
