"""A newcomer's command is compared with the job by content, whatever its paths."""

import hashlib
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.optim.lr_scheduler import LambdaLR, SequentialLR, StepLR

import heturun
from pipeline.core.attempt import Attempt
from pipeline.core.extra_arguments import PROBE
from pipeline.errors import DamagedSample
from pipeline.train.attempts import job_identity
from pipeline.train.attempts.differences import is_resized, model_difference, overruled_options
from pipeline.train.attempts.model_identity import describe_model
from pipeline.train.checks.data import same_samples
from tests.conftest import thorough
from tests.helpers.scripts.fit_script import Tied, rows
from tests.helpers.scripts.tiny_task import Column, tiny_task
from tests.helpers.scripts.trainer_scripts import tokenizer

Compare = Callable[[Callable[[], object], Callable[[], object]], Any]


@pytest.fixture
def compare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Compare:
    """Return a function that runs two scripts up to their training, and returns the answer of the second's probe."""
    path = tmp_path / "probe.json"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(PROBE, str(path))

    def run(script: Callable[[], object], identity: Any) -> Any:
        path.write_text(json.dumps({"identity": json.dumps(identity), "workers": 2, "gpus": 0}))
        with suppress(SystemExit):
            script()
        return json.loads(path.read_text())

    def compare(job: Callable[[], object], newcomer: Callable[[], object]) -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(job_identity, "difference", lambda _, own: own)
            identity = run(job, None)["problem"]
        return run(newcomer, identity)

    return compare


def fit(model: nn.Module | None = None, data: Any = None, **options: Any) -> Callable[[], object]:
    return lambda: heturun.fit(model or Tied(), data or rows(), **{"val": rows(), "checkpoint": "a", **options})


def changed(change: Callable[[Tied], object]) -> Tied:
    change(model := Tied())
    return model


def test_the_computation_is_compared_although_the_batches_differ_in_shape(compare: Compare) -> None:
    samples = [torch.ones(length, 4) for length in (3, 5) * 8]
    order = [*range(0, 16, 2), *range(1, 16, 2)]

    def with_loss(power: int) -> Callable[[], object]:
        def loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
            return model(batch).pow(power).mean()

        return fit(nn.Linear(4, 4), samples, val=None, sampler=order, batch_size=8, loss=loss)

    assert compare(with_loss(2), with_loss(2))["problem"] is None
    assert compare(with_loss(2), with_loss(4))["problem"] is not None


def test_other_paths_layouts_and_random_weights_are_admitted_and_measured(compare: Compare) -> None:
    answer = compare(
        fit(pipeline="gpipe", sync="allreduce"), fit(checkpoint="b", out="c", microbatches=2, workers=0, device="cpu")
    )
    assert answer["problem"] is None and len(answer["devices"]) == 2
    assert all(speed > 1e6 and memory > 1e6 for speed, memory in answer["devices"])


@thorough(except_cases=["*the model differs0", "*its training samples*", "*--learning-rate*"])
@pytest.mark.parametrize(
    ("newcomer", "expected"),
    [
        (fit(changed(lambda model: model.layers.append(nn.Linear(8, 8)))), "the model differs"),
        (fit(changed(lambda model: model.layers[1].requires_grad_())), "the model differs"),
        (fit(changed(lambda model: setattr(model.embed, "padding_idx", 0))), "the model differs"),
        (fit(data=rows()[:8]), "it has 8 training samples, but the job has 16"),
        (fit(data=rows()[::-1]), "its training samples differ from the job's"),
        (fit(val=rows(1)), "its validation samples differ from the job's"),
        (fit(learning_rate=0.5), "--learning-rate is 0.5 in its command, and 0.001 in the job"),
        (fit(batch_size=4), "--batch-size is 4"),
        (fit(preduce=True), "--sync is preduce"),
        (fit(export="tuned"), "--export is given in its command, and not given in the job"),
        (fit(checkpoint=None), "--checkpoint is not given"),
    ],
)
def test_another_model_data_set_or_option_is_named(compare: Compare, newcomer: Any, expected: str) -> None:
    assert expected in compare(fit(), newcomer)["problem"]


@pytest.mark.parametrize("digest", ["7b532a964d17", "c6ae85c194d2"])
def test_norm_layers_agree_with_a_job_that_began_under_another_torch(digest):
    """Release 0.6.0 has computed the digests, one under torch 2.9 and one under 2.14."""

    def described(*, bias=False, groups=2):
        norms = nn.LayerNorm(4, bias=bias), nn.BatchNorm2d(4), nn.GroupNorm(groups, 4), nn.InstanceNorm1d(4)
        return describe_model([("", nn.Sequential(*norms, nn.RMSNorm(4), nn.Linear(4, 4)))])

    parameters = described()["model"][:-1]
    job = {"model": [*parameters, f"layers with the digest {digest}"]}
    assert model_difference(job, described()) is None
    assert "it has layers with the digest" in str(model_difference(job, described(groups=4)))
    assert "it has 0.bias" in str(model_difference(job, described(bias=True)))


def test_one_other_label_among_thousands_is_refused(compare: Compare) -> None:
    inputs = torch.randn(5000, 2)
    labels = torch.arange(5000) % 2
    corrected = labels.clone()
    corrected[1234] = 1

    def training_on(labels: torch.Tensor) -> Callable[[], object]:
        return lambda: heturun.fit(nn.Linear(2, 2), (inputs, labels))

    assert (
        "its training samples differ from the job's" in compare(training_on(labels), training_on(corrected))["problem"]
    )


def test_a_script_with_an_unseeded_split_is_told_to_seed_it(compare: Compare) -> None:
    data = torch.utils.data.TensorDataset(torch.randn(64, 2), torch.arange(64) % 2)

    def splitting_by(seed: int) -> Callable[[], object]:  # each process of such a script has another
        train, _ = torch.utils.data.random_split(data, [48, 16], torch.Generator().manual_seed(seed))
        return lambda: heturun.fit(nn.Linear(2, 2), train)

    problem = compare(splitting_by(1), splitting_by(2))["problem"]
    assert "seed any random_split" in problem and "--start-afresh" in problem


@thorough
def test_the_size_of_the_micro_batches_does_not_change_what_is_compared(compare: Compare) -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    texts = [{"input_ids": list(range(3, 6 + row % 3)), "labels": list(range(3, 6 + row % 3))} for row in range(8)]

    def training_in(microbatches: int) -> Callable[[], object]:
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=64, **sizes))
        return lambda: heturun.fit(model, texts, processing_class=tokenizer(), batch_size=4, microbatches=microbatches)

    assert compare(training_in(1), training_in(4))["problem"] is None
    assert compare(training_in(4), training_in(1))["problem"] is None


def with_own_objects(kind: Any = torch.optim.AdamW, *, warmup: int = 4, gamma: float = 0.5, **options: Any) -> Any:
    model = Tied()
    optimizer = kind(model.parameters(), weight_decay=0.1, **options)
    parts = [LambdaLR(optimizer, lambda step: min(1, step / warmup)), StepLR(optimizer, 2, gamma)]
    return fit(model, optimizer=optimizer, scheduler=SequentialLR(optimizer, parts, [8]))


@thorough(except_cases=["change0-*", "change2-*"])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"kind": torch.optim.Adam}, "the optimiser is Adam in its command, and AdamW in the job"),
        ({"betas": (0.9, 0.95)}, "betas of the optimiser's group 0 is 0.9, 0.95 in its command, and 0.9, 0.999"),
        ({"warmup": 5}, "the scheduler is SequentialLR, LambdaLR, StepLR"),
        ({"gamma": 0.1}, "the scheduler is SequentialLR, LambdaLR, StepLR"),
    ],
)
def test_another_optimiser_or_scheduler_is_named(compare: Compare, change: Any, expected: str) -> None:
    assert expected in compare(with_own_objects(), with_own_objects(**change))["problem"]


@pytest.mark.parametrize(
    ("number", "relaunches", "size", "expected"),
    [(3, 2, 1, True), (3, 2, 2, False), (2, 0, 4, True), (5000, 0, 1, False)],
    ids=["lost host", "same size", "after the measurement", "new launcher"],
)
def test_only_a_relaunch_on_another_number_of_workers_may_scale_options(number, relaunches, size, expected):
    attempt = Attempt(number=number, job=1, relaunches=relaunches)
    assert is_resized({"world_size": 2, "attempt": 1}, attempt, size) is expected


def test_a_resized_job_overrules_only_the_options_that_it_stores():
    def options(scale, scheduler=torch.optim.lr_scheduler.CosineAnnealingLR, kind=torch.optim.SGD):
        optimizer = kind(nn.Linear(2, 2).parameters(), lr=0.1 * scale)
        argument = (lambda step: step / scale) if scheduler is LambdaLR else 100 // scale
        built = job_identity._optimizer_options(optimizer, scheduler(optimizer, argument))
        others = dict.fromkeys(["--learning-rate", "--batch-size", "learning_rate", "warmup_steps"], scale)
        return {"options": built | others}

    rates = {
        "--learning-rate",
        "learning_rate",
        *(f"{name} of the optimiser's group 0" for name in ("lr", "initial_lr")),
    }
    assert overruled_options(options(2), options(2)) == {}
    assert overruled_options(options(2), options(1)).keys() == rates | {"the scheduler"}
    assert overruled_options(options(2), options(1, StepLR)).keys() == rates
    assert "the scheduler" not in overruled_options(options(2, LambdaLR), options(1, LambdaLR))
    assert "the optimiser" not in overruled_options(options(2), options(1, kind=torch.optim.Adam))


def test_the_same_optimiser_with_another_kernel_is_admitted(compare: Compare) -> None:
    assert compare(with_own_objects(), with_own_objects(fused=True))["problem"] is None


def test_all_reduce_that_requires_encryption_admits_no_host_without_a_tunnel(compare: Compare) -> None:
    assert "needs a tunnel" in compare(fit(require_encryption=True), fit(require_encryption=True))["problem"]
    assert "--no-encryption is given" in compare(fit(), fit(no_encryption=True))["problem"]


def test_hosts_must_agree_on_whether_the_link_between_replicas_is_slowed(compare: Compare) -> None:
    slowed = fit(hetero="link:between=replicas,bandwidth=1Gbit")
    assert "--hetero between=replicas is given" in compare(fit(), slowed)["problem"]
    assert compare(fit(), fit(hetero="slow:factor=2"))["problem"] is None


@thorough(except_cases=["meta"])
@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_initial_weights_are_compared_by_value(compare: Compare, device: str) -> None:
    def layers() -> nn.Module:
        return nn.Sequential(nn.Embedding(12, 4), nn.Flatten(), nn.Linear(12, 12))

    weights = layers().state_dict()
    for name, state in (("a", weights), ("copy", weights), ("other", layers().state_dict())):
        save_file(state, f"{name}.safetensors")

    def starting_from(name: str) -> Callable[[], object]:
        return fit(layers().to(device), init=f"{name}.safetensors")

    assert compare(starting_from("a"), starting_from("copy"))["problem"] is None
    assert "initial weights" in compare(starting_from("a"), starting_from("other"))["problem"]


def test_a_trainer_is_compared_by_its_model_samples_and_arguments(compare: Compare) -> None:
    transformers = pytest.importorskip("transformers")

    def trainer(folder: str = "a", *, first: int = 0, rate: float = 0.1, width: int = 2) -> Callable[[], object]:
        data = [{"input_ids": [at, 1], "x": torch.ones(2), "file": f"/{folder}/{at}"} for at in range(first, first + 4)]
        arguments = transformers.TrainingArguments(folder, learning_rate=rate, use_cpu=True, report_to=[])
        return lambda: heturun.Trainer(nn.Linear(2, width), arguments, train_dataset=data)

    assert compare(trainer(), trainer("b"))["problem"] is None
    assert "the data differ" in compare(trainer(), trainer(first=1))["problem"]
    assert "the model differs" in compare(trainer(), trainer(width=3))["problem"]
    assert "learning_rate is 0.2" in compare(trainer(), trainer(rate=0.2))["problem"]


def test_text_without_spaces_is_compared_but_paths_are_not() -> None:
    def samples(text: str, folder: str = "a", label: int = 1) -> Any:
        return job_identity._data_set([{"text": text, "file": f"{folder}/猫.jpg", "label": label}])[1]

    assert same_samples(samples("今天天气很好"), samples("今天天气很好", folder="b"))
    assert not same_samples(samples("今天天气很好"), samples("今天天气不好"))
    assert not same_samples(samples("约3/4的人同意"), samples("约1/4的人同意"))
    of_release = [[1, hashlib.sha256(b"0()" + (1).to_bytes(8, "little")).hexdigest(), 0.0, 0.0]]  # only the label
    assert same_samples(of_release, samples("今天天气很好"))
    assert not same_samples(of_release, samples("今天天气很好", label=2))


@pytest.mark.integration  # the second trainer reads its samples in a loader process
def test_the_fields_of_a_trl_config_are_compared(compare: Compare) -> None:
    trl = pytest.importorskip("trl")

    def trainer(**options: Any) -> Callable[[], object]:
        arguments = trl.DPOConfig("a", use_cpu=True, bf16=False, report_to=[], **options)
        return lambda: heturun.Trainer(nn.Linear(2, 2), arguments, train_dataset=[{"x": torch.ones(2)}])

    assert compare(trainer(), trainer(dataset_num_proc=3, dataloader_num_workers=1))["problem"] is None
    assert "beta is 0.5 in its command, and 0.1 in the job" in compare(trainer(), trainer(beta=0.5))["problem"]


def test_hosts_are_compared_on_the_samples_that_stand_in_for_damaged_ones() -> None:
    class SecondIsDamaged(Column):
        def __getitem__(self, key: Any) -> Any:
            if key == (0, 1):
                raise DamagedSample("1.jpg", "not a readable image", "replace it")
            return super().__getitem__(key)

    task = tiny_task()
    points = task.train
    damaged = replace(task, train=replace(points, inputs=SecondIsDamaged(points.inputs.rows)))
    inputs, targets = job_identity._forward_of(damaged, 2, skip_damaged=1).batch
    assert torch.equal(inputs, points.inputs.rows[[0, 2]]) and torch.equal(targets, points.targets.rows[[0, 2]])
