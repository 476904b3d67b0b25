"""Sessions against the real state machine, with messages delivered by hand: a worker's view after a reconnect."""

from typing import Any

import pytest

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.messages import (
    AwaitClock,
    BeginSegment,
    Bye,
    GatherValue,
    Hello,
    JobRules,
    JoinGroup,
    StateCopied,
)
from pipeline.coordination.rpc.session import Resolved, Session
from pipeline.coordination.state.machine import CoordinatorStateMachine
from pipeline.coordination.state.reply_cache import Outgoing


class Network:
    """One-stage pipelines in their first segment. Messages to the pipelines in `cut` are lost."""

    def __init__(self, pipelines: int) -> None:
        rules = JobRules(stages=1, pipelines=pipelines, policy="all")
        self.state_machine = CoordinatorStateMachine(0.0)
        self.sessions = [Session(Hello(0, pipeline, 0, f"host{pipeline}", 9.0, rules)) for pipeline in range(pipelines)]
        self.cut: set[int] = set()
        self.answers: dict[tuple[int, int], tuple[Any, tuple[int, ...]]] = {}  # (reply, live pipelines on arrival)
        for pipeline, session in enumerate(self.sessions):
            session.connected(0.0)
            self.ask(pipeline, session.hello)
        for pipeline in range(pipelines):
            self.ask(pipeline, BeginSegment(0, 0, 100))

    def ask(self, pipeline: int, request: Message) -> tuple[int, int]:
        number = self.sessions[pipeline].ask(request)
        self.send(pipeline, self.sessions[pipeline].payloads())
        return pipeline, number

    def send(self, pipeline: int, payloads: list[bytes]) -> None:
        for payload in payloads:
            self.deliver(self.state_machine.handle(self.sessions[pipeline].identity, payload, 0.0))

    def deliver(self, outgoing: Outgoing) -> None:
        for name, payload in outgoing:
            (session,) = (session for session in self.sessions if session.identity == name)
            pipeline = session.hello.pipeline
            if pipeline not in self.cut:
                session.take(payload, 0.0)
                for event in session.events():
                    if isinstance(event, Resolved):
                        self.answers[pipeline, event.number] = event.value, session.live

    def lose(self, pipeline: int) -> None:
        self.deliver(self.state_machine.lost(pipeline, "killed", 0.0))

    def rejoin(self, pipeline: int) -> None:
        self.ask(pipeline, StateCopied())
        assert pipeline in self.state_machine.live

    def reconnect(self, pipeline: int) -> None:
        """Restore the connection; as with ZeroMQ, messages queued during the outage are sent first."""
        session = self.sessions[pipeline]
        queued = session.payloads()
        self.cut.remove(pipeline)
        session.connected(0.0)
        self.send(pipeline, [*queued, *session.payloads()])


@pytest.mark.parametrize("rejoins", [False, True])
def test_delayed_group_reply_keeps_the_generations_it_was_formed_with(rejoins: bool) -> None:
    network = Network(3)
    network.lose(1)
    network.rejoin(1)
    network.cut.add(0)
    asked = [network.ask(pipeline, JoinGroup(1, "")) for pipeline in range(3)]
    network.lose(2)
    if rejoins:
        network.rejoin(2)
    network.reconnect(0)
    assert network.sessions[0].generations == {0: 0, 1: 1, 2: 1}
    assert [network.answers[one][0].generations for one in asked] == [{0: 0, 1: 1, 2: 0}] * 3


@pytest.mark.parametrize("message", [JoinGroup(1, ""), AwaitClock(0), GatherValue("key", True, "all", "given")])
def test_replies_after_a_reconnect_wait_for_missed_membership_changes(message: Message) -> None:
    network = Network(3)
    network.lose(1)
    network.cut.add(0)
    network.rejoin(1)
    network.lose(2)
    network.ask(1, message)
    number = network.sessions[0].ask(message)
    network.reconnect(0)
    _, live = network.answers[0, number]
    assert live == (0, 1)


def test_a_pipeline_that_finished_during_an_outage_does_not_count_as_lost() -> None:
    network = Network(3)
    network.cut.add(0)
    network.lose(1)
    network.ask(2, Bye())
    assert network.state_machine.live == (0,)
    network.reconnect(0)
    assert network.sessions[0].live == (0, 2)  # as without the outage


def test_a_workers_own_freeze_does_not_count_as_the_coordinators_silence() -> None:
    (session,) = Network(1).sessions
    frozen_s = 10 * session.max_silence_s
    session.tick(frozen_s, late_s=frozen_s)
    session.tick(frozen_s + session.max_silence_s - 1)
    assert not session.ended
    session.tick(frozen_s + session.max_silence_s)
    assert session.ended
