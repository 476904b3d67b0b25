"""Typed values as JSON objects and back: one function writes any message, one reads any and checks its fields.

    class NextBatch(NamedTuple):      fields_of(NextBatch(0, 7))  ──►  {"segment": 0, "k": 7}
        segment: int                   read(NextBatch, ...)        ◄──  {"segment": 0, "k": 7}
        k: int                                      Malformed       ◄──  {"segment": 0, "k": "7"}

The types of the fields say all there is to know, and are looked up once per class; what has been read needs no second
look.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, is_dataclass
from functools import cache, partial
from math import inf
from reprlib import repr as shortened
from types import NoneType, UnionType
from typing import Any, Literal, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

from pipeline.core.io.safe_parse import parse_json

Message = tuple[Any, ...]  # a NamedTuple
Taker = Callable[[Any], Any]  # from a JSON value to the typed one; raises ValueError if it is none
T = TypeVar("T")

SHORT = {"name": "type", "number": "n", "generation": "g", "acked": "a"}  # what many messages have, on the wire
PLAIN = (int, str, bool, NoneType)  # types that JSON has as well
_ABSENT = object()

_encode = json.JSONEncoder(separators=(",", ":"), default=asdict).encode


class Malformed(ValueError):
    """A message that nobody of ours would send: it is dropped."""


class _Field(NamedTuple):
    """A value of the type `plain` needs no other look than that; `default` is _ABSENT where a value must come."""

    name: str  # on the wire
    plain: type | None
    default: Any
    take: Taker


class _Schema(NamedTuple):
    """What is known of a class: how to make one of the list of its values, and its fields."""

    make: Callable[[list[Any]], Any]
    fields: tuple[_Field, ...]
    names: tuple[str, ...]


def write(message: Message, **around: Any) -> bytes:
    """The message and what goes with it, as compact JSON."""
    fields = fields_of(message)
    return encode({**around, **fields} if around else fields)


def encode(fields: Mapping[str, Any]) -> bytes:
    """A JSON object."""
    return _encode(fields).encode()


def joined(one: bytes, other: bytes) -> bytes:
    """Two JSON objects as one, so that a text that goes with several others is made once.

    >>> joined(b'{"n":7}', b'{"ticket":41}'), joined(b'{"n":7}', b"{}")
    (b'{"n":7,"ticket":41}', b'{"n":7}')
    """
    return one if other == b"{}" else one[:-1] + b"," + other[1:]


def parse(payload: bytes) -> dict[str, Any]:
    """The JSON object of a message that came; raises `Malformed`."""
    try:
        raw = parse_json(payload.decode())
    except ValueError:
        raise Malformed("not JSON") from None
    if not isinstance(raw, dict):
        raise Malformed("not a JSON object")
    return raw


def fields_of(message: Message) -> dict[str, Any]:
    """The fields of a message by their names on the wire."""
    return dict(zip(_schema(type(message)).names, message, strict=True))


def read(cls: type[T], raw: Mapping[str, Any], what: str) -> T:
    """The value of this class that a JSON object holds, whatever else is in it.

    Args:
        what: it is, in words.

    Raises:
        Malformed: a field is missing or of another type, or they do not fit together.
    """
    make, fields, _ = _schema(cls)  # type: ignore[arg-type]
    values = []
    for name, plain, default, take in fields:
        value = raw.get(name, default)
        if type(value) is not plain:
            value = _taken(take, value, f"{what} with {name}")
        values.append(value)
    try:
        return make(values)  # type: ignore[no-any-return]
    except ValueError as error:
        raise Malformed(f"{what} with {error}") from None


def _taken(take: Taker, value: Any, what: str) -> Any:
    if value is _ABSENT:
        raise Malformed(f"{what} missing")
    try:
        return take(value)
    except Malformed as error:  # of a value that has fields of its own
        raise Malformed(f"{what}: {error}") from None
    except ValueError:
        raise Malformed(f"{what} = {shortened(value)}") from None


@cache
def _schema(cls: Any) -> _Schema:
    hints, is_tuple = get_type_hints(cls), issubclass(cls, tuple)
    defaults = cls._field_defaults if is_tuple else vars(cls)
    fields = tuple(
        _Field(SHORT.get(name, name), _plain(hint), defaults.get(name, _ABSENT), _taker(hint))
        for name, hint in hints.items()
    )
    make = partial(tuple.__new__, cls) if is_tuple else lambda values: cls(**dict(zip(hints, values, strict=True)))
    return _Schema(make, fields, tuple(field.name for field in fields))


# --- takers: one for each type that a field may have


def _plain(hint: Any) -> type | None:
    """The type of most values of such a field, if JSON has it as well."""
    return NoneType if NoneType in get_args(hint) else hint if hint in PLAIN else None


def _taker(hint: Any) -> Taker:
    """Raises `TypeError` for a type that no field may have."""
    origin, inner = get_origin(hint), get_args(hint)
    if hint is Any:
        return lambda value: value
    if hint in PLAIN:
        return _exactly(hint)
    if hint is float:
        return _number
    if origin is Literal:
        return _one_of(inner)
    if origin in (Union, UnionType):
        return _first_of([_taker(one) for one in inner])
    if origin is tuple:
        return _row(_taker(inner[0])) if inner[1:] == (...,) else _places([_taker(one) for one in inner])
    if is_dataclass(hint):
        return _object(hint)
    raise TypeError(f"a message cannot have a field of type {hint}")


def _exactly(kind: type) -> Taker:
    def take(value: Any) -> Any:
        if type(value) is not kind:  # True is an int otherwise
            raise ValueError
        return value

    return take


def _number(value: Any) -> float:
    if type(value) not in (int, float) or not abs(value) < inf:
        raise ValueError
    try:
        return float(value)
    except OverflowError:  # a whole number of hundreds of digits
        raise ValueError from None


def _one_of(choices: Sequence[str]) -> Taker:
    def take(value: Any) -> Any:
        if type(value) is not str or value not in choices:
            raise ValueError
        return value

    return take


def _first_of(takers: Sequence[Taker]) -> Taker:
    def take(value: Any) -> Any:
        for one in takers:
            try:
                return one(value)
            except ValueError:
                continue
        raise ValueError

    return take


def _row(one: Taker) -> Taker:
    def take(value: Any) -> Any:
        if type(value) is not list:
            raise ValueError
        return tuple([one(each) for each in value])

    return take


def _places(takers: Sequence[Taker]) -> Taker:
    def take(value: Any) -> Any:
        if type(value) is not list or len(value) != len(takers):
            raise ValueError
        return tuple([one(each) for one, each in zip(takers, value, strict=True)])

    return take


def _object(cls: Any) -> Taker:
    def take(value: Any) -> Any:
        if type(value) is not dict:
            raise ValueError
        return read(cls, value, cls.__name__)

    return take
