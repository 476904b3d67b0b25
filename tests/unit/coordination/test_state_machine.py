"""Invariants of the coordinator's state machine, tested with explicit messages and times: no sockets, no clock."""

import json
import random
from dataclasses import asdict, replace
from typing import Any

import pytest

from pipeline.coordination.rpc.codec import Malformed
from pipeline.coordination.rpc.messages import JobRules
from pipeline.coordination.state import reply_cache
from pipeline.coordination.state.gather import HISTORY_SIZE, MAX_WAITING
from pipeline.coordination.state.machine import CoordinatorStateMachine
from pipeline.coordination.state.reply_cache import Outgoing

Message = dict[str, Any]


def wire(message: Message) -> bytes:
    """Serialise a message as a worker does."""
    return json.dumps(message, default=asdict).encode()


def record(fold: str, value: Any) -> dict[str, Any]:
    """Return the message of a record with one field."""
    return {"record": "R", "folds": [fold], "values": [value]}


class Job:
    """A state machine and fake workers that send numbered requests and record all that they receive."""

    def __init__(self, *, stages: int = 1, pipelines: int = 2, **rules: Any) -> None:
        self.rules = JobRules(**{"stages": stages, "pipelines": pipelines, "policy": "all", **rules})
        self.state_machine = CoordinatorStateMachine(0.0)
        self.now = 0.0
        self.received: dict[bytes, list[Message]] = {}
        self.generations: dict[bytes, int] = {}
        self.numbers = 0

    def name(self, pipeline: int, stage: int = 0, incarnation: int = 0) -> bytes:
        return b"p%d.s%d.i%d" % (pipeline, stage, incarnation)

    def deliver(self, outgoing: Outgoing) -> None:
        for worker, payload in outgoing:
            message = json.loads(payload)
            self.received.setdefault(worker, []).append(message)
            if "g" in message and message.get("type") in (None, "fenced"):
                self.generations[worker] = message["g"]

    def send(self, kind: str, pipeline: int, stage: int = 0, incarnation: int = 0, /, **fields: Any) -> int:
        """Send a request and return its number."""
        self.numbers += 1
        worker = self.name(pipeline, stage, incarnation)
        message = {"type": kind, "n": self.numbers, "g": self.generations.get(worker, 0), **fields}
        self.deliver(self.state_machine.handle(worker, wire(message), self.now))
        return self.numbers

    def hello(self, pipeline: int, stage: int = 0, incarnation: int = 0, **fields: Any) -> int:
        known = {"stage": stage, "pipeline": pipeline, "incarnation": incarnation, "timeout_s": 100.0}
        address = f"host{pipeline}:{stage}.{incarnation}"
        return self.send(
            "hello", pipeline, stage, incarnation, **{**known, "address": address, "rules": self.rules, **fields}
        )

    def start(self) -> Job:
        for pipeline in range(self.rules.pipelines):
            for stage in range(self.rules.stages):
                self.hello(pipeline, stage)
        return self

    def begin(self, segment: int, first: int = 0, stop: int = 100, *, but: int = -1) -> Job:
        for pipeline in self.state_machine.live:
            for stage in range(self.rules.stages):
                if pipeline != but:
                    self.send("begin", pipeline, stage, segment=segment, first=first, stop=stop)
        return self

    def reply(self, number: int) -> Message | None:
        found = [message for received in self.received.values() for message in received if message.get("n") == number]
        assert all(message == found[0] for message in found)
        return found[0] if found else None

    def pushes(self, kind: str, pipeline: int, stage: int = 0, incarnation: int = 0) -> list[Message]:
        return [m for m in self.received.get(self.name(pipeline, stage, incarnation), []) if m.get("type") == kind]

    def tick(self, now: float) -> None:
        self.now = now
        self.deliver(self.state_machine.tick(now))

    def lose(self, pipeline: int, why: str = "killed") -> None:
        self.deliver(self.state_machine.lost(pipeline, why, self.now))

    def ready(self, pipeline: int, stage: int = 0, incarnation: int = 0, step: int = 1) -> int:
        return self.send("ready", pipeline, stage, incarnation, step=step, scope="")

    def final(self, pipeline: int, stage: int = 0, segment: int = 0, attempt: int = 0) -> int:
        return self.send("final", pipeline, stage, segment=segment, attempt=attempt)

    def batch_index(self, pipeline: int, k: int, stage: int = 0, segment: int = 0) -> Any:
        return self.reply(self.send("batch", pipeline, stage, segment=segment, k=k))

    def gather(self, pipeline: int, stage: int = 0, /, **fields: Any) -> int:
        return self.send("gather", pipeline, stage, **{"key": "x", "scope": "all", "fold": "given", **fields})

    def members(self, number: int) -> list[int] | None:
        reply = self.reply(number)
        return None if reply is None else reply["members"]

    def error(self, number: int) -> str | None:
        reply = self.reply(number)
        return None if reply is None else reply.get("error")


# --- the start


def test_job_starts_when_all_workers_have_sent_hello() -> None:
    job = Job(stages=2)
    numbers = [job.hello(0, 0), job.hello(0, 1), job.hello(1, 0)]
    assert not any(map(job.reply, numbers))
    numbers.append(job.hello(1, 1))
    for number in numbers:
        welcome = job.reply(number)
        assert welcome is not None and not welcome["late"] and welcome["live"] == [0, 1]
    assert welcome["peers"] == [[0, "host0:1.0"], [1, "host1:1.0"]]  # replicas of its own stage


def test_start_does_not_wait_for_a_lost_pipeline() -> None:
    job = Job(pipelines=3)
    job.lose(2)
    first = job.hello(0)
    second = job.hello(1)
    assert job.reply(first)["live"] == job.reply(second)["live"] == [0, 1]  # type: ignore[index]


def test_pipeline_silent_before_the_start_is_lost_and_joins_late() -> None:
    job = Job(stages=1, pipelines=3)
    lost = job.hello(0)
    job.now = 49.0
    job.hello(1)
    job.tick(50.0)
    assert job.reply(job.hello(2))["live"] == [1, 2]  # type: ignore[index]
    assert job.reply(lost)["late"]  # type: ignore[index]


def test_worker_with_different_rules_is_refused_in_one_line() -> None:
    job = Job()
    job.hello(0)
    other = replace(job.rules, max_group=3)
    reply = job.reply(job.hello(1, rules=other))
    assert reply is not None and reply["error"] == "refused"
    assert "max_group 3 (the first: 8)" in reply["text"] and "\n" not in reply["text"]


def test_start_timeout_names_the_missing_workers() -> None:
    job = Job(stages=2, heartbeat_timeout_s=1e6)
    waiting = job.hello(0, 0)
    job.hello(1, 1)
    assert job.state_machine.next_wake == 100.0
    job.tick(100.0)
    reply = job.reply(waiting)
    assert reply is not None and reply["error"] == "timeout"
    assert reply["text"] == "waited 100 s (hello) for stage 1 of pipeline 0, stage 0 of pipeline 1"


# --- messages


def test_forwarded_values_reach_only_the_last_stage_of_the_first_live_pipeline() -> None:
    job = Job(stages=2, pipelines=3).start()
    assert job.reply(job.send("forward", 1, 1, value=[1, 2])) is not None
    job.lose(0)
    job.send("forward", 2, 1, value="later")
    received = {
        name: [m["value"] for m in messages if m.get("type") == "forwarded"] for name, messages in job.received.items()
    }
    assert {name: values for name, values in received.items() if values} == {
        job.name(0, 1): [[1, 2]], job.name(1, 1): ["later"],
    }  # fmt: skip


@pytest.mark.parametrize(
    "message",
    [
        {},
        {"type": 7, "g": 0, "n": 99},
        {"type": "dance", "g": 0, "n": 99},
        {"type": "ready", "g": 0, "n": 99},
        {"type": "ready", "g": 0, "n": 99, "step": "one", "scope": ""},
        {"type": "ready", "g": 0, "n": True, "step": 1, "scope": ""},
        {"type": "gather", "g": 0, "n": 99, "key": "x", "scope": "moon", "fold": "given", "value": 1},
        {"type": "suspect", "g": 0, "n": 99, "pipeline": 9},
        {"type": "hello", "n": 1, "rules": {}},
    ],
)
def test_malformed_message_changes_no_state(message: Message) -> None:
    job = Job().start()
    with pytest.raises(Malformed):
        job.state_machine.handle(job.name(0), wire(message), 0.0)
    groups = [job.ready(0), job.ready(1)]
    assert [job.members(number) for number in groups] == [[0, 1], [0, 1]]


def test_duplicate_request_gets_the_same_reply() -> None:
    job = Job().start().begin(0)
    message = {"type": "ready", "n": 77, "g": 0, "step": 1, "scope": ""}
    assert job.state_machine.handle(job.name(0), wire(message), 0.0) == []
    assert job.state_machine.handle(job.name(0), wire(message), 0.0) == []  # still pending
    job.ready(1)
    (again,) = job.state_machine.handle(job.name(0), wire(message), 0.0)  # resent, as after a lost reply
    reply = json.loads(again[1])
    assert reply["members"] == [0, 1] and reply["n"] == 77


# --- groups


def test_a_second_ready_of_a_waiting_worker_is_refused() -> None:
    job = Job().start()
    job.ready(0)
    assert job.error(job.ready(0)) == "refused"


def test_groups_are_mapped_to_the_requests_of_their_own_stage() -> None:
    job = Job(stages=2).start()
    a = job.ready(0, 0)
    b = job.ready(0, 1)
    c = job.ready(1, 1)
    assert job.reply(a) is None and job.members(b) == job.members(c) == [0, 1]
    assert job.members(job.ready(1, 0)) == [0, 1] == job.members(a)


def test_next_wake_includes_the_group_schedulers_deadline() -> None:
    job = Job(policy="partial", wait="reference", heartbeat_timeout_s=100.0).start()
    lone = job.ready(0)
    wake = job.state_machine.next_wake
    assert wake is not None and 0 < wake < 0.1
    job.tick(wake)
    assert job.members(lone) == [0]


def test_group_timeout_names_the_missing_workers() -> None:
    job = Job(pipelines=3, heartbeat_timeout_s=1e6).start()
    waiting = job.ready(0)
    job.tick(100.0)
    reply = job.reply(waiting)
    assert reply is not None and reply["error"] == "timeout"
    assert "stage 0 of pipeline 1, stage 0 of pipeline 2" in reply["text"]


# --- losses


def test_silence_of_exactly_the_timeout_is_a_loss() -> None:
    job = Job(pipelines=2, heartbeat_timeout_s=3.0).start().begin(0)
    job.now = 2.0
    job.send("ping", 1)
    assert job.state_machine.next_wake == 3.0
    job.tick(2.999999)
    assert job.state_machine.live == (0, 1)
    job.tick(3.0)
    assert job.state_machine.live == (1,)
    assert job.state_machine.next_wake == 5.0
    (lost,) = job.pushes("lost", 1)
    assert lost["pipeline"] == 0 and lost["g"] == 1 and "stage 0 was silent for 3 s" in lost["text"]


def run_until(job: Job, end: int, *, heard: tuple[int, ...] = ()) -> None:
    """Let the seconds pass, with heartbeats from these pipelines."""
    for second in range(int(job.now) + 1, end + 1):
        job.now = second
        for pipeline in heard:
            job.send("ping", pipeline)
        job.tick(second)


def test_coordinator_pause_does_not_count_as_worker_silence() -> None:
    job = Job(heartbeat_timeout_s=3.0).start().begin(0)
    job.now = 10.0
    job.state_machine.paused(10.0, job.now)
    run_until(job, 12, heard=(1,))
    assert job.state_machine.live == (0, 1)
    run_until(job, 13, heard=(1,))
    assert job.state_machine.live == (1,)


def test_last_pipeline_may_be_silent_for_the_timeout() -> None:
    job = Job(heartbeat_timeout_s=3.0).start().begin(0)
    job.lose(0)
    run_until(job, 99)
    assert job.state_machine.live == (1,) and job.state_machine.stopped is None
    run_until(job, 100)
    assert job.state_machine.live == () and job.state_machine.stopped is not None


def test_a_stall_of_all_pipelines_costs_only_those_that_do_not_wake_up() -> None:
    job = Job(pipelines=3, heartbeat_timeout_s=3.0).start().begin(0)
    run_until(job, 1, heard=(1,))
    run_until(job, 80)
    (note,) = job.state_machine.take_notes()
    assert "the job will wait up to 100 s (--timeout) for stage 0 of pipeline 0, stage 0 of pipeline 1" in note
    run_until(job, 82, heard=(1,))
    run_until(job, 84, heard=(0, 1))
    assert job.state_machine.live == (0, 1)
    assert job.state_machine.take_notes()[-1] == "the job continues after 83 s"


def test_a_worker_may_be_silent_for_longer_before_training_begins() -> None:
    job = Job(heartbeat_timeout_s=2.0).start()
    run_until(job, 39, heard=(1,))
    assert job.state_machine.live == (0, 1)
    run_until(job, 40, heard=(1,))
    assert job.state_machine.live == (1,)


def test_last_team_gets_the_longer_heartbeat_timeout_too() -> None:
    job = Job(pipelines=4, team=2, even=True, heartbeat_timeout_s=1.0).start()
    job.lose(3)
    job.tick(2.0)
    assert job.state_machine.live == (0, 1) and job.state_machine.stopped is None
    job.tick(100.0)
    assert job.state_machine.stopped is not None


def test_loss_notifies_all_workers_and_unblocks_their_requests() -> None:
    job = Job(stages=2, pipelines=3).start().begin(0)
    waiting = [job.ready(0), job.ready(2)]
    value = job.gather(0, value=record("sum", {"n": 5}), scope="stage", fold="record")
    other = job.gather(2, value=record("sum", {"n": 6}), scope="stage", fold="record")
    job.lose(1, "killed")
    assert [job.members(number) for number in waiting] == [[0, 2], [0, 2]]
    assert job.reply(value)["value"] == job.reply(other)["value"] == [{"n": 11}]  # type: ignore[index]
    assert [len(job.pushes("lost", pipeline, stage)) for pipeline in (0, 2) for stage in (0, 1)] == [1, 1, 1, 1]
    assert len(job.pushes("fenced", 1, 0)) == len(job.pushes("fenced", 1, 1)) == 1


def test_loss_notification_precedes_the_group_that_it_causes() -> None:
    job = Job(pipelines=2).start()
    job.ready(0)
    job.lose(1)
    assert [message.get("type", "answer") for message in job.received[job.name(0)][-2:]] == ["lost", "answer"]


def test_a_suspicion_is_a_loss_unless_it_comes_from_a_lost_pipeline() -> None:
    job = Job(pipelines=3).start()
    job.send("suspect", 0, pipeline=1)
    assert job.state_machine.live == (0, 2)
    late = job.send("suspect", 1, pipeline=0, g=0)
    assert job.error(late) == "fenced"
    job.send("suspect", 1, pipeline=0)  # now with its new generation
    job.send("suspect", 2, pipeline=2)  # itself
    assert job.state_machine.live == (0, 2)


def test_suspected_server_is_lost_unless_it_holds_a_last_copy() -> None:
    job = Job(pipelines=3, servers=3, server_replicas=2).start()
    job.lose(2)
    for suspected, by in ((0, 2), (1, 0), (1, 1), (2, 1)):  # a lost pipeline's report is ignored
        job.send("suspect server", by, server=suspected, why="it was silent")
    assert [job.pushes("server lost", pipeline) for pipeline in range(3)] == [
        [{"type": "server lost", "server": 1}]
    ] * 3
    assert "server 1 was declared lost: it was silent (stage 0)" in job.state_machine.take_notes()
    job.deliver(job.state_machine.handle(job.name(0), wire({"type": "ping", "g": 0, "anew": True}), 0.0))
    assert job.pushes("present", 0)[-1]["lost_servers"] == [1]
    assert job.reply(job.hello(2, incarnation=1))["lost_servers"] == [1]  # type: ignore[index]


def test_lost_server_returns_when_all_stages_fill_it_in_one_segment() -> None:
    job = Job(stages=2, pipelines=2, servers=3, server_replicas=2).start().begin(0)
    job.send("suspect server", 0, server=1, why="it was silent")
    job.send("server filled", 0, 0, server=1, address="here:1")
    job.begin(1)  # what was copied is out of date
    job.send("server filled", 0, 1, server=1, address="here:1")
    job.send("server filled", 0, 0, server=1, address="there:2")  # not the same process any more
    assert job.state_machine.lost_servers == {1} and not job.pushes("server returned", 1)
    job.send("server filled", 0, 1, server=1, address="there:2")
    assert job.pushes("server returned", 1) == [{"type": "server returned", "server": 1, "address": "there:2"}]
    assert not job.state_machine.lost_servers
    job.send("suspect server", 0, server=2, why="it was silent")
    welcome = job.reply(job.hello(1, incarnation=1))
    assert (welcome["lost_servers"], welcome["returned_servers"]) == ([2], [[1, "there:2"]])  # type: ignore[index]


def test_pending_requests_of_a_lost_pipeline_are_fenced() -> None:
    job = Job(pipelines=2).start().begin(0)
    group = job.ready(1)
    values = job.gather(1, value=5)
    job.lose(1)
    assert job.error(group) == job.error(values) == "fenced"


def test_requests_of_an_old_generation_are_fenced() -> None:
    job = Job(pipelines=2).start().begin(0)
    job.lose(1)
    for kind, fields in {
        "ready": {"step": 1, "scope": ""},
        "final": {"segment": 0, "attempt": 0},
        "begin": {"segment": 7, "first": 0, "stop": 1},
        "gather": {"key": "x", "value": 1, "scope": "all", "fold": "given"},
        "state source": {"not_from": -1},
        "refreshed": {},
    }.items():
        assert job.error(job.send(kind, 1, g=0, **fields)) == "fenced", kind
    assert job.batch_index(0, 0)["batch_index"] == 0  # segment 7 has not begun


def test_ping_of_an_old_generation_gets_a_fenced_notification() -> None:
    job = Job(pipelines=2).start()
    job.lose(1)
    before = len(job.pushes("fenced", 1))
    job.send("ping", 1, g=0)
    assert len(job.pushes("fenced", 1)) == before + 1 and job.pushes("pong", 1)


def test_lost_pipeline_immediately_gets_a_singleton_group() -> None:
    job = Job(stages=2, pipelines=2).start().begin(0)
    job.lose(1)
    reply = job.reply(job.ready(1, 0))
    assert reply is not None and reply["members"] == [1] and reply["round"] == -1
    assert reply["reason"] == "pipeline 1 is incomplete"


def test_too_few_pipelines_stop_the_job_with_the_reasons() -> None:
    job = Job(pipelines=3, min_replicas=2).start()
    waiting = job.ready(0)
    job.lose(1, "host w1 was cut off")
    assert job.reply(waiting) is None
    job.lose(2, "killed by signal 9")
    (stop,) = job.pushes("stop", 0)
    assert stop["text"] == (
        "1 of 3 pipelines is left, and --min-replicas is 2: pipeline 1 was declared lost: host w1 was cut off; "
        "pipeline 2 was declared lost: killed by signal 9"
    )
    assert job.error(waiting) == "too few" == job.error(job.ready(0))


# --- batch assignment


def test_all_stages_get_the_same_batch_index() -> None:
    job = Job(stages=2).start().begin(0, 10, 13)
    assert [
        job.batch_index(0, 0)["batch_index"],
        job.batch_index(1, 0)["batch_index"],
        job.batch_index(0, 1)["batch_index"],
    ] == [
        10,
        11,
        12,
    ]
    assert [
        job.batch_index(0, 0, 1)["batch_index"],
        job.batch_index(1, 0, 1)["batch_index"],
        job.batch_index(0, 1, 1)["batch_index"],
    ] == [10, 11, 12]
    assert job.batch_index(0, 2)["batch_index"] is None is job.batch_index(1, 1)["batch_index"]


def test_begin_is_idempotent_and_refuses_conflicting_bounds() -> None:
    job = Job().start().begin(0, 0, 4).begin(0, 0, 4)
    assert job.batch_index(0, 0)["batch_index"] == 0
    assert job.error(job.send("begin", 1, segment=0, first=0, stop=5)) == "refused"
    assert job.batch_index(1, 0, segment=1)["error"] == "refused"


def test_stages_of_a_lost_pipeline_still_agree_on_batch_indices() -> None:
    job = Job(stages=2).start().begin(0, 0, 10)
    assert job.batch_index(1, 0)["batch_index"] == 0
    job.lose(1)
    assert (
        job.batch_index(1, 0, 1)["batch_index"] == 0
        and job.batch_index(1, 1, 1)["batch_index"] is None is job.batch_index(1, 1)["batch_index"]
    )
    assert job.batch_index(0, 0)["batch_index"] == 0  # reassigned to another pipeline
    for pipeline in (0,):
        for stage in (0, 1):
            job.final(pipeline, stage)
    job.begin(1, 10, 20)
    assert (
        job.batch_index(1, 0, 1)["batch_index"] == 0 and job.batch_index(1, 1, 1)["batch_index"] is None
    )  # even after the others have moved on


# --- rejoining


def rejoin(job: Job, pipeline: int, incarnation: int = 0) -> list[int]:
    """Make every stage ask for a state source and report the copy; return the `refreshed` request numbers."""
    numbers = []
    for stage in range(job.rules.stages):
        state_source = job.reply(job.send("state source", pipeline, stage, incarnation, not_from=-1))
        assert state_source is not None and state_source["pipeline"] in job.state_machine.live, state_source
        numbers.append(job.send("refreshed", pipeline, stage, incarnation))
    return numbers


def test_a_pipeline_is_live_again_when_all_its_stages_have_copied() -> None:
    job = Job(stages=2, pipelines=3).start().begin(0)
    assert [job.batch_index(1, k)["batch_index"] for k in range(3)] == [0, 1, 2]
    job.lose(1)
    state_source = job.reply(job.send("state source", 1, 0, not_from=-1))
    assert state_source is not None and state_source["address"] == f"host{state_source['pipeline']}:0.0"
    first = job.send("refreshed", 1, 0)
    assert job.reply(first) is None and job.state_machine.live == (0, 2)
    second = job.send("refreshed", 1, 1)
    for welcome in (job.reply(first), job.reply(second)):
        assert welcome is not None and (welcome["g"], welcome["segment"], welcome["k"]) == (1, 0, 3)
    assert job.state_machine.live == (0, 1, 2)
    (joined,) = job.pushes("joined", 2, 1)
    assert joined == {"type": "joined", "pipeline": 1, "g": 1, "address": "host1:1.0"}
    assert job.batch_index(1, 3)["batch_index"] == 0  # handed out again
    waiting = [job.ready(pipeline) for pipeline in range(3)]
    assert job.members(waiting[0]) == [0, 1, 2]


def test_all_stages_use_the_same_state_source_and_switch_together() -> None:
    job = Job(stages=2, pipelines=4).start().begin(0)
    job.lose(3)

    def state_source(stage: int, not_from: int = -1) -> int:
        reply = job.reply(job.send("state source", 3, stage, not_from=not_from))
        assert reply is not None
        return int(reply["pipeline"])

    chosen = state_source(0)
    assert state_source(1) == chosen
    other = state_source(1, not_from=chosen)
    assert other != chosen and state_source(0, not_from=chosen) == other
    job.lose(other)
    assert state_source(0) not in (other, 3)


def test_concurrent_joiners_get_different_state_sources() -> None:
    job = Job(pipelines=4).start().begin(0)
    job.lose(0)
    job.lose(1)
    sources = [job.reply(job.send("state source", pipeline, not_from=-1)) for pipeline in (0, 1)]
    assert sorted(state_source["pipeline"] for state_source in sources if state_source) == [2, 3]


def test_restarted_processes_rejoin_and_replace_the_old_ones() -> None:
    job = Job(stages=2, pipelines=2).start().begin(0)
    assert job.batch_index(1, 0)["batch_index"] == 0
    job.lose(1)
    welcome = job.reply(job.hello(1, 0, incarnation=1))
    assert welcome is not None and welcome["late"] and welcome["k"] == 1 and welcome["live"] == [0]
    assert welcome["g"] == 2  # a generation that the old processes never had
    job.hello(1, 1, incarnation=1)
    numbers = rejoin(job, 1, incarnation=1)
    assert job.state_machine.live == (0, 1)
    assert [job.reply(number)["k"] for number in numbers] == [1, 1]  # type: ignore[index]
    (joined,) = job.pushes("joined", 0, 1)
    assert joined["address"] == "host1:1.1" and joined["g"] == 2
    assert job.error(job.ready(1, 0)) == "replaced"
    assert job.pushes("replaced", 1, 0) == []
    job.send("ping", 1, 0)
    assert len(job.pushes("replaced", 1, 0)) == 1
    assert (
        job.error(
            job.send(
                "hello",
                1,
                0,
                **{
                    "stage": 0,
                    "pipeline": 1,
                    "incarnation": 0,
                    "address": "",
                    "timeout_s": 1.0,
                    "rules": job.rules,
                },
            )
        )
        == "replaced"
    )


def test_new_incarnation_implies_the_loss_of_the_old_one() -> None:
    job = Job(pipelines=2).start().begin(0)
    waiting = job.ready(0)
    job.hello(1, incarnation=1)
    assert job.members(waiting) == [0] and len(job.pushes("lost", 0)) == 1
    job.deliver(job.state_machine.lost(1, "the launcher is slow", 0.0, incarnation=0))
    rejoin(job, 1, incarnation=1)
    assert job.state_machine.live == (0, 1)
    job.deliver(job.state_machine.lost(1, "the launcher is slow", 0.0, incarnation=0))
    assert job.state_machine.live == (0, 1)


def test_join_is_deferred_between_segments() -> None:
    job = Job(stages=2, pipelines=3).start().begin(0, 0, 5)
    job.lose(2)
    finals = [job.final(pipeline, 0) for pipeline in (0, 1)]
    assert job.members(finals[0]) == [0, 1]
    numbers = rejoin(job, 2)
    assert not any(map(job.reply, numbers)) and job.state_machine.live == (0, 1)
    others = [job.final(pipeline, 1) for pipeline in (0, 1)]
    assert job.members(others[0]) == [0, 1]  # as at stage 0
    job.begin(1, 5, 10, but=1)
    late = job.gather(
        1, key="score/0", value=record("sum", {"n": 1}), scope="stage", fold="record"
    )  # still in segment 0
    assert not any(map(job.reply, numbers))
    reply = job.gather(0, key="score/0", value=record("sum", {"n": 2}), scope="stage", fold="record")
    assert job.reply(reply)["value"] == job.reply(late)["value"] == [{"n": 3}]  # type: ignore[index]
    job.begin(1, 5, 10)
    for number in numbers:
        welcome = job.reply(number)
        assert welcome is not None and welcome["segment"] == 1
    assert job.state_machine.live == (0, 1, 2)


def test_final_average_waits_for_a_pipeline_that_joined_before_it() -> None:
    job = Job(pipelines=2).start().begin(0, 0, 5)
    job.lose(1)
    numbers = rejoin(job, 1)
    assert job.reply(numbers[0]) is not None
    first = job.final(0)
    assert job.reply(first) is None
    assert job.members(job.final(1)) == [0, 1] == job.members(first)


def test_silent_stage_delays_the_rejoin_until_its_next_heartbeat() -> None:
    job = Job(stages=2, pipelines=2, heartbeat_timeout_s=3.0).start().begin(0)
    job.lose(1)
    for stage in (0, 1):  # the launcher's notice was wrong
        job.send("ping", 1, stage)
    first = job.send("refreshed", 1, 0)
    job.now = 2.0
    for pipeline, stage in ((0, 0), (0, 1), (1, 1)):
        job.send("ping", pipeline, stage)
    job.tick(3.0)  # stage 0 of pipeline 1 is silent
    second = job.send("refreshed", 1, 1)
    assert job.reply(first) is None and job.reply(second) is None
    job.send("ping", 1, 0)
    assert job.reply(first) is not None and job.reply(second) is not None and job.state_machine.live == (0, 1)


def test_rejoining_after_the_end_gets_job_over() -> None:
    job = Job(pipelines=2).start().begin(0)
    job.lose(1)
    job.send("state source", 1, not_from=-1)
    job.final(0)
    waiting = job.send("refreshed", 1)
    assert job.reply(waiting) is None
    job.send("bye", 0)
    assert job.error(waiting) == "over" == job.error(job.send("state source", 1, not_from=-1))
    assert not job.state_machine.over
    job.send("bye", 1)
    assert job.state_machine.over


def test_second_loss_restarts_the_rejoin() -> None:
    job = Job(stages=2, pipelines=2).start().begin(0)
    job.lose(1)
    first = job.send("refreshed", 1, 0)
    job.lose(1)
    assert job.error(first) == "fenced"
    job.send("refreshed", 1, 1)
    assert job.state_machine.live == (0,)
    assert job.reply(job.send("refreshed", 1, 0)) is not None and job.state_machine.live == (0, 1)


def job_with_two_stale_joiners(**rules: Any) -> Job:
    """Return a job whose pipelines 1 and 2 were admitted with state of segment 0 and must copy pipeline 0 again."""
    job = Job(pipelines=3, **rules).start().begin(0, 0, 5)
    job.lose(1)
    job.lose(2)
    job.final(0)
    rejoin(job, 1)
    rejoin(job, 2)
    assert job.state_machine.live == (0,)
    job.begin(1, 5, 10)
    assert job.state_machine.live == (0, 1, 2)
    return job


def test_pipeline_that_is_still_copying_is_no_state_source() -> None:
    job = job_with_two_stale_joiners()
    for pipeline in (1, 2):
        for not_from in (-1, 0):
            state_source = job.reply(job.send("state source", pipeline, not_from=not_from))
            assert state_source is not None and state_source["pipeline"] == 0


def test_only_holder_of_the_newest_weights_gets_a_longer_heartbeat_timeout() -> None:
    job = job_with_two_stale_joiners(heartbeat_timeout_s=3.0)
    for now in (2.0, 4.0, 6.0):
        job.now = now
        job.send("ping", 1)
        job.send("ping", 2)
        job.tick(now)
    assert job.state_machine.live == (0, 1, 2)
    job.send("begin", 1, segment=1, first=5, stop=10)  # it has copied
    job.send("ping", 2)
    job.tick(7.0)
    assert job.state_machine.live == (1, 2)


def test_losing_the_newest_weights_promotes_an_older_copy() -> None:
    job = job_with_two_stale_joiners()
    job.now = 1.0
    job.send("ping", 2)  # the most recent heartbeat
    job.lose(0)
    sources = [job.reply(job.send("state source", pipeline, not_from=0)) for pipeline in (1, 2)]
    assert [state_source and state_source["pipeline"] for state_source in sources] == [2, 2]
    assert any("pipeline 2 continues from older weights" in note for note in job.state_machine.take_notes())
    assert job.batch_index(2, 0, segment=1)["batch_index"] == 5


# --- final averages


def test_survivors_repeat_a_broken_final_average() -> None:
    job = Job(pipelines=3).start().begin(0)
    numbers = [job.final(pipeline) for pipeline in range(3)]
    assert job.members(numbers[0]) == [0, 1, 2]
    rounds = {job.reply(number)["round"] for number in numbers}  # type: ignore[index]
    job.lose(1)
    confirm = [job.gather(pipeline, key="final/0/0", value=False, scope="stage") for pipeline in (0, 2)]
    assert job.reply(confirm[0])["value"] is False  # type: ignore[index]
    again = [job.final(pipeline, attempt=1) for pipeline in (0, 2)]
    assert job.members(again[0]) == job.members(again[1]) == [0, 2]
    assert job.reply(again[0])["round"] not in rounds  # type: ignore[index]


def test_a_lost_pipeline_has_no_final_average() -> None:
    job = Job(pipelines=2).start().begin(0)
    job.lose(1)
    assert job.error(job.final(1)) == "fenced"
    assert job.members(job.final(0)) == [0]


def test_the_final_average_of_a_segment_that_the_others_have_finished_is_refused() -> None:
    job = Job(pipelines=2).start().begin(0)
    for pipeline in (0, 1):
        job.final(pipeline)
    job.begin(1, 100, 200, but=1)
    assert job.error(job.final(1, segment=0)) == "fenced"


# --- gathers


@pytest.mark.parametrize(
    ("scope", "members"), [("stage", [0, 2, 4]), ("pipeline", [0, 1]), ("all", [0, 1, 2, 3, 4, 5])]
)
def test_gather_completes_when_all_members_have_contributed(scope: str, members: list[int]) -> None:
    job = Job(stages=2, pipelines=3).start()
    numbers = []
    for rank in members:
        assert not any(map(job.reply, numbers))
        numbers.append(job.gather(rank // 2, rank % 2, value=rank * 10, scope=scope, fold="rows to first"))
    first, *others = map(job.reply, numbers)
    assert first["rows"] == [[rank, rank * 10] for rank in members]  # type: ignore[index]
    assert all(other["value"] is None and other["rows"] is None for other in others)  # type: ignore[index]


@pytest.mark.parametrize(
    ("fold", "values", "value"),
    [
        ("nothing", ["x", 1, None], None),
        ("record", [record("all", value) for value in (True, False, True)], [False]),
        ("record", [record("sum", value) for value in ({"n": 1}, {"m": 2}, {"n": 4})], [{"n": 5, "m": 2}]),
        ("record", [record("sum", 1), record("any", True), record("sum", 1)], None),
        ("record", [record("min", value) for value in (1, "1", [1])], None),
        ("given", [None, [4, 6], None], [4, 6]),
        ("given", [None, None, None], None),
    ],
)
def test_gather_replies_with_the_folded_value(fold: str, values: list[Any], value: Any) -> None:
    job = Job(pipelines=3).start()
    numbers = [job.gather(pipeline, value=one, fold=fold) for pipeline, one in enumerate(values)]
    assert [job.reply(number)["value"] for number in numbers] == [value] * 3  # type: ignore[index]


def test_logging_rank_is_the_last_stage_of_the_first_live_pipeline() -> None:
    job = Job(stages=2, pipelines=3).start().begin(0)
    numbers = {
        (pipeline, stage): job.gather(pipeline, stage, value=0, fold="rows to speaker")
        for pipeline in (0, 1, 2)
        for stage in (0, 1)
        if (pipeline, stage) != (0, 0)
    }
    job.lose(0)
    assert {place for place, number in numbers.items() if (job.reply(number) or {}).get("rows")} == {(1, 1)}
    assert [rank for rank, _ in job.reply(numbers[1, 1])["rows"]] == [2, 3, 4, 5]  # type: ignore[index]


@pytest.mark.parametrize(
    "fields",
    [
        {"fold": "rows"},
        {"fold": "record"},
        {"fold": "record", "value": record("sum", {"n": "1"})},
        {"fold": "record", "value": record("sum", 1 << 2000)},
        {"fold": "record", "value": record("mean", 1)},
    ],
)
def test_a_value_that_cannot_be_folded_is_refused(fields: dict[str, Any]) -> None:
    job = Job().start()
    assert job.error(job.gather(0, **{"value": 1, **fields})) == "refused"


def bytes_received(job: Job, worker: bytes) -> int:
    """Return the number of bytes that a worker has received."""
    return sum(len(json.dumps(message, separators=(",", ":"))) for message in job.received.get(worker, []))


@pytest.mark.parametrize("fold", ["nothing", "record", "given", "rows to first", "rows to speaker"])
def test_gather_traffic_grows_linearly_with_the_workers(fold: str) -> None:
    through = {}
    for workers in (16, 32, 64):
        job = Job(stages=2, pipelines=workers // 2).start()
        job.received.clear()
        for rank in range(workers):
            value: Any = record("sum", {"a value of some length": 0.125}) if fold == "record" else "x" * 1000
            if fold == "given" and rank:
                value = None
            job.gather(*divmod(rank, 2), value=value, fold=fold)
        received = [bytes_received(job, job.name(*divmod(rank, 2))) for rank in range(workers)]
        through[workers] = sum(received) / workers
        assert sorted(received)[-2] < (1100 if fold == "given" else 100)  # all but the one that gets the rows
    assert through[64] < 1.1 * through[16]


def test_state_stays_bounded_when_uneven_replicas_gather_two_thousand_times() -> None:
    job = Job(pipelines=3, heartbeat_timeout_s=1e6).start().begin(0)
    for probe in range(2000):
        for pipeline in (0, 1) if probe % 10 else (0, 1, 2):  # the third one makes a tenth of the updates
            job.gather(pipeline, key=f"consensus/{probe if pipeline < 2 else probe // 10}", value=[0.5] * 10)
            job.send("first", pipeline, key=f"live/{probe}", value=[0, 1, 2], segment=0)
    inner = job.state_machine._job
    assert inner is not None
    assert len(inner.gathers) <= 2 * 3 * MAX_WAITING + HISTORY_SIZE  # open gathers, their waiters, finished gathers
    assert (
        len(inner.replies.expired(inner.membership.asking(), -1.0)) == 0
        and len(inner.membership.asking()) <= 3 * MAX_WAITING
    )
    assert all(len(worker.sent_replies) <= reply_cache.HISTORY_SIZE for worker in inner.membership.members.values())
    for segment in (1, 2):
        job.begin(segment, 100 * segment, 100 * segment + 100)
    assert len(inner.first_values) == 0
    job.tick(1000.0)  # every time limit has passed
    assert len(inner.gathers) <= HISTORY_SIZE and not inner.membership.asking()


def test_first_values_are_kept_for_the_start_and_for_lost_pipelines() -> None:
    job = Job(pipelines=2).start()
    job.send("first", 0, key="cut", value=[4, 6], segment=-1)
    job.begin(0)
    job.send("first", 0, key="live", value=[0, 1], segment=0)
    job.lose(1)  # it has begun segment 0, and may not know that it is lost
    for segment in (1, 2, 3):
        job.begin(segment, 100 * segment, 100 * segment + 100)
        job.send("first", 0, key="live", value=[0], segment=segment)
    job.generations[job.name(1)] = 0
    assert job.reply(job.send("first", 1, key="live", value=[1], segment=0))["value"] == [0, 1]  # type: ignore[index]
    assert job.reply(job.send("first", 1, key="cut", value=[5, 5], segment=-1))["value"] == [4, 6]  # type: ignore[index]
    assert len(job.state_machine._job.first_values) == 4  # type: ignore[union-attr, arg-type]


def test_acknowledged_replies_are_evicted_from_the_cache() -> None:
    job = Job(pipelines=1).start()
    asked = [job.gather(0, key=str(number), value="x" * 1000, fold="rows to first") for number in range(10)]
    worker = job.state_machine._job.membership.members[job.name(0)]  # type: ignore[union-attr]
    assert set(asked) <= worker.sent_replies.keys()
    job.send("ping", 0, a=asked[-1])
    assert list(worker.sent_replies) == asked[-1:]
    job.received.clear()
    late = {"type": "gather", "n": asked[0], "g": 0, "key": "0", "value": "x", "scope": "all", "fold": "rows to first"}
    job.deliver(job.state_machine.handle(job.name(0), wire(late), 0.0))  # a delayed duplicate request
    assert not job.received


@pytest.mark.parametrize("knows", [False, True])
@pytest.mark.parametrize("scope", ["all", "pipeline"])
def test_gather_of_a_lost_pipeline_is_fenced(scope: str, knows: bool) -> None:
    """Even within its own pipeline: one stage may already have been fenced in the gather that another enters later."""
    job = Job(pipelines=3, stages=2).start().begin(0)
    job.lose(2)
    assert job.error(job.gather(2, value=1, scope=scope, g=int(knows))) == "fenced"


def test_gather_result_does_not_change_for_a_late_contribution() -> None:
    job = Job(pipelines=3).start().begin(0)
    for pipeline in (0, 1):
        job.gather(pipeline, value=record("sum", {"n": 1}), fold="record")
    job.lose(2)
    rejoin(job, 2)
    late = job.gather(2, value=record("sum", {"n": 1}), fold="record")
    assert job.reply(late)["value"] == [{"n": 2}]  # type: ignore[index]


def test_gather_timeout_names_the_missing_workers() -> None:
    job = Job(pipelines=3, heartbeat_timeout_s=1e6).start()
    waiting = job.gather(1, key="score/3", value=1)
    job.tick(100.0)
    assert job.reply(waiting)["text"] == (  # type: ignore[index]
        "waited 100 s (gather) for stage 0 of pipeline 0, stage 0 of pipeline 2 to provide 'score/3'"
    )


def test_first_value_wins_for_all_workers() -> None:
    job = Job(pipelines=2).start()
    assert job.reply(job.send("first", 1, key="cut", value=[4, 6], segment=-1))["value"] == [4, 6]  # type: ignore[index]
    assert job.reply(job.send("first", 0, key="cut", value=[5, 5], segment=-1))["value"] == [4, 6]  # type: ignore[index]


# --- the end


def test_job_is_over_when_all_have_sent_bye_or_are_lost_and_silent() -> None:
    job = Job(pipelines=3, heartbeat_timeout_s=3.0).start().begin(0)
    job.lose(2)
    job.send("bye", 0)
    assert not job.state_machine.over
    waiting = job.ready(1)
    assert job.members(waiting) == [1]  # a finished pipeline is not waited for
    job.send("bye", 1)
    assert job.state_machine.over and job.state_machine.live == ()
    assert not job.pushes("stop", 1)  # two have finished
    job.send("ping", 2)
    assert not job.state_machine.over
    job.tick(3.0)
    assert job.state_machine.over


def test_crash_after_bye_is_not_a_loss() -> None:
    job = Job(pipelines=2).start().begin(0)
    job.send("bye", 1)
    job.lose(1)
    assert not job.pushes("lost", 0)


# --- random events


def random_event(job: Job, rng: random.Random, incarnations: dict[int, int], asked: list[int]) -> None:
    """Apply one random event: a worker's message, a loss, a restart or passing time."""
    pipeline = rng.randrange(job.rules.pipelines)
    stage = rng.randrange(job.rules.stages)
    who = (pipeline, stage, incarnations[pipeline])
    segment = rng.randrange(3)
    often = ("ready", "ready", "batch", "begin", "refreshed", "ping", "wait")
    seldom = ("final", "gather", "first", "state source", "suspect", "hello", "lost", "again", "bye")
    kind = rng.choice((*often, *often, *seldom))
    fields: dict[str, dict[str, Any]] = {
        "ready": {"step": 1, "scope": ""},
        "final": {"segment": segment, "attempt": 0},
        "batch": {"segment": segment, "k": rng.randrange(4)},
        "begin": {"segment": segment, "first": 10 * segment, "stop": 10 * segment + 10},
        "gather": {
            "key": "x",
            "value": record("sum", 1),
            "scope": rng.choice(["stage", "pipeline", "all"]),
            "fold": rng.choice(["nothing", "record", "given", "rows to first", "rows to speaker"]),
        },
        "first": {"key": "x", "value": 1, "segment": segment},
        "state source": {"not_from": -1},
        "refreshed": {},
        "suspect": {"pipeline": rng.randrange(job.rules.pipelines)},
        "ping": {},
        "bye": {},
    }
    if kind in fields and (kind != "bye" or rng.random() < 0.1):
        done = {"done": rng.randrange(4)} if rng.random() < 0.2 else {}
        number = job.send(kind, *who, **fields[kind], **done)
        if kind != "ping":
            asked.append(number)
    elif kind == "hello":
        asked.append(job.hello(*who))
    elif kind == "lost" and rng.random() < 0.3:
        job.lose(pipeline)
    elif kind == "again" and rng.random() < 0.3:
        incarnations[pipeline] += 1
    elif kind == "wait":
        job.tick(job.now + rng.random() * 0.3)


@pytest.mark.parametrize("seed", range(60))
def test_every_request_gets_exactly_one_reply_under_random_events(seed: int) -> None:
    rng = random.Random(seed)
    policy = rng.choice(["partial", "all", "matching"])
    job = Job(stages=rng.randint(1, 3), pipelines=rng.randint(1, 4), policy=policy, heartbeat_timeout_s=1.0)
    incarnations = dict.fromkeys(range(job.rules.pipelines), 0)
    job.start()
    asked = list(range(1, job.numbers + 1))
    for _ in range(400):
        random_event(job, rng, incarnations, asked)
        wake = job.state_machine.next_wake
        assert wake is None or wake > job.now - 0.31  # never before the previous tick
    for _ in range(3):
        job.tick(job.now + 200.0)  # all are silent, and every time limit has passed
    answers = [message["n"] for received in job.received.values() for message in received if "n" in message]
    assert sorted(answers) == asked
    assert job.state_machine.over and job.state_machine.next_wake is None
