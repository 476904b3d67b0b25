"""Trained weights reach a disk: rescues, the recovery checkpoint in --out, and what exports leave behind."""

import errno
import os
import re
import shutil
import tempfile
import time
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import nn

import heturun
from pipeline.checkpointing import directory, recovery
from pipeline.cluster.exit_handler import report_failures
from pipeline.core.io.atomic_write import scratch_path
from pipeline.errors import UserError
from pipeline.export.formats import write_directory, write_file
from tests.conftest import thorough

X = torch.randn(1, 4, generator=torch.Generator().manual_seed(0)).repeat(80, 1)  # so the order does not matter
Y = torch.zeros(80, dtype=torch.long)
STEPS = 20


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3))


def plain_weights(steps=STEPS):
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    for _ in range(steps):
        optimizer.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        optimizer.step()
    return model.state_dict()


def fit(*, before_step=None, model=None, **options):
    model = model or net()
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    if before_step is not None:
        optimizer.register_step_pre_hook(lambda *_: before_step() and None)
    return heturun.fit(model, (X, Y), optimizer=optimizer, batch_size=4, no_plots=True, device="cpu", **options)


def rescued(message):
    return load_file(re.search(r"the trained weights are in (\S+) on ", str(message))[1])


@pytest.mark.parametrize("how", ["method", "keyword", "loop"])
def test_an_export_that_fails_names_a_copy_of_the_weights(how):
    def block():
        shutil.rmtree("file", ignore_errors=True)
        Path("file").touch()

    with pytest.raises(UserError, match="cannot be written") as refusal:
        if how == "method":
            fit(before_step=block).export("file/model.safetensors")
        elif how == "keyword":
            fit(before_step=block, export="file/model.safetensors")
        else:
            model = net()
            pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9), batch_size=4)
            for batch in pipe.batches((X, Y)):
                pipe.step(batch)
            block()
            pipe.export("file/model.safetensors")
    torch.testing.assert_close(rescued(refusal.value), plain_weights())


@pytest.mark.parametrize("is_saved", [False, True])
def test_a_refusal_after_fit_rescues_weights_that_are_not_saved(is_saved, capsys):
    with pytest.raises(SystemExit), report_failures():
        result = fit()
        if is_saved:
            result.export("model.safetensors")
        result.export(7)
    printed = capsys.readouterr().err
    assert ("weights are in" in printed) != is_saved
    if not is_saved:
        torch.testing.assert_close(rescued(printed), plain_weights())


def test_a_summary_that_cannot_be_written_only_warns(capsys):
    result = fit(before_step=lambda: os.makedirs("out/summary.json", exist_ok=True))
    assert "warning: --out out: cannot be written" in capsys.readouterr().err
    torch.testing.assert_close(dict(result.weights), plain_weights())


class Failure(Exception):
    pass


def fail_once_saved():
    time.sleep(0.1)
    if any(Path("out").glob("recovery-*/latest")) and not Path("failed").exists():
        Path("failed").touch()
        raise Failure


def test_a_long_run_without_checkpoints_keeps_one_in_out_until_it_has_exported(monkeypatch, capsys):
    monkeypatch.setattr(recovery, "RECOVERY_INTERVAL_S", 0.3)
    with pytest.raises(Failure):
        fit(before_step=fail_once_saved)
    (kept,) = Path("out").glob("recovery-*")
    assert f"add --resume {kept}" in capsys.readouterr().out

    steps = []
    result = fit(before_step=lambda: (steps.append(1), time.sleep(0.05)), resume=str(kept))
    assert 0 < len(steps) < STEPS
    (own,) = set(Path("out").glob("recovery-*")) - {kept}
    assert len(directory.checkpoints(own)) == 1
    result.export("model.safetensors")
    assert list(Path("out").glob("recovery-*")) == [kept]
    torch.testing.assert_close(load_file("model.safetensors"), plain_weights())


@thorough
def test_state_that_no_checkpoint_can_store_does_not_end_a_run_that_asked_for_none(monkeypatch, capsys):
    class Odd(nn.Tanh):
        def get_extra_state(self):
            return object()

        def set_extra_state(self, state):
            pass

    monkeypatch.setattr(recovery, "RECOVERY_INTERVAL_S", 0.1)
    model = net()
    model[1] = Odd()
    assert fit(model=model, before_step=lambda: time.sleep(0.05)).steps == STEPS
    assert capsys.readouterr().err.count("no recovery checkpoint can be kept") == 1


def test_a_sparse_optimiser_state_does_not_end_a_run_that_asked_for_no_checkpoint(monkeypatch, capsys):
    class Sparse(torch.optim.SGD):
        def step(self, closure=None):
            time.sleep(0.02)
            self.state[self.param_groups[0]["params"][0]]["seen"] = torch.eye(2).to_sparse()

    monkeypatch.setattr(recovery, "RECOVERY_INTERVAL_S", 0.1)
    model = net()
    result = heturun.fit(model, (X, Y), optimizer=Sparse(model.parameters()), batch_size=4, no_plots=True, device="cpu")
    assert result.steps == STEPS
    assert "is a sparse tensor" in capsys.readouterr().err


class Options(dict):
    __getattr__ = dict.__getitem__


@pytest.mark.parametrize("config", [Options(width=4), X.numpy()], ids=["attributes", "array"])
def test_a_model_may_have_any_config_of_its_own(config):
    model = net()
    model.config = config
    torch.testing.assert_close(dict(fit(model=model, checkpoint="ck").weights), plain_weights())


def test_an_export_needs_no_mount_that_renames_directories(monkeypatch):
    def files_only(rename):
        def renamed(source, target):
            if os.path.isdir(source):
                raise OSError(errno.ENOTSUP, "Operation not supported")
            rename(source, target)

        return renamed

    for name in ("rename", "replace"):
        monkeypatch.setattr(os, name, files_only(getattr(os, name)))
    os.mkdir("tuned")
    write_file({"weight": X}, Path("model.safetensors"))
    write_directory(lambda folder: save_file({"weight": X}, folder / "model.safetensors"), Path("tuned"))
    assert sorted(map(str, Path().rglob("*"))) == ["model.safetensors", "tuned", "tuned/model.safetensors"]
    assert torch.equal(load_file("tuned/model.safetensors")["weight"], X)


@pytest.mark.parametrize("kind", ["file", "new directory", "directory"])
def test_an_export_removes_what_killed_exports_left_and_spares_a_running_one(kind):
    parent = Path("tuned" if kind == "directory" else ".")
    (parent / ".tuned.tmp-00").mkdir(parents=True)
    (parent / ".tuned.tmp-00/lock").touch()
    with scratch_path(parent, "tuned") as running:
        running.touch()
        (parent / ".tuned.tmp-01").mkdir()
        (parent / ".tuned.tmp-02").touch()
        if kind == "file":
            write_file({"weight": X}, Path("tuned"))
        else:
            write_directory(lambda folder: save_file({"weight": X}, folder / "model.safetensors"), Path("tuned"))
        assert list(parent.glob(".tuned*")) == [running.parent]
    assert not list(parent.glob(".tuned*"))


def export_alternately(rounds):
    """Export a model and an adapter in turn, and return the numbers of the models that are set aside."""

    def export(name, number):
        write_directory(lambda folder: save_file({"number": torch.tensor(number)}, folder / name), Path("tuned"))

    for number in range(rounds):
        export("model.safetensors", number)
        export("adapter_model.safetensors", number)
    return sorted(int(load_file(file)["number"]) for file in Path("tuned").glob("previous-*/model.safetensors"))


def test_alternating_exports_keep_the_first_and_the_newest_of_what_they_set_aside(capfd):
    assert export_alternately(5) == [0, 4]
    assert len(list(Path("tuned").glob("previous-*"))) == 4
    assert "tuned/previous-3 is deleted when an export sets aside the same files again" in "".join(capfd.readouterr())


def test_an_export_deletes_no_directory_whose_deletion_it_has_not_announced():
    for number in (1, 2, 3):
        Path(f"tuned/previous-{number}").mkdir(parents=True)
        save_file({"number": torch.tensor(-number)}, f"tuned/previous-{number}/model.safetensors")
    assert export_alternately(3) == [-3, -2, -1, 2]


def test_a_save_reads_no_kept_manifest_again(monkeypatch):
    read = []
    head = directory.head
    monkeypatch.setattr(directory, "head", lambda data: read.append(data) or head(data))
    fit(checkpoint="ck", checkpoint_every=1, keep_every=1)
    assert len(directory.checkpoints(Path("ck"))) == STEPS
    assert len(read) <= 3 * STEPS
