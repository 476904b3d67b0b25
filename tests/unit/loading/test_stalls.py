"""What becomes of a loader process that sends nothing, and which start method a fork leaves unheeded."""

import os
import socket
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import torch

from pipeline.cluster.signals import saving_on_signals
from pipeline.errors import SampleReadError
from pipeline.loading import processes
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.processes import LoaderProcesses
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines

pytestmark = pytest.mark.integration
shows_system_calls = pytest.mark.skipif(not Path("/proc/self/syscall").exists(), reason="needs Linux's /proc")
LOCK = threading.Lock()


@pytest.fixture(autouse=True)
def short_waits(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(processes, "LONG_WAIT_S", 0.5)


class Reader:
    def __init__(self, wait):
        self.wait = wait

    def read_for_sending(self, keys):
        with open("reads", "a") as file:
            print(keys, file=file)
        self.wait()
        return keys, torch.rand(()).item()

    def describe_reads(self):
        return "it was reading"


def take_lock():
    with LOCK:
        pass


@contextmanager
def loaders(wait, count=1, timeout_s=60, **options):
    started = LoaderProcesses(Reader(wait), count, received=tuple, timeout_s=timeout_s, seed=7, **options)
    try:
        yield started
    finally:
        started.close()


def results(started, count):
    reads = [started.submit(turn, turn=turn) for turn in range(count)]
    return [started.result(read) for read in reads]


@shows_system_calls
def test_forks_that_inherit_a_held_lock_are_replaced_by_ones_with_their_seeds():
    LOCK.acquire()
    # With checkpoints, each fork has a second thread, which waits for signals.
    with saving_on_signals(25, None), loaders(take_lock, 2) as started, logged_lines() as lines:
        LOCK.release()
        received = results(started, 4)
    generators = [torch.Generator().manual_seed(seed) for seed in (7, 8)]
    assert received == [(turn, torch.rand((), generator=generators[turn % 2]).item()) for turn in range(4)]
    assert sum("inherited lock" in line and "in take_lock" in line for line in lines) == 2


@shows_system_calls
@thorough
def test_a_lock_that_every_fork_inherits_gets_one_replacement_and_then_a_timeout_that_names_spawn():
    with LOCK, loaders(take_lock, timeout_s=3) as started, pytest.raises(SampleReadError) as raised:
        results(started, 1)
    first_line, *callers = str(raised.value).splitlines()
    assert "multiprocessing_context='spawn'" in first_line and "in take_lock" in first_line
    assert callers[-1].endswith("in read_for_sending")
    assert Path("reads").read_text().split() == ["0", "0"]


def wait_on_socket():
    own, other = socket.socketpair()
    own.settimeout(2)
    with own, other, suppress(TimeoutError):
        own.recv(1)


def wait_with_timeout():
    threading.Event().wait(2)


def wait_for_thread():
    thread = threading.Thread(target=wait_on_socket)
    thread.start()
    thread.join()


@thorough
@pytest.mark.parametrize("wait", [wait_on_socket, wait_with_timeout, wait_for_thread])
def test_a_first_read_that_can_end_runs_once_and_its_stack_is_printed(wait):
    with loaders(wait) as started, logged_lines() as lines:
        assert results(started, 1)[0][0] == 0
    assert Path("reads").read_text().split() == ["0"]
    (line,) = lines
    assert "waiting for data" in line and f"in {wait.__name__}" in line


@thorough
def test_a_timeout_without_a_lock_shows_the_stack_and_does_not_name_spawn():
    def read_silent_pipe():
        os.read(os.pipe()[0], 1)

    with loaders(read_silent_pipe, timeout_s=2) as started, pytest.raises(SampleReadError) as raised:
        results(started, 1)
    assert "in read_silent_pipe" in str(raised.value) and "spawn" not in str(raised.value)


def test_forks_say_once_that_the_program_has_another_start_method(set_start_method):
    processes._warn_once_of_ignored_start_method.cache_clear()
    set_start_method("spawn")
    with logged_lines() as lines:
        for _ in range(2):
            with loaders(lambda: None, options=LoaderOptions(dataset=[0])) as started:
                results(started, 1)
    assert sum("multiprocessing_context='spawn'" in line for line in lines) == 1
