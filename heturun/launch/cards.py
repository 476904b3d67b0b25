"""What a cluster file says of the GPUs of a host: how many there are, or what each of them is."""

from __future__ import annotations

from typing import NamedTuple

from pipeline.core.limits import MAX_PROCESSES_PER_HOST, quoted
from pipeline.errors import UserError

MOST = MAX_PROCESSES_PER_HOST
EXAMPLE = "{name: V100, memory_gb: 16, speed: 1.5}"


class Card(NamedTuple):
    """A GPU; speed: how many times as fast as the device that was profiled. None where the file does not say."""

    name: str = ""
    memory_gb: float | None = None
    speed: float | None = None


def parse_gpus(value: object, key: str) -> tuple[Card, ...]:
    """`gpus: 8` or a list with a GPU in a line, as in [{name: V100, memory_gb: 16, speed: 1.5}].

    Raises:
        UserError: it is neither.
    """
    if isinstance(value, list) and len(value) <= MOST:
        return tuple(_card(each, f"{key}[{number}]") for number, each in enumerate(value))
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= MOST:
        raise UserError(
            f"{key}: expected a whole number from 0 to {MOST}, or a list of GPUs, found {quoted(value)}; correct it"
        )
    return (Card(),) * value


def _card(value: object, key: str) -> Card:
    if not isinstance(value, dict) or not all(name in Card._fields for name in value):
        raise UserError(f"{key}: expected {', '.join(Card._fields)}, found {quoted(value)}; write e.g. {EXAMPLE}")
    for name in ("memory_gb", "speed"):
        given = value.get(name, 1)
        if isinstance(given, bool) or not isinstance(given, int | float) or not 0 < given < float("inf"):
            raise UserError(f"{key}.{name}: expected a number above 0, found {quoted(given)}; write e.g. {EXAMPLE}")
    return Card(**{**value, "name": str(value.get("name", ""))})
