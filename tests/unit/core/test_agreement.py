"""Records with declared folds: the folded values, their types, and records that do not fit together."""

import json
import math
from typing import Annotated, Any, NamedTuple

import numpy as np
import pytest

from pipeline.core.agreement import Fold, decode_inner_record, decode_record, encode_record, fold_records
from pipeline.errors import UntrustedMessage, UserError


class Place(NamedTuple):
    is_remote: bool
    rank: int


class Everything(NamedTuple):
    steps: Annotated[int, Fold.SUM] = 0
    rows: Annotated[dict[int, dict[str, float]], Fold.SUM] = {}  # noqa: RUF012
    stops: Annotated[bool, Fold.ANY] = False
    is_ready: Annotated[bool, Fold.ALL] = True
    main: Annotated[Place | None, Fold.MIN] = None
    reward: Annotated[float | None, Fold.MAX] = None
    places: Annotated[frozenset[Place], Fold.UNION] = frozenset()
    name: Annotated[str | None, Fold.SAME] = None
    digests: Annotated[dict[int, str | None], Fold.SAME] = {}  # noqa: RUF012
    metrics: Annotated[dict[str, Any] | None, Fold.FIRST] = None


class Other(NamedTuple):
    steps: Annotated[int, Fold.SUM]


class Undeclared(NamedTuple):
    steps: int


def agreed(*records: Any) -> Any:
    messages = json.loads(json.dumps([encode_record(record) for record in records]))
    return decode_record(type(records[0]), fold_records(messages))


@pytest.mark.parametrize(
    ("field", "values", "expected"),
    [
        ("steps", [2**60, 1, 2], 2**60 + 3),
        ("rows", [{3: {"n": 1}}, {}, {3: {"n": 2, "loss": np.float64(0.5)}}], {3: {"n": 3.0, "loss": 0.5}}),
        ("rows", [{0: {"loss": math.inf}}, {0: {"loss": -math.inf}}], {0: {"loss": math.nan}}),
        ("stops", [False, True, False], True),
        ("stops", [False, False], False),
        ("is_ready", [True, False, True], False),
        ("is_ready", [True, True], True),
        ("main", [Place(True, 0), None, Place(False, 10), Place(False, 9)], Place(False, 9)),
        ("main", [None, None], None),
        ("reward", [-2.0, None, -1.0], -1.0),
        ("places", [{Place(True, 1)}, frozenset(), {Place(True, 1)}], frozenset({Place(True, 1)})),
        ("name", ["a", "a"], "a"),
        ("name", ["a", "a", "b"], None),
        ("name", ["a", None], None),
        ("digests", [{0: "a"}, {1: "b"}, {0: "a", 1: "c"}], {0: "a", 1: None}),
        ("metrics", [None, {}, {"f1": 1}], {}),
        ("metrics", [{"f1": [1, 2]}, {"bleu": 3}], {"f1": [1, 2]}),
    ],
)
def test_a_field_is_folded_as_declared_and_keeps_its_type(field: str, values: list[Any], expected: Any) -> None:
    result = agreed(*(Everything(**{field: value}) for value in values))
    assert repr(result) == repr(Everything(**{field: expected}))


def test_a_union_is_sent_back_with_each_member_once() -> None:
    messages = [encode_record(Everything(places=frozenset({Place(False, rank % 2)}))) for rank in range(100)]
    assert Everything(*fold_records(messages)).places == [[False, 0], [False, 1]]


def test_records_of_different_classes_are_not_mixed() -> None:
    with pytest.raises(ValueError, match="records differ: Everything vs Other"):
        agreed(Everything(), Other(1))


def test_a_field_without_a_fold_is_named() -> None:
    with pytest.raises(TypeError, match=r"Undeclared\.steps needs exactly one Fold"):
        encode_record(Undeclared(1))


def test_a_result_of_another_type_is_refused() -> None:
    with pytest.raises(UntrustedMessage, match="do not form a valid Other"):
        decode_record(Other, ["1"])


class Carrier(NamedTuple):
    record: Annotated[Any, Fold.RECORD] = None


def test_a_record_inside_another_is_folded_by_its_own_fields():
    carried = agreed(*(Carrier(encode_record(Everything(steps=rank, reward=-rank))) for rank in (1, 2))).record
    assert decode_inner_record(Everything, carried) == Everything(steps=3, reward=-1.0)


@pytest.mark.parametrize("other", [None, encode_record(Everything())], ids=["none", "another class"])
def test_an_inner_record_that_only_some_ranks_give_is_refused(other):
    carried = agreed(Carrier(encode_record(Other(1))), Carrier(other)).record
    with pytest.raises(UserError, match="only some sent Other"):
        decode_inner_record(Other, carried)
