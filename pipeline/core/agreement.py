"""Records on which ranks agree: named tuples whose fields declare how the ranks' values are folded into one.

    class Progress(NamedTuple):                     rank 0    rank 1       all ranks
        samples: Annotated[int, Fold.SUM]           24        8        ─►  32
        error: Annotated[str | None, Fold.FIRST]    None      "full"   ─►  "full"

`Collectives.agree` exchanges them. A record travels as JSON with the names of its folds, so the coordinator folds it
without knowing its class. Every rank receives the result, so avoid a union whose size grows with the number of ranks.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import cache
from typing import Any, get_args, get_type_hints

import msgspec

from pipeline.errors import UntrustedMessage, UserError

MAX_INT = 1 << 1000  # larger integers overflow a float


class Fold(Enum):
    """How the values of a field are combined. Dicts are folded key by key, over the ranks that have the key."""

    SUM = "sum"
    ANY = "any"
    ALL = "all"
    MIN = "min"  # minimum of the values that are not None
    MAX = "max"  # maximum of the values that are not None
    UNION = "union"  # union of frozensets
    SAME = "same"  # the value that all ranks have, or None if they differ
    FIRST = "first"  # the lowest rank's value that is not None; a dict is taken whole
    RECORD = "record"  # folds nested encoded records; None unless all ranks give a record of the same class


def encode_record(record: tuple[Any, ...]) -> dict[str, Any]:
    """Return a rank's record as the JSON message that `fold_records` takes."""
    record_class: type = type(record)
    values = json.loads(json.dumps(record, default=_set_as_list))
    return {"record": record_class.__name__, "folds": _folds_of(record_class), "values": values}


def fold_records(messages: Sequence[Any]) -> list[Any]:
    """Return the folded value of each field, given the ranks' messages in rank order.

    Raises:
        ValueError: the records are of different classes, or a message is malformed.
    """
    try:
        first = messages[0]
        for message in messages:
            if message["record"] != first["record"] or message["folds"] != first["folds"]:
                raise ValueError(f"the ranks' records differ: {first['record']!s:.40} vs {message['record']!s:.40}")
        fields = zip(*(message["values"] for message in messages), strict=True)
        return [_fold(Fold(name), values) for name, values in zip(first["folds"], fields, strict=True)]
    except (TypeError, LookupError, RecursionError) as error:
        raise ValueError(f"a record is malformed ({error!s:.80})") from None


def decode_record[Record: tuple[Any, ...]](record_class: type[Record], values: Any) -> Record:
    """Return the result of `fold_records` as a record, with the declared types.

    Raises:
        UntrustedMessage: the values do not have these types.
    """
    try:
        record: Record = msgspec.convert(values, record_class, str_keys=True)
    except msgspec.ValidationError as error:
        raise UntrustedMessage(f"the ranks' values do not form a valid {record_class.__name__}: {error}") from None
    return record


def decode_inner_record[Record: tuple[Any, ...]](record_class: type[Record], message: Any) -> Record:
    """Return the value of a `Fold.RECORD` field as a record.

    Raises:
        UserError: not all ranks have given a record of this class.
    """
    if message is None:
        name = record_class.__name__
        raise UserError(
            f"the ranks are out of sync: only some sent {name}; all ranks must make the same calls in the same order"
        )
    return decode_record(record_class, message["values"])


@cache
def _folds_of(record_class: type) -> list[str]:
    folds = []
    for name, annotation in get_type_hints(record_class, include_extras=True).items():
        declared = [argument for argument in get_args(annotation) if isinstance(argument, Fold)]
        if len(declared) != 1:
            raise TypeError(f"{record_class.__name__}.{name} needs exactly one Fold, as in Annotated[int, Fold.SUM]")
        folds.append(declared[0].value)
    return folds


def _set_as_list(value: object) -> list[Any]:
    if not isinstance(value, frozenset | set):
        raise TypeError(f"a record holds a {type(value).__name__}, which is not JSON-serialisable")
    return list(value)


def _fold(fold: Fold, values: Sequence[Any]) -> Any:
    if fold in (Fold.FIRST, Fold.RECORD) or not all(isinstance(value, dict) for value in values):
        return _FUNCTIONS[fold](values)
    items_by_key = defaultdict(list)
    for value in values:
        for key, item in value.items():
            items_by_key[key].append(item)
    return {key: _fold(fold, items) for key, items in items_by_key.items()}


def _sum(values: Sequence[Any]) -> Any:
    if any(isinstance(value, int) and abs(value) >= MAX_INT for value in values):
        raise ValueError("an integer is too large to be summed across ranks")
    return sum(values)


def _min(values: Sequence[Any]) -> Any:
    return min((value for value in values if value is not None), default=None)


def _max(values: Sequence[Any]) -> Any:
    return max((value for value in values if value is not None), default=None)


def _union(values: Sequence[Any]) -> list[Any]:
    members_by_text = {json.dumps(member): member for value in values for member in value}  # lists have no hash
    return list(members_by_text.values())


def _same(values: Sequence[Any]) -> Any:
    if all(value == values[0] for value in values):
        return values[0]
    return None


def _first(values: Sequence[Any]) -> Any:
    return next((value for value in values if value is not None), None)


def _record(messages: Sequence[Any]) -> Any:
    if None in messages or len({message["record"] for message in messages}) > 1:
        return None
    return {**messages[0], "values": fold_records(messages)}


_FUNCTIONS: Mapping[Fold, Callable[[Sequence[Any]], Any]] = {
    Fold.SUM: _sum,
    Fold.ANY: any,
    Fold.ALL: all,
    Fold.MIN: _min,
    Fold.MAX: _max,
    Fold.UNION: _union,
    Fold.SAME: _same,
    Fold.FIRST: _first,
    Fold.RECORD: _record,
}
