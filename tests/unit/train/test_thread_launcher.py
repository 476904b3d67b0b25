"""Workers that are threads: the error that is raised is the one that made the others."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest
from torch import Tensor

from pipeline.errors import CoordinatorLost, Fenced, GroupBroken, PeerLost, TooFewReplicas
from pipeline.train.thread_launcher import root_cause, run_in_threads
from tests.helpers.tiny_task import tiny_task


def test_the_first_error_that_nobody_else_made_counts() -> None:
    mine, later = ValueError("mine"), KeyError("later")
    made = [PeerLost("stage 1 went away"), GroupBroken(1), Fenced("silent"), TooFewReplicas("1"), CoordinatorLost("x")]
    assert root_cause([*made, mine, later]) is mine
    assert root_cause(made) is made[0]


def test_a_thread_whose_error_comes_late_is_waited_for() -> None:
    told = threading.Event()

    def goes_away() -> None:
        assert told.wait(30)
        raise ValueError("the cause")

    def waits_for_it() -> None:
        try:
            raise PeerLost("stage 0 does not answer")
        finally:
            told.set()

    with pytest.raises(ValueError, match="the cause"):
        run_in_threads([goes_away, waits_for_it], cause_s=30)


def test_a_thread_that_waits_for_ever_holds_nobody_up() -> None:
    never = threading.Event()
    with pytest.raises(PeerLost, match="alone"):
        run_in_threads([lambda: never.wait() and None, lambda: _raise(PeerLost("alone"))], cause_s=0.01)
    with pytest.raises(SystemExit):
        run_in_threads([lambda: never.wait() and None, lambda: _raise(SystemExit(3))])
    never.set()


def test_all_end_well() -> None:
    done: list[int] = []
    run_in_threads([lambda: done.append(1), lambda: done.append(1)])
    assert done == [1, 1]


def test_a_model_is_tried_once_for_all_workers_of_a_process() -> None:
    """32 threads that all did it took turns for ten seconds."""
    tried: list[int] = []
    task = tiny_task(batchnorm=True)
    model = task.model

    def sample(batch: int) -> tuple[Tensor, ...]:
        tried.append(batch)
        return model.sample(batch)

    task = replace(task, model=replace(model, sample=sample))
    assert {task.least_samples for _ in range(3)} == {2} and tried == [1]


def _raise(error: BaseException) -> None:
    raise error
