"""Registries: one new entry is enough for a name to appear in the settings, --help and the generated docs."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import train_resnet
from docs.write_tables import compressors_as_markdown, datasets_as_markdown, models_as_markdown
from pipeline import datasets
from pipeline.cli import make_parser, parse_resnet
from pipeline.datasets.registry import DatasetEntry
from pipeline.errors import UserError
from pipeline.models import LayeredModel
from pipeline.schedules.orders import SCHEDULES
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.cast import Uncompressed
from pipeline.sync.compression.registry import COMPRESSORS, CompressorEntry
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.registry import SYNCHRONISERS, SynchroniserEntry
from pipeline.zoo import make_model
from pipeline.zoo.registry import MODELS, Model
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob
from tests.helpers.sync_harness import Replicas


def toy_model(name: str, **options: Any) -> LayeredModel:
    return make_model("resnet18", **options)


def toy_synchroniser(settings: Settings) -> PartialReduce:
    return PartialReduce()


class Halved(Uncompressed):
    """Toy compressor that halves its input."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        return (x / 2,), memory


def toy_data(options: datasets.Options) -> datasets.Splits:
    return datasets.load("synthetic", samples=options.samples or 24, image_size=8)


def test_one_registry_entry_adds_a_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MODELS, "toy", Model(entry_point=f"{__name__}:toy_model", help="a toy", task="resnet"))
    assert parse_resnet(["--model", "toy"]).model == "toy"
    assert ", toy or FILE.py:NAME" in " ".join(make_parser("resnet").format_help().split())
    assert "| `toy` | a toy |" in models_as_markdown()
    assert isinstance(make_model("toy", num_classes=4).blocks[-1].build(), nn.Module)


def test_one_registry_entry_adds_a_synchroniser(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        SYNCHRONISERS, "toy", SynchroniserEntry(entry_point=f"{__name__}:toy_synchroniser", help="a toy")
    )
    settings = parse_resnet(["--sync", "toy", "--min-replicas", "2"])
    assert settings.elastic and isinstance(make_synchroniser(settings), PartialReduce)
    with pytest.raises(UserError, match="--max-group needs --preduce, not --sync toy"):
        Settings(sync="toy", max_group=4)


def test_one_registry_entry_adds_a_compressor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMPRESSORS, "toy", CompressorEntry(entry_point=f"{__name__}:Halved", help="a toy"))
    settings = parse_resnet(["--sync", "ef-sgd", "--compressor", "toy"])
    offered = "".join(make_parser("resnet").format_help().split())
    assert f"{','.join(COMPRESSORS)}orFILE.py:NAME" in offered and "toy" in COMPRESSORS
    assert "| `toy` | a toy |" in compressors_as_markdown()
    syncs = [make_synchroniser(settings) for _ in range(2)]
    x = torch.tensor([8.0, -8.0])
    replicas = Replicas([x, x])
    for step in range(1, 11):  # x is the gradient of x^2 / 2
        gradient, other = replicas.combine(syncs, [x, x], step)
        assert torch.equal(gradient, other)
        x = x - 0.5 * gradient
    assert x.abs().max() < 0.5


def test_one_registry_entry_adds_a_schedule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SCHEDULES, "toy", SCHEDULES["dp"])
    assert parse_resnet(["--pipeline", "toy"]).pipeline == "toy"
    assert ",hetpipe,dp,toy}" in make_parser("resnet").format_help()


def test_one_registry_entry_adds_a_dataset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        datasets.DATASETS["images"], "toy", DatasetEntry(entry_point=f"{__name__}:toy_data", help="a toy")
    )
    assert datasets.load("toy", samples=7).train.size == 7
    assert "| `toy` | a toy |" in datasets_as_markdown()


@pytest.mark.parametrize("options", [{"sync_momentum": "reset"}, {"sync_buffers": True}])
def test_model_averaging_options_are_rejected_with_gradient_averaging(options: dict[str, Any]) -> None:
    for sync in ("allreduce", "ef_sgd"):
        with pytest.raises(UserError, match=r" does not work with --sync \w+; remove it, or choose --"):
            Settings(sync=sync, **options)


def test_newly_registered_components_train(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: Any) -> None:
    """Run the model, dataset and schedule through train_resnet.py, and the synchroniser in a simulated job."""
    monkeypatch.setitem(MODELS, "toy", Model(entry_point=f"{__name__}:toy_model", help="a toy", task="resnet"))
    monkeypatch.setitem(SCHEDULES, "toy", replace(SCHEDULES["gpipe"], name="toy"))
    monkeypatch.setitem(
        datasets.DATASETS["images"], "toy", DatasetEntry(entry_point=f"{__name__}:toy_data", help="a toy")
    )
    names = ["--model", "toy", "--dataset", "toy", "--pipeline", "toy"]
    more = ["--placement", "1x1", "--max-steps", "3", "--batch-size", "8", "--out", "out", "--runs", "runs"]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train_resnet.py", *names, *more])
    train_resnet.main()
    assert "schedule toy" in capfd.readouterr().out

    monkeypatch.setitem(
        SYNCHRONISERS, "toy", SynchroniserEntry(entry_point=f"{__name__}:toy_synchroniser", help="a toy")
    )
    run = CheckedRun(CheckedJob(sync=lambda: make_synchroniser(Settings(sync="toy")))).run()
    assert not run.unfinished() and run.scheduler.sizes[2] > 3


def test_unknown_name_lists_the_choices_and_suggests_the_closest() -> None:
    with pytest.raises(
        UserError, match=r"^--model resnet5: choose from .*resnet152, .*, or FILE.py:NAME; did you mean resnet50\?$"
    ):
        Settings(model="resnet5")
    with pytest.raises(UserError, match=r"^--sync preduse: choose from allreduce, .*; did you mean preduce\?$"):
        Settings(sync="preduse")
    with pytest.raises(UserError, match=r"choose from .*; did you mean cifar100\?$"):
        datasets.load("cifar1000")
    with pytest.raises(UserError, match=r"choose from .*; did you mean bert-large\?$"):
        make_model("bert_large")


@pytest.mark.parametrize("name", ["allreduce", "preduce", "adpsgd", "local_sgd", "local-sgd"])
def test_sync_option_is_equivalent_to_its_shorthand_flag(name: str) -> None:
    known = name.replace("-", "_")
    short = [] if name == "allreduce" else [f"--{known.replace('_', '-')}"]
    assert parse_resnet(["--sync", name]).synchroniser == parse_resnet(short).synchroniser == known
    assert parse_resnet(["--sync", name, *short]).synchroniser == known


def test_sync_accepts_chocosgd_names() -> None:
    theirs = {name: parse_resnet(["--sync", name]) for name in ("sgd", "ef_sign_sgd", "sign_sgd")}
    assert [settings.synchroniser for settings in theirs.values()] == ["d_psgd", "ef_sgd", "sign_sgd"]
    assert make_synchroniser(theirs["ef_sign_sgd"]).acts_on == {"gradients"}


@pytest.mark.parametrize("line", ["--sync allreduce --preduce", "--sync adpsgd --preduce", "--sync preduce --adpsgd"])
def test_sync_with_a_conflicting_shorthand_flag_is_rejected(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_resnet(line.split())
    first = " ".join(line.split()[:2])
    second = line.split()[2]
    assert f"error: {first} and {second} cannot be combined; use only one of them\n" in capsys.readouterr().err
