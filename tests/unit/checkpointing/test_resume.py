"""--resume: a resumed run matches the uninterrupted one, and only the permitted options may change."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest
import torch

import train_resnet
from pipeline.checkpointing import dcp
from pipeline.checkpointing.resume import (
    MAY_CHANGE,
    MUST_MATCH,
    check_same,
    kept_value,
    resume_invariants,
)
from pipeline.checkpointing.value_migrations import migrate_checkpoint_values
from pipeline.cli import parse_resnet
from pipeline.errors import UserError
from pipeline.settings import Settings, default_settings
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import losses, run_here
from tests.integration.test_jobs import final, heturun

pytestmark = pytest.mark.forkable

SYNCHRONISERS: dict[str, dict[str, Any]] = {
    "slowmo after initial steps": {"initial_steps": 4, "outer": "slowmo"},
    "diloco": {"outer": "diloco"},
}


@thorough
@pytest.mark.integration
@pytest.mark.parametrize("name", ["diloco", "slowmo after initial steps"])
def test_local_sgd_resumes_bit_for_bit_with_a_different_stage_count(tmp_path: Path, name: str) -> None:
    """Resumed at update 6, the run skips the warm start, averages at 9 with its momentum and uses new dropout masks."""
    options: dict[str, Any] = {"local_sgd": True, "local_steps": 3, "momentum": 0.0, **SYNCHRONISERS[name]}
    options |= {
        "task": {"train_size": 64, "dropout": 0.2},
        "epochs": 4,
        "checkpoint_every": 6,
        "keep": 99,
        "validate_every": 0,
    }
    whole = tmp_path / "whole"
    resumed = tmp_path / "resumed"
    heturun(whole, "local_1x2", launcher="threads", checkpoint=str(whole / "ck"), **options)
    begun = str(whole / "ck" / "step-00000006")
    printed = heturun(resumed, "local_2x2", launcher="local", checkpoint=str(resumed / "ck"), resume=begun, **options)
    assert "after 6 updates, with weights, the synchroniser's anchor" in printed and "left out" not in printed
    one = final(whole / "ck")
    two = final(resumed / "ck")
    assert one.keys() == two.keys() and any(key.startswith("sync.") for key in one)
    assert all(torch.equal(one[key], two[key]) for key in one)


@thorough
@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        {"sync": "parallel_choco"},
        {"sync": "local_sgd", "local_steps": 2},
        pytest.param({"sync": "local_sgd", "local_steps": 3, "sync_momentum": "average"}, id="averaged momenta"),
        {"sync": "ef_sgd", "compressor": "sign"},
        {"sync": "d_psgd", "topology": "one-peer-exponential"},
    ],
    ids=lambda options: options["sync"],
)
def test_resume_restores_per_replica_state_bit_for_bit(tmp_path: Path, options: dict[str, Any]) -> None:
    """Each replica restores its own weights, momentum and error-feedback residual."""
    options = {**options, "task": {"train_size": 96}, "epochs": 3, "checkpoint_every": 5, "keep": 99}
    whole = tmp_path / "whole"
    resumed = tmp_path / "resumed"
    heturun(whole, "local_1x3", launcher="threads", checkpoint=str(whole / "ck"), **options)
    begun = str(whole / "ck" / "step-00000005")
    heturun(resumed, "local_1x3", launcher="threads", checkpoint=str(resumed / "ck"), resume=begun, **options)
    one = final(whole / "ck")
    two = final(resumed / "ck")
    assert one.keys() == two.keys() and all(torch.equal(one[key], two[key]) for key in one)


def test_evaluate_from_a_checkpoint_reproduces_the_validation_loss(tmp_path: Path) -> None:
    run_here(tmp_path, checkpoint=str(tmp_path / "ck"), epochs=1, metrics=str(tmp_path / "trained"))
    run_here(tmp_path, resume=str(tmp_path / "ck"), evaluate=True, metrics=str(tmp_path / "again"))
    first, again = (
        [
            event
            for event in map(json.loads, (tmp_path / name).read_text().splitlines())
            if event["event"] == "validation"
        ]
        for name in ("trained", "again")
    )
    assert [event["loss"] for event in again] == [event["loss"] for event in first] != []


def test_a_run_with_another_optimizer_is_refused_in_one_line(tmp_path: Path) -> None:
    run_here(tmp_path, checkpoint=str(tmp_path / "ck"), max_steps=2)
    with pytest.raises(UserError, match=r"was written with --optimizer sgd, but this run has adamw"):
        run_here(tmp_path, resume=str(tmp_path / "ck"), optimizer="adamw", max_steps=4)


def test_fp16_loss_scale_is_dropped_when_resuming_at_another_precision(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options: dict[str, Any] = {"checkpoint": str(tmp_path / "ck"), "keep": 9}
    run_here(tmp_path / "begun", amp="fp16", max_steps=3, **options)
    begun = str(tmp_path / "ck" / "step-00000003")
    for amp in ("bf16", "off"):
        capsys.readouterr()
        run_here(tmp_path / amp, amp=amp, max_steps=8, resume=begun)
        assert "left out: loss scale" in capsys.readouterr().out
        assert max(losses(tmp_path / amp)) < 3


def samples_of_epochs(folder: Path) -> list[float]:
    events = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    return [event["samples"] for event in events if event["event"] == "train"]


@pytest.mark.integration
def test_every_sample_is_seen_once_across_resumes_with_different_pipeline_counts(tmp_path: Path) -> None:
    """Of 44 samples, two all-reduce pipelines read 16, a single pipeline 8, and two local SGD pipelines the rest."""
    kept = str(tmp_path / "ck")
    options: dict[str, Any] = {"checkpoint": kept, "keep": 99, "epochs": 2, "momentum": 0.0}
    alone: dict[str, Any] = {"pipeline": "dp", "microbatches": None, "lr_schedule": "constant", "learning_rate": 0.01}
    heturun(tmp_path / "one", "local_1x2", launcher="local", max_steps=1, **options)
    assert dcp.read_values(dcp.latest(kept))["position"] == {"epoch": 0, "samples": 16}
    run_here(tmp_path / "two", resume="", max_steps=2, **options, **alone)
    assert dcp.read_values(dcp.latest(kept))["position"] == {"epoch": 0, "samples": 24}
    local: dict[str, Any] = {"local_sgd": True, "local_steps": 2, "resume": ""}
    printed = heturun(tmp_path / "three", "local_1x2", launcher="threads", **local, **options)
    assert "after 2 updates" in printed
    assert samples_of_epochs(tmp_path / "three") == [44, 44]
    last = dcp.latest(kept)
    assert dcp.read_values(last)["position"] == {"epoch": 2, "samples": 0}
    assert dcp.read_values(last)["updates"] == 2 + 2 + 3, "of two pipelines: 20 and 44 samples"


@pytest.mark.integration
def test_resumed_epoch_drops_a_last_batch_too_small_for_batchnorm(tmp_path: Path) -> None:
    """42 samples in batches of 8 end in 2 or 5 per pipeline, but the remaining 34 on two pipelines end in just 1."""
    options: dict[str, Any] = {"pipeline": "dp", "microbatches": None, "epochs": 1, "checkpoint": str(tmp_path / "ck")}
    options |= {"task": {"train_size": 42, "batchnorm": True}}
    run_here(tmp_path / "one", max_steps=1, **options)
    heturun(tmp_path / "two", "local_1x2", launcher="local", resume="", **options)
    assert samples_of_epochs(tmp_path / "two") == [40]


def test_resuming_a_finished_run_keeps_its_summary(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options: dict[str, Any] = {"checkpoint": str(tmp_path / "ck"), "max_steps": 3}
    run_here(tmp_path, **options)
    before = (tmp_path / "out" / "summary.txt").read_text(), losses(tmp_path)
    capsys.readouterr()
    run_here(tmp_path, resume="", export=str(tmp_path / "m.safetensors"), **options)
    assert "already finished, after 3 updates: nothing was trained" in capsys.readouterr().out
    assert ((tmp_path / "out" / "summary.txt").read_text(), losses(tmp_path)) == before
    assert (tmp_path / "m.safetensors").exists(), "what is asked for besides is done"


def test_must_match_and_may_change_are_disjoint_sets_of_settings() -> None:
    fields = {field.name for field in dataclasses.fields(Settings)}
    changing = [name for names in MAY_CHANGE for name in names]
    assert {*MUST_MATCH, *changing} <= fields and not MUST_MATCH.keys() & set(changing)


def test_explicit_default_value_does_not_count_as_a_change() -> None:
    bert = default_settings("bert")
    values = {"same": json.loads(json.dumps(resume_invariants(bert))), "samples": 44}
    given = dataclasses.replace(bert, bert_config='{"hidden_size": 768, "hidden_act": "gelu"}', microbatches=1)
    check_same(values, given, samples=44, folder="ck")
    with pytest.raises(UserError, match=r"with --bert-config bert-base's, but this run has num_hidden_layers 2"):
        other = dataclasses.replace(bert, bert_config='{"num_hidden_layers": 2}')
        check_same(values, other, samples=44, folder="ck")


def test_resume_rejects_changes_only_to_must_match_options(tmp_path: Path) -> None:
    one = Settings()
    values = {"same": resume_invariants(one), "samples": 44}
    others: dict[str, Any] = {"epochs": 7, "pipeline": "gpipe", "microbatches": 8, "accumulate": 2, "amp": "bf16"}
    others |= {"learning_rate": 1.0, "momentum": 0.0, "lr_schedule": "poly", "preduce": True, "placement": "x"}
    others |= {"batch_size": 16}
    check_same(values, dataclasses.replace(one, **others), samples=44, folder="ck")
    for name, other in {"seed": 1, "dataset": "digits", "model": "resnet34"}.items():
        with pytest.raises(UserError, match=f"with --{name.replace('_', '-')} "):
            check_same(values, dataclasses.replace(one, **{name: other}), samples=44, folder="ck")


def test_the_values_of_an_old_checkpoint_are_read_in_today_s_form(tmp_path) -> None:
    settings = {name: value for name, value in Settings().to_values().items() if name != "dropout"}
    old = {"settings": settings, "data": {"samples": 440, "pipelines": 1}, "batches": 0, "updates": 0, "stream": [7]}
    values = dcp.read_values(dcp.save(tmp_path, 0, tensors={"model.w": torch.ones(1)}, values=old, keep=1))
    assert values["settings"]["dropout"] == 0.0 and values["position"] == {"epoch": 0, "samples": 0}
    assert values["stream"] == {"start": None, "bookmark": [7]}


def test_old_checkpoint_values_are_migrated() -> None:
    """The old format counts batches per pipeline and stores a loss scale at any precision."""
    settings = dataclasses.replace(Settings(), batch_size=8, amp="fp16", pipeline="gpipe").to_values()
    old = {"settings": settings, "data": {"samples": 44, "pipelines": 2}, "batches": 4, "updates": 4}
    new = migrate_checkpoint_values({**old, "skipped": 1, "scaler": [512.0, 7]})
    assert new["position"] == {"epoch": 1, "samples": 16} and new["samples"] == 44
    assert new["states"]["updates"] == {"made": 3, "skipped": 1}
    assert new["states"]["loss scale"] == {"scale": 512.0, "good_steps": 7}
    assert (
        "loss scale"
        not in migrate_checkpoint_values({**old, "settings": {**settings, "amp": "off"}, "scaler": [1.0, 0]})["states"]
    )


@pytest.mark.parametrize(
    ("name", "flags", "kept"),
    [
        ("pipeline", "", "pipedream"),
        ("pipeline", "--pipeline 1f1b", None),
        ("pipeline", "--preset own.yml", None),
        ("norm_rule", "", "exact"),
        ("norm_rule", "--pipeline pipedream --norm-rule lagged", None),
        ("predict_weights", "--preset own.yml", False),
        ("predict_weights", "--preset own.yml --predict-weights", None),
        ("predict_weights", "--pipeline 1f1b", None),
    ],
)
def test_a_resumed_run_keeps_an_option_unless_it_is_given(name, flags, kept, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("own.yml").write_text("pipeline: pipedream\npredict-weights: true\n")
    settings = parse_resnet(flags.split())
    assert kept_value(name, settings, Settings(pipeline="pipedream", norm_rule="exact").to_values()) == kept
    assert kept_value(name, settings, {}) is None


def test_an_emulated_run_keeps_its_schedule(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for flags in ("--pipeline pipedream --batch-size 8 --epochs 1", "--batch-size 8 --epochs 2 --resume"):
        command = f"train_resnet.py --emulate 0.01,0.01,0.001 --no-plots --checkpoint ck {flags}"
        monkeypatch.setattr("sys.argv", command.split())
        train_resnet.main()
    values = dcp.read_values(dcp.latest("ck"))
    assert (values["updates"], values["settings"]["pipeline"]) == (200, "pipedream")
