"""Typed RPC messages: round trips, validation of fields, and the membership phases."""

from dataclasses import asdict
from typing import Any, Literal, get_args, get_origin, get_type_hints

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.coordination.rpc.codec import Malformed, Message, parse, read, write
from pipeline.coordination.rpc.messages import (
    NOTIFICATIONS,
    REQUESTS,
    Ack,
    Gathered,
    Hello,
    JobRules,
    NextBatch,
    Refusal,
    WelcomeReply,
)
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER
from pipeline.coordination.state.handlers import HANDLERS
from pipeline.coordination.state.membership import TRANSITIONS, Phase, after

RULES = JobRules(stages=2, pipelines=3, hosts=(("a",) * 3, ("b",) * 3))
values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)


def of_type(hint: Any) -> st.SearchStrategy[Any]:
    """Return a Hypothesis strategy for a field of this type."""
    origin = get_origin(hint)
    inner = get_args(hint)
    if hint is Any:
        return values
    if hint is JobRules:
        return st.just(RULES)
    if hint is float:
        return st.floats(allow_nan=False, allow_infinity=False)
    if origin is Literal:
        return st.sampled_from(inner)
    if origin is tuple:
        row = inner[1:] == (...,)
        return st.lists(of_type(inner[0]), max_size=3).map(tuple) if row else st.tuples(*map(of_type, inner))
    return st.one_of(*map(of_type, inner)) if inner else st.from_type(hint)


CLASSES = {*(kind.request for kind in REQUESTS.values()), *(kind.reply for kind in REQUESTS.values()), Refusal}
MESSAGES = sorted({*CLASSES, *NOTIFICATIONS.values()}, key=lambda cls: cls.__name__)


@pytest.mark.parametrize("cls", MESSAGES, ids=lambda cls: cls.__name__)
@settings(max_examples=20, deadline=None)
@given(data=st.data())
def test_every_message_round_trips(cls: type[Message], data: st.DataObject) -> None:
    hints = get_type_hints(cls)
    message = cls(*[data.draw(of_type(hint)) for hint in hints.values()])
    assert read(cls, parse(write(message)), "it") == message


def test_every_request_has_a_handler() -> None:
    # Hello has no handler: it creates the job
    assert {kind.request for kind in REQUESTS.values()} == {*HANDLERS, Hello}


@pytest.mark.parametrize(
    ("raw", "complaint"),
    [
        ({"segment": 0}, "batch: k is missing"),
        ({"segment": 0, "k": "7"}, "batch: k = '7'"),
        ({"segment": True, "k": 7}, "batch: segment = True"),
        ({"segment": None, "k": 7}, "batch: segment = None"),
    ],
)
def test_missing_or_mistyped_field_is_named(raw: dict[str, Any], complaint: str) -> None:
    with pytest.raises(Malformed, match=complaint):
        read(NextBatch, raw, "batch")


def test_nested_field_types_are_checked() -> None:
    known = parse(write(WelcomeReply(0, False, 0, 0, (0, 1), (0, 0), ((0, "a"), (1, "b")))))
    assert read(WelcomeReply, known, "it").peers == ((0, "a"), (1, "b"))
    for change in ({"live": [0, "1"]}, {"live": 0}, {"peers": [[0, "a", 1]]}, {"peers": [["a", 0]]}, {"peers": [0]}):
        with pytest.raises(Malformed, match=f"it: {next(iter(change))} = "):
            read(WelcomeReply, {**known, **change}, "it")


def test_inconsistent_job_rules_are_malformed() -> None:
    hello = parse(write(Hello(0, 0, 0, "", 9.0, RULES)))
    with pytest.raises(Malformed, match=r"hello: rules = .*: hosts do not match"):
        read(Hello, {**hello, "rules": {**hello["rules"], "stages": 1}}, "hello")
    with pytest.raises(ValueError, match="expected a positive number"):
        JobRules(**{**asdict(RULES), "heartbeat_timeout_s": 0.0})


def test_one_reply_is_encoded_for_several_requests() -> None:
    assert JSON_SERIALIZER.encode_replies(Gathered(0.5), 3, 12) == [
        b'{"n":3,"value":0.5,"rows":null}',
        b'{"n":12,"value":0.5,"rows":null}',
    ]
    assert JSON_SERIALIZER.encode_replies(Ack(), 3) == [b'{"n":3}']


# --- the phases of a pipeline


def test_invalid_transition_error_names_phase_and_transition() -> None:
    with pytest.raises(ValueError, match="a pipeline that is finished cannot lose"):
        after("finished", "lose")
    for turn, known in TRANSITIONS.items():
        for phase in set(get_args(Phase)) - known.keys():
            with pytest.raises(ValueError, match=f"{phase} cannot {turn}"):
                after(phase, turn)


def test_every_phase_can_be_reached_and_left() -> None:
    steps = {(phase, then) for known in TRANSITIONS.values() for phase, then in known.items() if phase != then}
    assert {phase for phase, _ in steps} == {then for _, then in steps} | {"coming"} == set(get_args(Phase))
