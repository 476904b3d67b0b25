"""Read a JSON object of measurements into a dataclass or a NamedTuple; msgspec converts each value by its annotation.

Numbers may be in quotes, and none is negative. Null means absent. The key "comment" and keys like "_note" are ignored.
"""

import inspect
from collections.abc import Callable, Hashable, Mapping
from functools import cache
from typing import Annotated, Any, cast, get_type_hints

import msgspec

from pipeline.core.limits import quoted, shorten
from pipeline.core.registry import did_you_mean

LARGEST_COUNT = 10**18
PositiveInt = Annotated[int, msgspec.Meta(gt=0)]
PositiveFloat = Annotated[float, msgspec.Meta(gt=0)]
Share = Annotated[float, msgspec.Meta(le=1)]


def read_record[T](
    kind: type[T], raw: Any, where: str, *, renamed: Mapping[str, str] | None = None, **readers: Callable[[Any], Any]
) -> T:
    """Return the record that a parsed JSON object describes.

    Args:
        where: the object's name in error messages, such as "block 3"; may be empty.
        renamed: field -> its key, where the two differ.
        readers: field -> the function that reads its value, in place of msgspec.

    Raises:
        ValueError: a key is unknown or missing, or a value is invalid.
    """
    parameters = _parameters(cast(Hashable, kind))
    by_key = {(renamed or {}).get(parameter.name, parameter.name): parameter for parameter in parameters}
    try:
        if not isinstance(raw, dict):
            raise ValueError(f"expected an object with {', '.join(by_key)}, found {quoted(raw)}")
        for key in raw:
            if key not in by_key and key != "comment" and not key.startswith("_"):
                raise ValueError(f"unknown key {quoted(key)}{did_you_mean(shorten(key), by_key)}")
        values = {}
        for key, parameter in by_key.items():
            if raw.get(key) is None:
                if parameter.default is parameter.empty:
                    raise ValueError(f"the key {key!r} is missing")
            elif parameter.name in readers:
                values[parameter.name] = readers[parameter.name](raw[key])
            else:
                values[parameter.name] = convert(key, raw[key], parameter.annotation)
        return kind(**values)
    except ValueError as error:
        raise ValueError(f"{where}: {error}" if where else str(error)) from None


def convert(key: str, raw: Any, annotation: Any) -> Any:
    """Return a JSON value as the annotated type; raise `ValueError`, which names `key`, if it is none."""
    if annotation is str and type(raw) in (int, float):  # a name such as 4090
        return str(raw)
    try:
        value = msgspec.convert(raw, annotation, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(f"{key} is {quoted(raw)}, {str(error).replace('Expected', 'expected')}") from None
    if not _is_in_range(value):
        raise ValueError(f"{key} is {quoted(raw)}, expected a number from 0 to {LARGEST_COUNT:g}")
    return value


@cache
def _parameters(kind: Any) -> list[inspect.Parameter]:
    hints = get_type_hints(kind, include_extras=True)
    return [given.replace(annotation=hints[name]) for name, given in inspect.signature(kind).parameters.items()]


def _is_in_range(value: Any) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_in_range, value))
    return not isinstance(value, int | float) or 0 <= value <= LARGEST_COUNT
