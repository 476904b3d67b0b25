"""What a host accepts from the launcher, and the options of joining."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from heturun.__main__ import main
from heturun.replan.host.assignment import Assignment, HostConfig, JobShape
from pipeline.core.attempt import Attempt
from pipeline.errors import UserError
from pipeline.placement import Placement, rcpu

KEY = bytes(32)
CONFIG = HostConfig(name="w1", command=["python3", "mine.py"], directory="/mine", env={"OWN": "1"}, workers=1)
PLACEMENT = Placement("2x1", ((rcpu("w0", 0),), (rcpu("w1", 0),)))
SHAPE = JobShape(
    hosts={"w0": 1, "w1": 1},
    chief="w0",
    placement=PLACEMENT,
    layout=Attempt(number=3, job=1),
    seconds={"HETURUN_GRACE": 9.0},
    switches=["HETURUN_REQUIRE_ENCRYPTION"],
)
ADDRESSES: dict[str, Any] = {"address": "127.0.0.2", "port": 1, "key": KEY.hex(), "lost_s": 5}
ASSIGNMENT = Assignment(attempt=3, shape=SHAPE, ranks=[1], incarnation=0, host="w1", **ADDRESSES)


def start_message(shape: dict[str, Any] | None = None, **changes: Any) -> dict[str, Any]:
    values = json.loads(json.dumps(ASSIGNMENT.to_values()))
    values["shape"] |= shape or {}
    return Assignment.from_values(values | changes).start_message(CONFIG, Path("/state"))


def test_a_host_runs_its_own_command_whatever_else_the_message_holds() -> None:
    extra = {"command": ["other"], "directory": "/other", "env": {"OTHER": "1"}, "remove_at_end": "/other"}
    message = start_message(extra, **extra)
    assert message == start_message() and "remove_at_end" not in message
    (process,) = message["processes"]
    assert (process["command"], message["directory"]) == (("python3", "mine.py"), "/mine")
    assert (process["env"]["RANK"], process["env"]["WORLD_SIZE"]) == ("1", "2")
    assert (message["env"]["OWN"], message["env"]["HETURUN_GRACE"]) == ("1", "9")
    assert message["env"]["HETURUN_REQUIRE_ENCRYPTION"] == "1"


@pytest.mark.parametrize(
    ("shape", "changes"),
    [
        ({"placement": replace(PLACEMENT, name="layouts.py:mine").to_json()}, {}),
        ({"placement": PLACEMENT.to_json().replace("cpu", "disk")}, {}),
        ({"layout": json.dumps({"number": 3, "job": 1, "schedule": "orders.py:mine"})}, {}),
        ({"layout": json.dumps({"number": 3, "job": 1, "resume": "/other"})}, {}),
        ({"seconds": {"PYTHONPATH": 1}}, {}),
        ({"switches": ["PYTHONINSPECT"]}, {}),
        ({"hosts": {"w0": 1, "w1": 1, "../w2": 0}}, {}),
        (
            {
                "hosts": {"w0": 0, "w1": 2},
                "placement": PLACEMENT.with_devices([rcpu("w1", 0), rcpu("w1", 1)]).to_json(),
            },
            {},
        ),
        ({}, {"ranks": [0]}),
        ({}, {"ranks": []}),
        ({}, {"attempt": "../3"}),
        ({}, {"address": "--folder"}),
    ],
)
def test_a_host_refuses_paths_plugins_variables_and_ranks_that_it_has_not_offered(shape: Any, changes: Any) -> None:
    with pytest.raises((ValueError, UserError)):
        start_message(shape, **changes)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-w 1 --listen 7000 python3", "--listen needs --key-file"),
        ("-w 1 --key-file k python3", "only with --listen"),
        ("-w 1 --listen 7000 --key-file k python3", "--listen needs --replan"),
        ("-w 1 --listen 70000 --key-file k python3", "expected a port"),
        ("join localhost --key-file k -- python3", "expected HOST:PORT"),
        ("join localhost:7000 --key-file k", "nothing to run"),
        ("join localhost:7000 --key-file k python3 train.py", "put the command after --"),
        ("-w 1 --replan --relay python3", "--relay needs a port"),
        ("join localhost:7000 --key-file k --relay -- python3", "pass it to the launcher"),
        ("join localhost:7000 --key-file k --require-encryption -- python3", "pass it to the launcher"),
        ("join localhost:7000 --key-file k -w 0 -- python3", "at least one worker"),
        ("join localhost:7000 --key-file k -- python3", "--key-file k: cannot be read"),
        ("join localhost:7000 --key-file text -- python3", "64 hexadecimal digits"),
        ("join localhost:7000 --key-file good -- no-such-program", "no such program"),
    ],
)
def test_bad_options_get_one_line(
    line: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("text").write_text("password")
    Path("good").touch(0o600)
    Path("good").write_text(KEY.hex())
    assert main(line.split()) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert expected in error and not Path("k").exists()
