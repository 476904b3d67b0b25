"""The thread launcher raises the root cause of a failure rather than the errors that follow from it."""

import threading
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from pipeline.errors import CoordinatorLost, Fenced, GroupBroken, PeerLost, TooFewReplicas
from pipeline.train.thread_launcher import root_cause, run_in_threads
from tests.helpers.scripts.tiny_task import tiny_task
from tests.helpers.tiny_llama import BATCH, llama, plain_training, train_threads


def test_root_cause_is_the_first_error_not_caused_by_another_worker() -> None:
    mine = ValueError("mine")
    later = KeyError("later")
    secondary = [
        PeerLost("stage 1 went away"),
        GroupBroken(1),
        Fenced("silent"),
        TooFewReplicas("1"),
        CoordinatorLost("x"),
    ]
    assert root_cause([*secondary, mine, later]) is mine
    assert root_cause(secondary) is secondary[0]


def test_launcher_waits_for_a_root_cause_that_arrives_late() -> None:
    peer_failed = threading.Event()

    def goes_away() -> None:
        assert peer_failed.wait(30)
        raise ValueError("the cause")

    def waits_for_it() -> None:
        try:
            raise PeerLost("stage 0 does not answer")
        finally:
            peer_failed.set()

    with pytest.raises(ValueError, match="the cause"):
        run_in_threads([goes_away, waits_for_it], cause_s=30)


def test_blocked_thread_does_not_delay_the_error() -> None:
    never = threading.Event()
    with pytest.raises(PeerLost, match="alone"):
        run_in_threads([lambda: never.wait() and None, lambda: _raise(PeerLost("alone"))], cause_s=0.01)
    with pytest.raises(SystemExit):
        run_in_threads([lambda: never.wait() and None, lambda: _raise(SystemExit(3))])
    never.set()


def test_all_threads_run_to_completion() -> None:
    done: list[int] = []
    run_in_threads([lambda: done.append(1), lambda: done.append(1)])
    assert done == [1, 1]


def test_min_batch_size_is_probed_once_per_process() -> None:
    """If each of 32 threads probed the model, startup would take about ten seconds."""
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


def test_threads_are_not_declared_lost_for_a_short_silence() -> None:
    options = {"optimizer": "sgd", "momentum": 0, "learning_rate": 0.1, "lr_schedule": "constant", "epochs": 3}
    options |= {"batch_size": 4, "local_sgd": True, "local_steps": 1, "heartbeat_timeout": 1e-4}
    plain = llama()
    expected = plain_training(plain, torch.optim.SGD(plain.parameters(), 0.1), 3).state_dict()
    for weights in train_threads(llama(), BATCH, pipelines=2, **options):
        torch.testing.assert_close({name: weights[name] for name in expected}, dict(expected), rtol=0, atol=1e-5)
