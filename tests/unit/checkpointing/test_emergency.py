"""Which pipeline saves without a coordinator, and what a save does about the grace period."""

import os
import signal
import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import Writer
from pipeline.checkpointing.disk import SLOWEST_BYTES_PER_S, Disk
from pipeline.checkpointing.emergency import SAVED_BY, TURN, SaverElection
from pipeline.checkpointing.lock import ENDING, DirectoryLock
from pipeline.cluster.launcher_client import EMERGENCY_SAVE
from pipeline.cluster.signals import SignalWatch
from pipeline.errors import UserError
from tests.helpers.local_hosts import wait_until
from tests.unit.train.test_checkpoint_manager import always_allow, make_store, save

PART = {"tensors": {"model.w": torch.zeros(1)}, "values": {}, "group": None, "check_may_write": always_allow}


class Job:
    """A job that holds the lock, which it last touched a minute ago. `meanwhile` runs whenever a pipeline waits."""

    def __init__(self, directory, stack, name="a1"):
        self.directory = directory
        self.stack = stack
        self.now = 0.0
        self.meanwhile = lambda: None
        self.time = {"clock": lambda: self.now, "sleep": self.sleep}
        self.lock = DirectoryLock(directory, name, shared=True, touches=lambda: False, **self.time)
        stack.callback(self.lock.stop)
        self.lock.take("run")
        age(self.lock.path)

    def sleep(self, seconds):
        self.now += seconds
        assert self.now < 60
        self.meanwhile()

    def election(self, pipeline):
        election = SaverElection(self.lock, pipeline, **self.time)
        self.stack.callback(election.close)
        return election

    def save(self, step, **values):
        writer = Writer(self.lock.job, "run")
        return dcp.save(self.directory, step, tensors=PART["tensors"], values=values, writer=lambda: writer)


def age(path, seconds=60):
    os.utime(path, (time.time() - seconds,) * 2)


@pytest.fixture
def job(tmp_path):
    with ExitStack() as stack:
        yield Job(tmp_path, stack)


@pytest.mark.parametrize("first", ["saves", "fails", "dies"])
def test_a_second_pipeline_waits_and_saves_only_if_the_first_has_not(job, first):
    election = job.election(1)
    assert election.wins(20, may_be_cut_off=True)

    def finish():
        if first == "saves":
            job.save(20, **{SAVED_BY: 1})
        election.close()
        if first == "dies":
            (job.directory / TURN).touch()
            age(job.directory / TURN)

    job.meanwhile = finish
    assert job.election(2).wins(22, may_be_cut_off=True) == (first != "saves")
    assert job.now > 0


def test_a_host_that_is_cut_off_from_a_live_job_does_not_save(job):
    job.lock.path.touch()
    job.meanwhile = job.lock.path.touch
    assert not job.election(1).wins(20, may_be_cut_off=True)


@pytest.mark.parametrize("may_be_cut_off", [False, True])
@pytest.mark.parametrize("has_finished", [False, True])
def test_nothing_is_saved_over_a_later_job_that_has_rolled_back(job, has_finished, may_be_cut_off):
    job.lock.release()
    later = Job(job.directory, job.stack, "b2")
    later.save(5)
    if has_finished:
        later.lock.release()
    assert not job.election(1).wins(20, may_be_cut_off=may_be_cut_off)


@pytest.mark.parametrize(("step", "wins"), [(19, False), (20, False), (21, True)])
def test_only_a_later_step_follows_a_checkpoint_after_which_the_job_has_lived(job, step, wins):
    age(job.save(20, **{SAVED_BY: 0}) / "checkpoint.json", 120)
    assert job.election(1).wins(step, may_be_cut_off=True) == wins


@pytest.mark.parametrize("size_bytes", [0, 10**9])
def test_a_pipeline_waits_for_the_saver_as_long_as_a_state_of_its_size_may_take(tmp_path, size_bytes):
    store = make_store(tmp_path)
    store.disk = Disk(timeout_s=0.1)
    clocks = {"clock": time.monotonic, "sleep": time.sleep}
    saver = DirectoryLock(tmp_path / "ck", "another pipeline", shared=False, touches=lambda: True, name=TURN, **clocks)
    with store.open(), ExitStack() as stack:
        saver.take("")
        stack.callback(saver.release)
        turn = store.turn_to_save_alone(5, may_be_cut_off=False, size_bytes=size_bytes)
        if size_bytes:
            threading.Timer(0.25, saver.release).start()
            assert stack.enter_context(turn)
        else:
            with pytest.raises(UserError, match="has not responded"):
                stack.enter_context(turn)


def test_the_saver_tells_the_launcher_how_long_it_may_take(tmp_path):
    store = make_store(tmp_path)
    published = {}
    with store.open():
        store._collectives.world.control = SimpleNamespace(publish=published.__setitem__)
        with store.turn_to_save_alone(5, may_be_cut_off=False, size_bytes=int(1000 * SLOWEST_BYTES_PER_S)):
            assert float(published[EMERGENCY_SAVE]) == 2000


def test_a_saver_that_has_lost_the_lock_does_not_take_it_again(tmp_path):
    store = make_store(tmp_path)
    with store.open(), store.turn_to_save_alone(5, may_be_cut_off=False) as has_won:
        (tmp_path / "ck/.lock").unlink()
        assert has_won and save(store, 5) is None
    assert "another job has taken over this directory" in store.failure


def test_a_job_shows_that_it_lives_after_a_disk_error_and_an_outage(tmp_path, monkeypatch):
    monkeypatch.setattr("pipeline.checkpointing.lock.TOUCH_S", 0.01)
    is_ending = mock.Mock(return_value=True)
    clock = {"clock": time.monotonic, "sleep": time.sleep}
    lock = DirectoryLock(tmp_path, "a1", shared=True, touches=lambda: True, is_ending=is_ending, **clock)
    try:
        with mock.patch("os.utime", side_effect=OSError("stale file handle")) as utime:
            lock.take("run")
            wait_until(lambda: utime.called)
        age(lock.path)
        wait_until((tmp_path / ENDING).exists)
        is_ending.return_value = False
        wait_until(lambda: not (tmp_path / ENDING).exists())
        assert lock.last_touched() > time.time() - 30
    finally:
        lock.stop()


def test_per_replica_state_is_given_up_before_the_grace_period_ends(tmp_path, monkeypatch, capfd):
    watch = SignalWatch(grace_s=1.0)
    watch.request(signal.SIGTERM)
    monkeypatch.setattr("pipeline.cluster.signals._watches", [watch])
    store = make_store(tmp_path)
    with store.open():
        assert save(store, 5) is not None
        store.save_replica(5, **PART)
    assert "not enough time left within --grace" in "".join(capfd.readouterr()) and not store.failure


@pytest.mark.parametrize(("grace", "warnings"), [(1e-4, 1), (1000.0, 0)])
def test_periodic_saves_that_outlast_the_grace_period_warn_once(tmp_path, capfd, grace, warnings):
    store = make_store(tmp_path, grace=grace)
    with store.open():
        for step in (1, 2):
            store.save(step, background=True, **PART)
            store.wait_for_writes(background=False)
            assert store.collect() is not None
    assert "".join(capfd.readouterr()).count("may be killed before it saves") == warnings
