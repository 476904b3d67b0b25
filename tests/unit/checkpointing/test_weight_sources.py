"""Every mode (train, evaluate, measure, dry-run) with every source of weights, against plain PyTorch."""

import json
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn import functional as F

from pipeline.cluster.world import join_world
from pipeline.errors import UserError
from pipeline.models.criterion import Classification
from pipeline.train.plan import Task
from pipeline.train.profiling import measure
from pipeline.train.run import train
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import ROOT, Column, Points, run_here, tiny_settings
from tests.integration.test_jobs import heturun
from tests.unit.train.test_foreign_weights import FORMATS, TIED, layered, perceptron, plain, thrice_tied

pytestmark = pytest.mark.forkable

X = torch.randn(16, 6, generator=torch.Generator().manual_seed(1))
Y = torch.arange(16) % 3
DATA = Points(Column(X), Column(Y), len(Y))
MODES = ("train", "evaluate", "measure", "dry-run")
SOURCES = (
    "safetensors",
    "torch",
    "mxnet",
    "folder",
    "hub",
    "export",
    "export's folder",
    "checkpoint",
    "resume",
    "resume and init",
)


@pytest.fixture(autouse=True)
def one_pass(monkeypatch):
    monkeypatch.setattr(measure, "PASSES", 1)


def run(folder, mode, *, model=None, **values):
    """Runs one mode at a learning rate of 0; returns the validations."""
    values |= {
        "train": {},
        "evaluate": {"evaluate": True},
        "measure": {"measure": str(folder / "profile.json")},
        "dry-run": {"dry_run": True},
    }[mode]
    task = Task(model=model or layered(perceptron(8, 3)), criterion=Classification(), train=DATA, val=DATA)
    settings = replace(tiny_settings(folder, learning_rate=0.0), **values)
    train(settings, task, join_world(None, timeout_s=60, directory=ROOT))
    return validations(folder)


def validations(folder):
    path = folder / "metrics.jsonl"
    rows = map(json.loads, path.read_text().splitlines()) if path.exists() else ()
    return [row for row in rows if row["event"] == "validation"]


def provide(folder, source, state, monkeypatch, **values):
    """Stores `state` as that source; returns the settings that name it."""
    file = folder / "given"
    if source in FORMATS:
        FORMATS[source](state, file)
        return {"init": str(file)}
    if source in ("folder", "hub"):
        file.mkdir()
        (file / "config.json").write_text("{}")
        save_file(state, file / "model.safetensors")
        monkeypatch.setattr("huggingface_hub.snapshot_download", lambda name, **_: str(file))
        return {"init": str(file) if source == "folder" else "some/model"}
    torch.save(state, file)
    checkpoint = str(folder / "ck")
    export = str(folder / ("model/model.safetensors" if source == "export's folder" else "w.st"))
    run(folder / "earlier", "train", init=str(file), epochs=1, checkpoint=checkpoint, export=export, **values)
    torch.save(plain(perceptron(8, 3)).state_dict(), file)
    return {
        "export": {"init": export},
        "export's folder": {"init": str(folder / "model")},
        "checkpoint": {"init": checkpoint},
        "resume": {"resume": checkpoint},
        "resume and init": {"resume": checkpoint, "init": str(file)},
    }[source]


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("mode", MODES)
def test_every_mode_uses_or_checks_every_source_of_weights(tmp_path, monkeypatch, capsys, mode, source):
    reference = plain(perceptron(8, 3))
    given = provide(tmp_path, source, reference.state_dict(), monkeypatch)
    capsys.readouterr()
    found = run(tmp_path, mode, **given)
    output = capsys.readouterr().out
    assert f"from {given.get('resume') or given['init']}" in output
    if mode in ("train", "evaluate"):
        assert found[-1]["loss"] == pytest.approx(F.cross_entropy(reference(X), Y).item(), abs=1e-6)
        assert found[-1]["epoch"] == (1 if mode == "train" else 0) and "-1 EVAL" not in output
    else:
        assert not found and (tmp_path / "profile.json").exists() == (mode == "measure")


@pytest.mark.parametrize("fault", ["no file", "other model", "no checkpoint"])
@pytest.mark.parametrize("mode", MODES)
def test_every_mode_refuses_weights_that_it_could_not_load(tmp_path, mode, fault):
    torch.save(plain(perceptron(9, 3)).state_dict(), tmp_path / "other")
    given, message = {
        "no file": ({"init": str(tmp_path / "absent")}, "^--init .*absent: cannot be read"),
        "other model": ({"init": str(tmp_path / "other")}, "^--init .*other does not fit"),
        "no checkpoint": ({"resume": str(tmp_path / "absent")}, "^--resume .*absent: there is no such directory"),
    }[fault]
    with pytest.raises(UserError, match=message):
        run(tmp_path, mode, **given)
    assert not validations(tmp_path) and not (tmp_path / "profile.json").exists()


def test_a_dry_run_for_other_hosts_does_not_need_their_files(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HETURUN_ELSEWHERE", "1")
    run(tmp_path, "dry-run", init=str(tmp_path / "absent"))
    assert "absent: not checked" in capsys.readouterr().out


def test_evaluate_without_a_source_uses_the_initial_weights_and_says_so(tmp_path, capsys):
    (evaluated,) = run(tmp_path / "evaluate", "evaluate")
    assert "evaluating the model's initial weights" in capsys.readouterr().out
    assert evaluated["loss"] == run(tmp_path / "train", "train")[0]["loss"]


@pytest.mark.parametrize("source", ["torch", "resume", "checkpoint"])
def test_evaluate_exports_a_tied_parameter_under_all_its_names(tmp_path, monkeypatch, source):
    model, reference = thrice_tied()
    state = {name: tensor for name, tensor in reference.state_dict().items() if name not in TIED[:2]}
    given = provide(tmp_path, source, state, monkeypatch, model=model)
    run(tmp_path, "evaluate", model=model, export=str(tmp_path / "again.st"), **given)
    torch.testing.assert_close(load_file(tmp_path / "again.st"), dict(reference.state_dict()), rtol=0, atol=0)


@pytest.mark.integration
@thorough
def test_two_stages_of_two_pipelines_evaluate_and_export_the_given_weights(tmp_path):
    given = tmp_path / "given.st"
    again = tmp_path / "again.st"
    run_here(tmp_path / "trained", export=str(given))
    heturun(tmp_path, "local_2x2", launcher="local", evaluate=True, init=str(given), export=str(again), preduce=True)
    assert validations(tmp_path)[0]["loss"] == pytest.approx(validations(tmp_path / "trained")[-1]["loss"], abs=1e-6)
    torch.testing.assert_close(load_file(again), load_file(given), rtol=0, atol=0)
