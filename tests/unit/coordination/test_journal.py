"""A replacement coordinator recovers the exact state from the journal, or refuses to start."""

import pickle
from pathlib import Path

import pytest

from pipeline.coordination.journal_file import JournalFile
from pipeline.coordination.rpc.codec import Malformed, Message
from pipeline.coordination.rpc.messages import BeginSegment, Hello, JobRules, JoinGroup, NextBatch
from pipeline.coordination.rpc.session import Resolved, Session
from pipeline.coordination.state.journal import JournalledStateMachine, JournalStorage, load_state, read_records
from tests.fuzz.coordinator import MemoryStorage, ReplaceableCoordinator
from tests.fuzz.jobs import LONGEST_S, Case, first_violation
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import COORDINATOR, Fault


class OneWorker:
    """A job of one worker that has begun a segment of 100 batches."""

    def __init__(self, storage: JournalStorage, dump_every: int = 1000) -> None:
        self.storage = storage
        self.now = 0.0
        self.machine = JournalledStateMachine(0.0, storage, dump_every=dump_every)
        self.session = Session(Hello(0, 0, 0, "", 60.0, JobRules(stages=1, pipelines=1)))
        self.session.connected(0.0)
        self.ask(self.session.hello)
        self.ask(BeginSegment(0, 0, 100))

    def ask(self, request: Message) -> object:
        self.session.ask(request)
        return self.exchange()

    def exchange(self) -> object:
        for payload in self.session.payloads():
            for _, reply in self.machine.handle(self.session.identity, payload, self.now):
                self.session.take(reply, self.now)
        (resolved,) = [event for event in self.session.events() if isinstance(event, Resolved)]
        assert resolved.error is None
        return resolved.value

    def replace(self) -> None:
        self.now += 100.0  # far longer than the heartbeat timeout
        self.machine = JournalledStateMachine(self.now, self.storage, recover=True)
        self.machine.tick(self.now)
        self.session.replaced(self.now)


@pytest.mark.parametrize("dump_every", [1, 3, 1000])
def test_reply_lost_with_the_coordinator_is_resent_and_rounds_continue(dump_every: int) -> None:
    job = OneWorker(MemoryStorage(), dump_every)
    with pytest.raises(Malformed):
        job.machine.handle(b"stranger", b"not JSON", 0.0)
    assert job.ask(NextBatch(0, 0)) == 0
    job.session.ask(JoinGroup(1, ""))
    assert all(job.machine.handle(job.session.identity, payload, 0.0) for payload in job.session.payloads())
    job.replace()
    assert [job.exchange().round, job.ask(JoinGroup(2, "")).round] == [1, 2]  # type: ignore[attr-defined]
    assert job.ask(NextBatch(0, 1)) == 1 and job.machine.live == (0,)


def test_truncated_record_is_ignored_and_a_corrupt_journal_is_rejected() -> None:
    storage = MemoryStorage()
    job = OneWorker(storage)
    whole = storage.read()
    storage.append(list(read_records(whole))[-1].encode()[:-3])
    job.replace()
    assert job.ask(NextBatch(0, 0)) == 0
    for damaged, text in [(whole.replace(b'"begin"', b'"began"'), "not reproduce"), (b"", "start with a state dump")]:
        storage.replace(damaged)
        with pytest.raises(ValueError, match=text):
            job.replace()


def test_dumps_keep_the_journal_short() -> None:
    job = OneWorker(MemoryStorage(), dump_every=10)
    for step in range(1, 1000):
        job.ask(JoinGroup(step, ""))
    assert len(list(read_records(job.storage.read()))) < 200
    assert len(next(read_records(job.storage.read())).body) < 5000  # the state does not grow with the rounds


def test_dump_unpickles_only_state_classes() -> None:
    with pytest.raises(ValueError, match="not part of the coordinator's state"):
        load_state(pickle.dumps(Path("x")), ())


def test_journal_file_is_locked_by_one_coordinator_at_a_time(tmp_path: Path) -> None:
    first = JournalFile(tmp_path / "journal")
    job = OneWorker(first)
    assert job.ask(NextBatch(0, 0)) == 0
    with pytest.raises(TimeoutError, match="another coordinator"):
        JournalFile(tmp_path / "journal", lock_s=0.0)
    first.close()
    job.storage = second = JournalFile(tmp_path / "journal")
    job.replace()
    assert job.ask(NextBatch(0, 1)) == 1
    second.close()


def test_after_a_write_error_the_job_continues_and_no_outdated_journal_is_left(tmp_path: Path) -> None:
    job = OneWorker(storage := JournalFile(tmp_path), dump_every=5)
    (tmp_path / "journal.new").mkdir()
    assert [job.ask(NextBatch(0, k)) for k in range(10)] == list(range(10))
    storage.close()
    assert not (tmp_path / "journal").exists()


@pytest.mark.parametrize("sync", ["preduce", "choco", "hetpipe", "dist-sync"])
def test_a_job_trains_every_batch_once_under_three_coordinators(sync: str) -> None:
    faults = (Fault(0.03, "killed", COORDINATOR, 0, 0.6), Fault(0.66, "frozen", COORDINATOR, 0, 5.0))
    case = Case.of(sync=sync, seed=1, stages=2, epochs=2, delay_s=0.005, faults=faults)
    assert not first_violation(case)
    run = CheckedRun(case.job).run(LONGEST_S)
    assert isinstance(run.coordinator, ReplaceableCoordinator) and run.coordinator.number == 2
    assert run.done == dict.fromkeys(range(20), 1)
