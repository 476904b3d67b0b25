"""Read the fields of a JSON object that a user may have edited; every error names the object and the key."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from pipeline.core.limits import quoted, shorten
from pipeline.core.registry import did_you_mean

LARGEST_COUNT = 10**18


class JsonFields:
    """A JSON object with known keys. Keys named "comment" or starting with "_" are ignored; null means absent.

    Args:
        raw: the parsed value.
        where: its name in error messages, such as "block 3"; empty for the top level.
        keys: all keys that it may have.

    Raises:
        ValueError: here and in every method, for an unknown or missing key, or a value of the wrong kind.
    """

    def __init__(self, raw: Any, where: str, keys: Collection[str]) -> None:
        self._prefix = f"{where}: " if where else ""
        if not isinstance(raw, dict):
            raise self.error(f"expected an object with {', '.join(keys)}, found {quoted(raw)}")
        for key in raw:
            if key not in keys and key != "comment" and not key.startswith("_"):
                raise self.error(f"unknown key {quoted(key)}{did_you_mean(shorten(key), keys)}")
        self._raw: dict[str, Any] = raw

    def error(self, what: str) -> ValueError:
        """Return an error about this object."""
        return ValueError(self._prefix + what)

    def __contains__(self, key: str) -> bool:
        return self._raw.get(key) is not None

    def __getitem__(self, key: str) -> Any:
        if key not in self:
            raise self.error(f"no {key!r} in it")
        return self._raw[key]

    def text(self, key: str) -> str:
        """Return a string; a number counts as one."""
        if isinstance(self[key], dict | list | bool):
            raise self.error(f"{key} is {quoted(self[key])}, expected text")
        return str(self[key])

    def array(self, key: str) -> list[Any]:
        """Return a list; an absent one is empty."""
        value = self._raw.get(key)
        if not isinstance(value, list | None):
            raise self.error(f"{key} is {quoted(value)}, expected a list")
        return value or []

    def number(self, key: str, *, most: float) -> float:
        """Return a number from 0 to `most`; it may be in quotes."""
        return self._number(key, self[key], most)

    def count(self, key: str) -> int:
        """Return a whole number from 0 on; it may be in quotes, or written as 1e6."""
        return self._count(key, self[key])

    def optional_count(self, key: str) -> int | None:
        """Return `count(key)`, or None if the key is absent."""
        return self.count(key) if key in self else None

    def numbers(self, key: str, *, most: float) -> tuple[float, ...]:
        """Return a list of what `number` takes."""
        return tuple(self._number(key, each, most) for each in self.array(key))

    def counts(self, key: str) -> tuple[int, ...]:
        """Return a list of what `count` takes."""
        return tuple(self._count(key, each) for each in self.array(key))

    def _number(self, key: str, value: Any, most: float) -> float:
        try:
            if not isinstance(value, bool) and 0 <= float(value) <= most:
                return float(value)
        except (TypeError, ValueError, OverflowError):
            pass
        raise self.error(f"{key} is {quoted(value)}, expected a number from 0 to {most:g}")

    def _count(self, key: str, value: Any) -> int:
        number = self._number(key, value, LARGEST_COUNT)
        if not number.is_integer():
            raise self.error(f"{key} is {quoted(value)}, expected a whole number")
        return value if isinstance(value, int) else int(number)
