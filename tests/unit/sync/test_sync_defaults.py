"""Every synchroniser trains with its default momentum and learning rate; given and resumed values are kept."""

import json
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from pipeline import datasets
from pipeline.checkpointing import dcp
from pipeline.cli import parse_bert, parse_resnet
from pipeline.compat.chocosgd.flags import parse as parse_choco
from pipeline.compat.chocosgd.translate import static_argv
from pipeline.compat.mxnet.flags import parse as parse_mxnet
from pipeline.compat.mxnet.translate import translate as translate_mxnet
from pipeline.models.criterion import Classification
from pipeline.settings import Settings
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.choices.outer_advice import warn_of_few_rounds
from pipeline.train.choices.sgd_defaults import choose_sgd_defaults
from pipeline.train.decisions import Decisions
from pipeline.train.plan import Task, plan_run
from pipeline.zoo import make_model
from tests.conftest import ROOT, search, thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import tiny_task
from tests.helpers.threaded_jobs import train_here, train_in_threads

MODELS = {  # name: --model, --image-size, other options
    "batchnorm": (f"{__file__}:two_convolutions", 8, "--batch-size 33 --epochs 8 --validate-every 8"),
    "small": (f"{ROOT}/examples/small.py:net", 16, "--batch-size 32 --epochs 15 --validate-every 15"),
    "plain": (f"{__file__}:plain_convolutions", 8, "--batch-size 32 --epochs 8 --validate-every 8"),
}


def two_convolutions(num_classes: int) -> list[Callable[[], nn.Module]]:
    return [
        partial(nn.Conv2d, 3, 16, 3, padding=1), partial(nn.BatchNorm2d, 16), nn.ReLU,
        partial(nn.Conv2d, 16, 32, 3, stride=2, padding=1), partial(nn.BatchNorm2d, 32), nn.ReLU,
        nn.Flatten, partial(nn.Linear, 32 * 4 * 4, num_classes),
    ]  # fmt: skip


def plain_convolutions(num_classes: int) -> list[Callable[[], nn.Module]]:
    return [
        partial(nn.Conv2d, 3, 16, 3, padding=1), nn.ReLU, partial(nn.Conv2d, 16, 16, 3, padding=1), nn.ReLU,
        nn.Flatten, partial(nn.Linear, 16 * 8 * 8, num_classes),
    ]  # fmt: skip


class Cached:
    """A data set that augments each sample once, so that all runs see the same inputs."""

    def __init__(self, samples: Any) -> None:
        self._size = len(samples)
        self._get = cache(samples.__getitem__)

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, key: Any) -> Any:
        return self._get(key)


@cache
def digits(model: str) -> Task:
    name, side, _ = MODELS[model]
    splits = datasets.load("digits", image_size=side, seed=0)
    layers = make_model(name, num_classes=10, stem="cifar", image_size=side, example=splits.train.inputs[0])
    train = replace(splits.train, inputs=Cached(splits.train.inputs))
    return Task(model=layers, criterion=Classification(), train=train, val=splits.val)


def accuracy(folder: Path, options: str, *, model: str = "batchnorm") -> float:
    """Train four replicas on the digits with these command-line options and return the validation accuracy."""
    metrics = folder / "metrics.jsonl"
    files = ["--out", str(folder / "out"), "--runs", str(folder / "runs"), "--metrics", str(metrics)]
    words = f"{MODELS[model][2]} --heartbeat-timeout 60 {options}".split()
    train_in_threads(parse_resnet([*words, *files]), digits(model), pipelines=4)
    rows = map(json.loads, metrics.read_text().splitlines())
    return [row["acc"] for row in rows if row["event"] == "validation"][-1]


@thorough
@search(except_cases=["allreduce", "preduce", "adpsgd", "local_sgd", "hetpipe", "powersgd", "d_psgd", "ef_sign_sgd"])
@pytest.mark.parametrize("options", [*SYNCHRONISERS, "ef_sign_sgd", "dist_sync --gc-type 2bit"])
def test_every_synchroniser_learns_the_digits_with_its_defaults(tmp_path: Path, options: str) -> None:
    assert accuracy(tmp_path, f"--sync {options}") >= 0.8


@thorough
@pytest.mark.parametrize("name", ["ef_sgd", "ef_sign_sgd"])
def test_error_feedback_learns_the_digits_without_norm_layers(tmp_path: Path, name: str) -> None:
    assert accuracy(tmp_path, f"--sync {name}", model="small") >= 0.8


@thorough
def test_motef_learns_the_digits_without_norm_layers(tmp_path: Path) -> None:
    assert accuracy(tmp_path, "--sync motef", model="plain") >= 0.8


@pytest.mark.parametrize(
    ("options", "stored", "expected"),
    [
        ("--sync motef", {}, 0.1),
        ("--sync motef --compressor sign --optimizer adamw", {}, 0.1),
        ("--sync motef --consensus-stepsize 0.3", {}, 0.3),
        ("--sync motef --compressor top-k:0.01", {}, None),
        ("--sync parallel_choco", {}, None),
        ("--sync motef", {"sync": "motef"}, None),
        ("--sync motef", {"sync": "motef", "consensus_stepsize": 0.3}, 0.3),
        ("--sync motef", {"sync": "parallel_choco", "consensus_stepsize": 0.3}, 0.1),
    ],
)
def test_motef_gets_a_small_consensus_stepsize_unless_it_resumes(
    options: str, stored: dict[str, Any], expected: float | None
) -> None:
    values = Settings(**stored).to_values() if stored else {}
    final = with_sgd_defaults(parse_resnet(options.split()), pipelines=4, synchronised=True, stored=values)
    assert final.consensus_stepsize == expected


def test_checkpoints_of_motef_record_its_consensus_stepsize(tmp_path: Path) -> None:
    common = f"--sync motef --batch-size 8 --checkpoint {tmp_path}/ck --out {tmp_path}/out --runs {tmp_path}/runs"
    for options in ("--epochs 1", "--resume --epochs 2"):
        train_in_threads(parse_resnet(f"{common} {options}".split()), tiny_task(train_size=32), pipelines=2)
    last = dcp.read_values(dcp.latest(str(tmp_path / "ck")))["settings"]
    assert (last["epochs"], last["consensus_stepsize"]) == (2, 0.1)


def with_sgd_defaults(settings: Settings, **run: Any) -> Settings:
    return Decisions(settings, by_startup=choose_sgd_defaults(settings, **run)).settings


def resolved(settings: Settings, **more: Any) -> tuple[float, float, list[str]]:
    """Return a run's momentum and learning rate, and the lines logged about them."""
    with logged_lines() as lines:
        run: dict[str, Any] = {"pipelines": 4, "synchronised": True, "stored": {}, **more}
        final = with_sgd_defaults(settings, **run)
        return final.momentum, final.learning_rate, lines


@pytest.mark.parametrize(
    ("options", "momentum", "rate", "said"),
    [
        ("--sync signum", 0, 0.003, "--momentum 0 --learning-rate 0.003"),
        ("--sync signum --learning-rate 0.1", 0, 0.1, "--momentum 0"),
        ("--sync signum --momentum 0.9 --learning-rate 0.1", 0.9, 0.1, ""),
        ("--sync signum --optimizer adamw", 0.9, 0.1, ""),
        ("--sync ef21 --nesterov", 0.5, 0.1, "--momentum 0.5"),
        ("--sync ef_sgd", 0.5, 0.1, "--momentum 0.5"),
        ("--sync ef_sgd --compressor fp16", 0.9, 0.1, ""),
        ("--kvstore dist_sync", 0.9, 0.1, ""),
        ("--kvstore dist_sync --gc-type 2bit", 0.5, 0.1, "--momentum 0.5"),
        ("--kvstore device --gc-type 2bit", 0.5, 0.1, "--momentum 0.5"),
        ("--pipeline hetpipe --compressor top-k:0.1", 0.5, 0.1, "--momentum 0.5"),
        ("--kvstore dist_async", 0, 0.1, "--momentum 0"),
        ("--preduce", 0.9, 0.1, ""),
        ("--pipeline hetpipe", 0.9, 0.1, ""),
    ],
)
def test_defaults_fill_only_unset_options_and_are_logged(options: str, momentum: float, rate: float, said: str) -> None:
    *values, lines = resolved(parse_resnet(options.split()))
    assert values == [momentum, rate]
    assert [line.partition(" by default for ")[0] for line in lines] == ([f"using {said}"] if said else [])


@pytest.mark.parametrize(
    ("options", "advised_rate"),
    [("ef_sgd --learning-rate 0.05", "0.25"), ("ef_sgd", ""), ("dist_async --learning-rate 0.05", "")],
)
def test_a_compressors_lower_momentum_names_the_rate_for_equal_steps(options: str, advised_rate: str) -> None:
    *_, (line,) = resolved(parse_resnet(["--sync", *options.split()]))
    assert line.partition("tuned for momentum 0.9, use --learning-rate ")[2] == advised_rate


@pytest.mark.parametrize(
    ("options", "updates", "pipelines", "warns"),
    [
        ("diloco", 3199, 2, True),
        ("diloco --fragments 8", 768, 2, True),
        ("diloco", 3200, 2, False),
        ("diloco", None, 2, False),
        ("diloco", 768, 1, False),
        ("diloco --outer-momentum 0.9", 768, 2, False),
        ("diloco --outer-learning-rate 0.2", 768, 2, False),
        ("sparseloco", 768, 2, False),
    ],
)
def test_only_dilocos_defaults_warn_of_few_rounds(
    options: str, updates: int | None, pipelines: int, warns: bool
) -> None:
    settings = parse_resnet(f"--local-sgd --local-steps 32 --outer {options}".split())
    with logged_lines() as lines:
        warn_of_few_rounds(settings, updates=updates, pipelines=pipelines)
    assert len(lines) == warns


def test_a_short_diloco_job_advises_other_outer_options_once(tmp_path: Path) -> None:
    options: dict[str, Any] = {"sync": "local_sgd", "outer": "diloco", "local_steps": 2, "batch_size": 8, "epochs": 1}
    with logged_lines() as lines:
        train_here(tmp_path, pipelines=2, task={"train_size": 96}, **options)
    (warning,) = [line for line in lines if "few rounds" in line]
    assert "this run has only 3; use --outer-momentum 0.5 --outer-learning-rate 1 " in warning


def test_values_set_in_code_are_kept() -> None:
    assert resolved(Settings(sync="signum", momentum=0.9, learning_rate=0.1)) == (0.9, 0.1, [])
    assert resolved(Settings(sync="signum"))[:2] == (0, 0.003)
    assert resolved(parse_bert(["--sync", "signum", "--optimizer", "sgd"]))[:2] == (0, 1e-4), "never a higher rate"


def test_mxnet_and_chocosgd_commands_keep_their_values() -> None:
    mxnet = translate_mxnet(parse_mxnet(["--network", "resnet", "--kv-store", "dist_async"]), cores=4).settings
    assert resolved(mxnet) == (0.9, 0.1, [])
    choco = parse_resnet(static_argv(parse_choco(["--optimizer", "ef_sign_sgd", "--n_mpi_process", "4"])))
    assert resolved(choco) == (0.9, 0.01, []) and choco.sync == "ef_sign_sgd"


def test_single_pipeline_keeps_the_plain_sgd_defaults() -> None:
    assert resolved(Settings(sync="signum"), pipelines=1, synchronised=False) == (0.9, 0.1, [])
    assert resolved(Settings(sync="dist_async"), pipelines=1) == (0.9, 0.1, [])


def test_changing_the_synchroniser_on_resume_applies_its_defaults() -> None:
    stored = Settings(momentum=0.8, learning_rate=0.03).to_values()
    assert resolved(Settings(sync="preduce"), stored=stored)[:2] == (0.8, 0.03)
    assert resolved(Settings(sync="ef21"), stored=stored)[:2] == (0, 0.03)
    assert resolved(Settings(sync="signum"), stored=stored)[:2] == (0, 0.003)
    assert resolved(Settings(learning_rate=0.1), stored=stored)[:2] == (0.8, 0.1)


def test_a_checkpoint_without_a_momentum_order_keeps_momentum_after_compression() -> None:
    stored = {"sync": "ef_sgd", "optimizer": "sgd", "momentum": 0.9, "learning_rate": 0.1}
    final = with_sgd_defaults(Settings(sync="ef_sign_sgd"), pipelines=4, synchronised=True, stored=stored)
    assert (final.momentum_order, final.momentum, final.learning_rate) == ("after", 0.9, 0.1)


@pytest.mark.parametrize(
    ("begun", "kept"),
    [
        ("--momentum 0.9 --learning-rate 0.02", ("after", 0.9, 0.02)),
        ("--momentum-order before --momentum 0.7", ("before", 0.7, 0.1)),
    ],
)
def test_resume_keeps_momentum_lr_and_momentum_order(tmp_path: Path, begun: str, kept: tuple[Any, ...]) -> None:
    common = f"--sync ef_sgd --batch-size 8 --checkpoint {tmp_path}/ck --out {tmp_path}/out --runs {tmp_path}/runs"
    for options in (f"{begun} --epochs 1", "--resume --epochs 2"):
        train_in_threads(parse_resnet(f"{common} {options}".split()), tiny_task(train_size=32), pipelines=2)
    last = dcp.read_values(dcp.latest(str(tmp_path / "ck")))["settings"]
    assert last["epochs"] == 2 and (last["momentum_order"], last["momentum"], last["learning_rate"]) == kept


@pytest.mark.parametrize(
    ("options", "stages", "warns"),
    [
        ("", 4, True),
        ("--learning-rate 0.03", 8, True),
        ("--pipeline hetpipe", 4, True),
        ("", 2, False),
        ("--momentum 0.5", 8, False),
        ("--learning-rate 0.01", 8, False),
        ("--accumulate 4", 4, False),
        ("--accumulate 2", 4, True),
        ("--optimizer adamw", 8, True),
        ("--optimizer adamw --accumulate 7", 8, False),
        ("--pipeline 1f1b", 8, False),
    ],
)
def test_deep_pipedream_warns_unless_a_remedy_was_taken(options: str, stages: int, warns: bool) -> None:
    with logged_lines() as lines:
        settings = parse_resnet(f"--batch-size 8 --pipeline pipedream --no-predict-weights {options}".split())
        plan = plan_run(settings, tiny_task(), (8 // stages,) * stages, pipelines=1)
        warnings = [line for line in lines if line.startswith("warning: ")]
        remedies = f"use --predict-weights, or --accumulate {stages - 1} or more"
        assert len(warnings) == warns and all(remedies in line for line in warnings)
        assert (plan.settings.momentum, plan.settings.learning_rate) == (settings.momentum, settings.learning_rate)
