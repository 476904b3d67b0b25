"""Checkpoints on a signal, on a timer and in the background, and a bare --resume, all in one process."""

import json
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import heturun
from pipeline.checkpointing import background, dcp
from pipeline.checkpointing.directory import checkpoints
from pipeline.cluster import signals
from pipeline.coordination.state.work_queue import WorkQueue
from pipeline.errors import Preempted, UserError
from pipeline.loading.epochs import Segments, StepSchedule
from pipeline.replicas.early_stop import BatchGate
from pipeline.settings import Settings
from pipeline.stage.stage import Stage
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import run_here

WAIT_S = 30.0


@pytest.fixture
def users_handler(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    def handler(*_: object) -> None:
        raise AssertionError("training catches the signal")

    monkeypatch.setattr(signals, "_ignore_repeats", lambda: None)
    before = signal.signal(signal.SIGUSR1, handler)
    yield handler
    signal.signal(signal.SIGUSR1, before)


def before_call(patch: pytest.MonkeyPatch, owner: Any, name: str, act: Callable[[int], object]) -> None:
    """Call `act` with the number of the call, from 1, before every call of a function."""
    original = getattr(owner, name)
    calls = []

    def wrapper(*args: Any, **keywords: Any) -> Any:
        calls.append(None)
        act(len(calls))
        return original(*args, **keywords)

    patch.setattr(owner, name, wrapper)


def wait_for_a_cut(patch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that waits until the thread that watches signals and clocks has ended a segment early."""
    is_cut = threading.Event()
    cut = BatchGate.cut

    def cut_and_tell(gate: BatchGate, agree: Callable[[int], int]) -> None:
        cut(gate, agree)
        is_cut.set()

    def wait() -> None:
        assert is_cut.wait(WAIT_S)

    patch.setattr(BatchGate, "cut", cut_and_tell)
    return wait


def signal_at(patch: pytest.MonkeyPatch, call: int) -> Callable[[int], None]:
    wait = wait_for_a_cut(patch)

    def act(number: int) -> None:
        if number == call:
            os.kill(os.getpid(), signal.SIGUSR1)
            os.kill(os.getpid(), signal.SIGUSR1)
            wait()

    return act


def same_weights(one: Path, other: Path) -> bool:
    first, second = (dcp.read_weights(dcp.latest(folder)) for folder in (one, other))
    return all(torch.equal(first[name], second[name]) for name in first)


def validations(folder: Path) -> list[Any]:
    return list(json.loads((folder / "out" / "summary.json").read_text())["validations"])


@thorough(except_cases=["update"])
@pytest.mark.parametrize("during", ["update", "evaluate"])
def test_a_signalled_run_saves_restores_the_handler_and_resumes_bit_for_bit(
    tmp_path: Path, users_handler: Callable[..., None], during: str
) -> None:
    task = {"train_size": 8 * 120, "val_size": 8 * 20, "batchnorm": True, "dropout": 0.1}
    options: dict[str, Any] = {"task": task, "resume": "", "accumulate": 2}
    run_here(tmp_path / "whole", checkpoint=str(tmp_path / "one"), **options)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Preempted) as stop:
        before_call(patch, Stage, during, signal_at(patch, 3))
        run_here(tmp_path / "parts", checkpoint=str(tmp_path / "two"), **options)
    assert stop.value.code == 128 + signal.SIGUSR1
    assert signal.getsignal(signal.SIGUSR1) is users_handler and signal.set_wakeup_fd(-1) == -1
    values = dcp.read_values(dcp.latest(tmp_path / "two"))
    assert 3 <= values["updates"] < 60 if during == "update" else values["updates"] == 60 and values["unvalidated"]
    run_here(tmp_path / "parts", checkpoint=str(tmp_path / "two"), **options)
    assert same_weights(tmp_path / "one", tmp_path / "two")
    assert validations(tmp_path / "parts") == validations(tmp_path / "whole")


def test_fit_saves_on_a_signal_and_restores_the_handler(
    tmp_path: Path, users_handler: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 3))
    data = torch.utils.data.TensorDataset(torch.randn(800, 4), torch.arange(800) % 3)
    folders: dict[str, Any] = {name: str(tmp_path / name) for name in ("checkpoint", "out", "runs")}
    before_call(monkeypatch, Stage, "update", signal_at(monkeypatch, 3))
    with pytest.raises(SystemExit) as stop:
        heturun.fit(model, data, batch_size=4, epochs=1, **folders)
    assert stop.value.code == 128 + signal.SIGUSR1 and signal.getsignal(signal.SIGUSR1) is users_handler
    assert 3 <= dcp.read_values(dcp.latest(folders["checkpoint"]))["updates"] < 200


def test_timed_checkpoints_do_not_change_the_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options: dict[str, Any] = {"task": {"train_size": 8 * 40}, "epochs": 1, "keep": 100}
    run_here(tmp_path, checkpoint=str(tmp_path / "plain"), **options)
    wait = wait_for_a_cut(monkeypatch)
    before_call(monkeypatch, Stage, "update", lambda number: wait())
    run_here(tmp_path, checkpoint=str(tmp_path / "timed"), checkpoint_every="0.01s", **options)
    assert len(checkpoints(tmp_path / "timed")) > len(checkpoints(tmp_path / "plain")) == 1
    assert same_weights(tmp_path / "plain", tmp_path / "timed")


def test_training_continues_while_a_snapshot_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options: dict[str, Any] = {"checkpoint_every": 2, "max_steps": 4}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(background, "has_memory_for", lambda *_, **__: False)
        before_call(patch, dcp, "write_part", lambda number: pytest.fail("there is no memory for a snapshot"))
        run_here(tmp_path, checkpoint=str(tmp_path / "at once"), **options)
    trained_on = threading.Event()
    seen = []

    def at_update(number: int) -> None:
        if number == 4:
            seen.append(dcp.find_latest(tmp_path / "behind"))
            trained_on.set()

    before_call(monkeypatch, dcp, "write_part", lambda number: seen.append(trained_on.wait(WAIT_S)))
    before_call(monkeypatch, Stage, "update", at_update)
    run_here(tmp_path, checkpoint=str(tmp_path / "behind"), **options)
    assert seen == [None, True]
    assert same_weights(tmp_path / "at once" / "step-00000002", tmp_path / "behind" / "step-00000002")
    names = [sorted(os.listdir(tmp_path / folder / "step-00000002")) for folder in ("at once", "behind")]
    assert names[0] == names[1]


def test_a_failed_background_write_stops_the_run_if_asked_to(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(number: int) -> None:
        raise UserError("stage 0 cannot write: the disk is full")

    before_call(monkeypatch, dcp, "write_part", fail)
    with pytest.raises(UserError, match="step 2: stage 0 cannot write: the disk is full"):
        run_here(tmp_path, checkpoint=str(tmp_path / "ck"), checkpoint_every=2, checkpoint_errors="stop")
    assert os.listdir(tmp_path / "ck") == []


def test_only_a_bare_resume_starts_afresh(tmp_path: Path) -> None:
    folder = str(tmp_path / "ck")
    for strict in ({"resume": folder}, {"resume": "", "evaluate": True}):
        with pytest.raises(UserError, match="there is no"):
            run_here(tmp_path, checkpoint=folder, **strict)
    run_here(tmp_path, checkpoint=folder, resume="", max_steps=2)
    assert dcp.latest(folder).name == "step-00000002"


def test_checkpoint_every_takes_steps_or_a_time() -> None:
    settings = [Settings(checkpoint="ck", checkpoint_every=given) for given in (7, "7", "15m", "1.5h")]
    found = [(each.checkpoint_steps, each.checkpoint_interval_s) for each in settings]
    assert found == [(7, None), (7, None), (0, 900.0), (0, 5400.0)]
    for wrong in ("0s", "soon", "-5m", "1.5", "-1"):
        with pytest.raises(UserError, match=f"--checkpoint-every {wrong}: expected"):
            Settings(checkpoint="ck", checkpoint_every=wrong)


def test_early_stop_in_the_next_segment_applies_once_the_rank_starts_it() -> None:
    gate = BatchGate()
    gate.begin(0, 2)
    assert [gate.batch_index(k) for k in range(3)] == [0, 1, None]
    gate.cut(lambda promised: max(promised, 4))
    assert gate.stop == 2
    gate.begin(2, 10)
    assert [gate.batch_index(k) for k in range(2, 5)] == [2, 3, None]
    gate.begin(4, 10)
    assert gate.stop == 10


@pytest.mark.parametrize("even", [False, True])
def test_segment_ended_early_has_exactly_the_batches_up_to_a_multiple_of_the_stride(even: bool) -> None:
    queue = WorkQueue(2, even=even)
    queue.begin(0, 10, 100)
    given = [queue.ask(0, k, 0.0) for k in range(3)]
    queue.cut(4)
    for pipeline in (1, 0):
        while (batch_index := queue.ask(pipeline, queue.next_k(pipeline), 0.0)) is not None:
            given.append(batch_index)
    assert queue.end == (18 if even else 14) and sorted(given) == list(range(10, queue.end))


def test_rank_that_missed_early_stops_agrees_on_later_segments() -> None:
    schedule = StepSchedule(batches_per_epoch=10, epochs=2, checkpoint_every=0)
    present, absent = (Segments(step_schedule=schedule, pipelines=1, global_batches_per_epoch=10) for _ in range(2))
    for segment, batches in ((0, 3), (1, 5), (3, 12)):
        present.end_early(segment, batches)
    absent.end_early(3, 12)
    assert present.sync_points == (3, 5, 10, 12, 20) and all(map(present.checkpoints, range(5)))
    assert absent.batch_indices(4) == present.batch_indices(4) == (12, 20) and len(absent.sync_points) == 5
