"""`fit` and `heturun.Trainer` in one process that moves between hosts, and resumes from snapshots."""

import errno
import os
import random
import signal
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close

import heturun
from pipeline.checkpointing import dcp, recovery
from pipeline.checkpointing.directory import checkpoints, find_latest, head_of, is_recovery
from pipeline.cluster.signals import current_watch
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.core.extra_arguments import ATTEMPT, HOST_DIRECTORY
from pipeline.errors import Preempted, UserError
from tests.conftest import thorough
from tests.helpers.scripts.without_unpickling import without_unpickling
from tests.helpers.snapshot_hosts import Hosts

EPOCHS = 6
RATE = 0.1
X = torch.linspace(-1, 1, 32).view(8, 4).sin()
Y = torch.arange(8) % 3


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    def launch(number, name):
        """Begin an attempt whose only worker is on host `name`, in a working directory of that host."""
        assert made.keeper.prepare(number)
        (tmp_path / f"work-{name}").mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / f"work-{name}")
        monkeypatch.setenv(HOST_DIRECTORY, str(made[name].directory))
        monkeypatch.setenv(ATTEMPT, str(number))

    with closing(Hosts(tmp_path, "ab")) as made:
        made.launch = launch
        yield made


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))


def plain_loop(epochs=EPOCHS):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.9)
    for _ in range(epochs):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(X), Y).backward()
        optimizer.step()
    return model.state_dict()


class At:
    """Calls `act` at the validation after `step` updates, and notes all steps."""

    def __init__(self, step=None, act=None):
        self.step = step
        self.act = act
        self.seen = []

    def on_evaluate(self, args, state, control, **_):
        self.seen.append(state.global_step)
        if state.global_step == self.step:
            self.act()


def drain():
    current_watch().request(signal.SIGTERM, whole_job=True)


def crash():
    raise ZeroDivisionError


def fit(callback, **options):
    model = network()
    data = list(zip(X, Y, strict=True))
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.9)
    options = {"epochs": EPOCHS, "batch_size": 8, "device": "cpu"} | options
    heturun.fit(model, data, val=data, optimizer=optimizer, callbacks=[callback], **options)
    return model.state_dict()


def test_a_drained_job_goes_on_from_another_host_and_collects_its_final_checkpoint(hosts):
    hosts.launch(1, "a")
    with pytest.raises(Preempted):
        fit(At(2, drain))
    assert not hosts.keeper.is_finished()
    hosts.launch(2, "b")
    steps = At()
    assert_close(fit(steps), plain_loop())
    assert steps.seen[0] >= 3 and hosts.keeper.is_finished()
    assert_close(dcp.read_weights(dcp.latest("out/checkpoint")), plain_loop())


def test_periodic_snapshots_are_bounded_and_write_no_checkpoints(hosts):
    hosts.launch(1, "a")
    fit(At(), snapshot_every="0.000001s", epochs=9)
    assert sorted(each.step for each in hosts["a"].store.snapshots()) == [1, 2, 3, 4, 5, 6]
    assert [path.name for path in checkpoints(Path("out/checkpoint"))] == ["step-00000009"]


EVERY_STEP = {"snapshot_every": "0.000001s", "checkpoint": "ck", "epochs": 1, "batch_size": 1, "eval_steps": 1}


@pytest.fixture
def published(monkeypatch):
    """The step of each checkpoint that gets its name, with "r" if it is a recovery checkpoint."""
    steps = []
    rename = os.rename

    def noting(source, target):
        rename(source, target)
        if Path(target).name.startswith("step-"):
            steps.append(f"{head_of(Path(target)).step}{'r' if is_recovery(Path(target)) else ''}")

    monkeypatch.setattr(os, "rename", noting)
    return steps


@thorough(except_cases=["first"])
@pytest.mark.parametrize(
    ("interval_s", "options", "expected"),
    [(1800, {}, "1r 8"), (0, {}, "1r 2r 3r 4r 5r 6r 7r 8"), (0, {"checkpoint_every": 5}, "1r 5 8")],
    ids=["first", "periodic", "checkpoint-every"],
)
def test_a_shared_directory_gets_recovery_checkpoints_that_change_no_weight(
    hosts, published, monkeypatch, interval_s, options, expected
):
    monkeypatch.setattr(recovery, "RECOVERY_INTERVAL_S", interval_s)
    hosts.launch(1, "a")
    weights = fit(At(), **EVERY_STEP, **options)
    assert list(dict.fromkeys(published)) == expected.split()
    assert not any(map(is_recovery, checkpoints(Path("ck"))))
    monkeypatch.delenv(HOST_DIRECTORY)
    assert_close(weights, fit(At(), epochs=1, batch_size=1), rtol=0, atol=0)


def test_a_recovery_checkpoint_that_fails_only_warns(hosts, monkeypatch, capsys):
    rename = os.rename

    def failing(source, target):
        if is_recovery(Path(source)):
            raise OSError(errno.EIO, "Input/output error")
        rename(source, target)

    monkeypatch.setattr(os, "rename", failing)
    hosts.launch(1, "a")
    fit(At(), **EVERY_STEP, checkpoint_errors="stop")
    assert "recovery checkpoint failed: checkpoint ck, step 1: " in capsys.readouterr().err
    assert head_of(find_latest("ck")).step == 8


def test_a_directory_that_cannot_publish_the_collected_checkpoint_is_refused(hosts, monkeypatch):
    def unsupported(source, target):
        raise OSError(errno.ENOSYS, "Function not implemented")

    hosts.launch(1, "a")
    monkeypatch.setattr("pipeline.replan.snapshots.hosts_without", lambda *_: ["b"])
    monkeypatch.setattr("pipeline.train.saving.directory_checks.started_for", lambda _: {"chief": "localhost"})
    monkeypatch.setenv(VARIABLE, Attempt(number=1, job=1).to_json())
    monkeypatch.setattr(os, "rename", unsupported)
    with pytest.raises(UserError, match="cannot rename a directory"):
        fit(At(1, crash), checkpoint="ck")


def test_a_shared_checkpoint_that_is_newer_than_the_snapshot_is_preferred(hosts, tmp_path):
    shared = str(tmp_path / "shared")
    hosts.launch(1, "a")
    with pytest.raises(Preempted):
        fit(At(1, drain), checkpoint=shared)
    hosts.launch(2, "a")
    with pytest.raises(ZeroDivisionError):
        fit(At(5, crash), checkpoint=shared, resume="")
    hosts.launch(3, "b")
    steps = At()
    assert_close(fit(steps, checkpoint=shared, resume=""), plain_loop())
    assert steps.seen[0] >= 4 and not Path("out/checkpoint").exists()


def test_the_best_weights_reach_a_host_that_cannot_read_their_checkpoint(hosts):
    worst = {"load_best_model_at_end": True, "greater_is_better": True, "checkpoint": "ck"}
    hosts.launch(1, "a")
    with pytest.raises(Preempted):
        fit(At(3, drain), **worst)
    hosts.launch(2, "b")
    assert_close(fit(At(), **worst), plain_loop(1))


@thorough
def test_a_checkpoint_that_only_one_host_has_is_offered_to_the_others(hosts, tmp_path):
    hosts.launch(1, "a")
    fit(At(), epochs=2)
    hosts.launch(2, "a")
    with pytest.raises(ZeroDivisionError):
        fit(At(3, crash), resume="out/checkpoint")
    hosts.launch(3, "b")
    steps = At()
    assert_close(fit(steps), plain_loop())
    assert steps.seen == [3, 4, 5, 6]


def test_a_job_whose_final_checkpoint_fails_keeps_its_snapshots(hosts):
    hosts.launch(1, "a")
    with pytest.raises(UserError, match="some outputs were not written"):
        fit(At(2, Path("out/checkpoint").touch))
    assert not hosts.keeper.is_finished()


@pytest.mark.parametrize(("value", "why"), [("30s", "needs heturun --replan"), ("30", "expected a time above 0")])
def test_the_interval_is_checked(value, why):
    with pytest.raises(UserError, match=f"--snapshot-every {value}.*{why}"):
        fit(At(), snapshot_every=value)


def test_a_trainer_goes_on_from_a_periodic_snapshot_on_another_host(hosts, monkeypatch):
    transformers = pytest.importorskip("transformers")
    from tests.unit.hf_trainer.test_trainer import make, trained

    class Crash(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            steps.append(state.global_step)
            if steps == [1, 2, 3, 4]:
                crash()

    steps = []
    arguments = {"max_steps": 7, "optim": "adamw_torch", "learning_rate": 0.01, "adam_epsilon": 1e-4}
    hosts.launch(1, "a")
    monkeypatch.setenv("HETURUN_ARGS", "--snapshot-every 0.000001s")
    with pytest.raises(ZeroDivisionError):
        make(heturun.Trainer, arguments=arguments, callbacks=[Crash()]).train()
    hosts.launch(2, "b")
    found = trained(make(heturun.Trainer, arguments=arguments, callbacks=[Crash()]))
    expected = trained(make(transformers.Trainer, arguments=arguments))
    assert steps[4:] in ([3, 4, 5, 6, 7], [4, 5, 6, 7])  # the last snapshot may have been under way
    assert_close(found, expected)
    assert_close(load_file("out/checkpoint-7/model.safetensors"), expected[0])
    assert hosts.keeper.is_finished()


@thorough
def test_a_trainer_finds_its_best_checkpoint_at_this_hosts_path(hosts, monkeypatch, tmp_path):
    transformers = pytest.importorskip("transformers")
    from tests.unit.hf_trainer.test_trainer import make

    class Drain(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == 1:
                drain()

    def trainer(number, host, **more):
        hosts.launch(number, host)
        monkeypatch.setenv(VARIABLE, Attempt(number=number, job=7).to_json())
        best = {"eval_strategy": "steps", "save_strategy": "best", "metric_for_best_model": "score", "max_steps": 3}
        made = make(heturun.Trainer, arguments=best, eval_dataset=(), compute_metrics=lambda _: {"score": 1}, **more)
        made.args.output_dir, made.eval_dataset = str(tmp_path / host / "out"), made.train_dataset[:2]
        return made

    with pytest.raises(Preempted):
        trainer(1, "a", callbacks=[Drain()]).train()
    (tmp_path / "b").mkdir(exist_ok=True)
    (tmp_path / "a/out").rename(tmp_path / "b/out")
    (moved := trainer(2, "b")).train()
    assert moved.state.best_model_checkpoint == str(tmp_path / "b/out/checkpoint-1")


def test_a_trainer_s_scheduler_and_random_state_reach_another_host_without_a_pickle(hosts):
    transformers = pytest.importorskip("transformers")
    from tests.unit.hf_trainer.test_trainer import make

    def train(records, stop=None):
        class Record(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, lr_scheduler, **_):
                records.append((lr_scheduler.get_last_lr(), random.random(), np.random.rand(), float(torch.rand(()))))
                if len(records) == stop:
                    drain()

        arguments = {"max_steps": 5, "lr_scheduler_type": "cosine", "warmup_steps": 1}
        make(heturun.Trainer, arguments=arguments, callbacks=[Record()]).train()

    expected = []
    hosts.launch(1, "a")
    train(expected)
    actual = []
    hosts.launch(2, "a")
    with pytest.raises(Preempted):
        train(actual, stop=2)
    hosts.launch(3, "b")
    with without_unpickling():
        train(actual)
    assert actual == expected
