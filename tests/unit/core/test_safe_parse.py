"""Malformed files and malformed messages from authenticated peers never crash the process that reads them."""

import json
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from heturun.launch.cluster_config import load_cluster
from pipeline.coordination.rpc.codec import Malformed
from pipeline.coordination.rpc.messages import Hello, JobRules, NextBatch
from pipeline.coordination.rpc.session import MalformedMessage, Session
from pipeline.coordination.state.machine import CoordinatorStateMachine
from pipeline.errors import CoordinatorLost, UserError
from pipeline.hetero.parse import parse_profile
from pipeline.models.profile_file import read_profile_file
from pipeline.zoo.bert_config import read_shape

DEEP = "[" * 100_000


def hetero(path: Path) -> None:
    parse_profile(str(path), read=lambda file: Path(file).read_text())


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("cluster.yml", load_cluster),
        ("slow.yml", hetero),
        ("profile.json", read_profile_file),
        ("bert.json", lambda path: read_shape(str(path))),
    ],
)
@pytest.mark.parametrize(
    "text", [DEEP[:3000], DEEP, "{" * 3000, "!!int x", "\0", "- !!timestamp x", "", "[" + "9" * 5000]
)
def test_malformed_file_gives_a_one_line_error(
    tmp_path: Path, name: str, read: Callable[[Path], Any], text: str
) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(UserError, match=name) as caught:
        read(tmp_path / name)
    assert "\n" not in str(caught.value)


# --- the coordinator

RULES = asdict(JobRules(stages=2, pipelines=2))
HELLO = {
    "type": "hello", "n": 1, "g": 0, "stage": 0, "pipeline": 0, "incarnation": 0, "address": "", "timeout_s": 9.0,
    "rules": RULES,
}  # fmt: skip


def wire(message: dict[str, Any]) -> bytes:
    return json.dumps(message).encode()


@pytest.mark.parametrize(
    "change",
    [
        {"stages": 0}, {"stages": "2"}, {"stages": 10**12}, {"pipelines": -1}, {"pipelines": True}, {"policy": []},
        {"policy": "sometimes"}, {"wait": {}}, {"max_group": 1}, {"max_group": 2.5}, {"connect_within": 0},
        {"seed": None}, {"even": 1}, {"heartbeat_timeout_s": float("nan")}, {"heartbeat_timeout_s": float("inf")},
        {"heartbeat_timeout_s": "3"}, {"hosts": [["a"]]}, {"hosts": "ab"}, {"hosts": [[1, 2], [3, 4]]}, {"hosts": 7},
    ],
)  # fmt: skip
def test_hello_with_invalid_rules_is_rejected_and_the_next_hello_is_accepted(change: dict[str, Any]) -> None:
    coordinator = CoordinatorStateMachine(0.0)
    with pytest.raises(Malformed, match="rules"):
        coordinator.handle(b"odd", wire({**HELLO, "rules": {**RULES, **change}}), 0.0)
    assert not coordinator.met and coordinator.next_wake is None
    coordinator.handle(b"p0.s0.i0", wire(HELLO), 0.0)
    assert coordinator.met


ODD = (
    None,
    True,
    -1,
    0,
    1,
    2,
    10**30,
    10**400,
    0.5,
    float("nan"),
    float("inf"),
    "",
    "all",
    "given",
    "record",
    [],
    [["a"]],
    {},
    {"a": 1},
    RULES,
)
KINDS = (
    "hello", "ready", "batch", "final", "gather", "first", "forward", "state source", "refreshed", "suspect", "bye",
    "ping", "?",
)  # fmt: skip
FIELDS: dict[str, Any] = {
    **HELLO, "g": 0, "a": 0, "segment": 0, "k": 0, "step": 1, "scope": "all", "key": "k", "fold": "given", "value": 1,
    "attempt": 0, "not_from": -1, "done": 0,
}  # fmt: skip


def fuzzed_message(rng: random.Random) -> dict[str, Any]:
    """Return a random message in which up to three fields are missing or have unexpected values."""
    message = {**FIELDS, "n": rng.randrange(2, 9), "type": rng.choice(KINDS)}
    for name in rng.sample(sorted(FIELDS), rng.randrange(4)):
        if rng.random() < 0.3:
            message.pop(name)
        else:
            message[name] = rng.choice(ODD)
    return message


@pytest.mark.parametrize("seed", range(10))
def test_fuzzed_messages_do_not_crash_the_coordinator(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        coordinator = CoordinatorStateMachine(0.0)
        for place, (stage, pipeline) in enumerate([(0, 0), (1, 0), (0, 1), (1, 1)]):
            coordinator.handle(b"abcd"[place : place + 1], wire({**HELLO, "stage": stage, "pipeline": pipeline}), 0.0)
        coordinator.handle(b"a", wire({**FIELDS, "type": "begin", "n": 2, "first": 0, "stop": 9}), 0.0)
        for at in range(12):
            try:
                replies = coordinator.handle(rng.choice([b"a", b"b", b"c", b"x"]), wire(fuzzed_message(rng)), at / 10)
            except Malformed as error:
                assert "\n" not in str(error)
            else:
                assert all(isinstance(json.loads(answer), dict) for _, answer in replies)
            coordinator.tick(at / 10)


@pytest.mark.parametrize("depth", range(700, 1000, 7))
def test_nesting_near_the_recursion_limit_does_not_crash_the_coordinator(depth: int) -> None:
    coordinator = CoordinatorStateMachine(0.0)
    for pipeline in (0, 1):
        for stage in (0, 1):
            coordinator.handle(b"%d%d" % (pipeline, stage), wire({**HELLO, "stage": stage, "pipeline": pipeline}), 0.0)
    value = "[" * depth + "]" * depth
    for number, fields in enumerate(
        (
            '"type":"forward"',
            '"type":"first","key":"x","segment":-1',
            '"type":["first"]',
            '"type":"ready","step":1,"scope":1',
        )
    ):
        text = f'{{{fields},"n":{number + 2},"g":0,"value":{value}}}'.replace('"scope":1', f'"scope":{value}')
        with suppress(Malformed):
            coordinator.handle(b"01", text.encode(), 0.0)
    assert coordinator.handle(b"01", wire({"type": "ping", "g": 0}), 0.0)


# --- the coordinator's clients


def session() -> Session:
    return Session(Hello(0, 0, 0, "", 9.0, JobRules(stages=1, pipelines=2)))


@pytest.mark.parametrize(
    "message",
    [
        {}, {"type": "unheard of"}, {"type": ["lost"]}, {"type": "lost"}, {"type": "lost", "pipeline": "1", "g": 1},
        {"type": "joined", "pipeline": 1, "g": 1}, {"type": "stop"}, {"n": [7]}, {"n": 99}, {"n": "1", "error": 3},
    ],
)  # fmt: skip
def test_client_survives_unknown_messages_and_reports_them_at_most_once(message: dict[str, Any]) -> None:
    client = session()
    for _ in range(2):
        client.take(wire(message), 0.0)
    assert client.failure is None
    events = client.events()
    assert len(events) == (0 if "n" in message else 1) and all(isinstance(event, MalformedMessage) for event in events)


@pytest.mark.parametrize("text", [b"", b"[]", b"{", b"\xff", b"[" * 100_000])
def test_client_survives_bytes_that_are_not_a_json_object(text: bytes) -> None:
    client = session()
    client.take(text, 0.0)
    assert [type(event) for event in client.events()] == [MalformedMessage] and client.failure is None


@pytest.mark.parametrize(
    "answer", [{}, {"batch_index": 3}, {"more": 1}, {"error": "unheard of"}, {"error": ["fenced"]}]
)
def test_malformed_reply_fails_its_request_with_coordinator_lost(answer: dict[str, Any]) -> None:
    client = session()
    number = client.ask(NextBatch(0, 0))
    client.take(wire({"n": number, **answer}), 0.0)
    (settled,) = client.events()
    assert isinstance(settled.error, CoordinatorLost) and "answered batch with" in str(settled.error)
