"""A bare resume refuses to pass off an earlier run as the result of another command, and accepts a repeated one."""

import random
import shutil

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import heturun
from pipeline.core.resume_rule import RESTART_VARIABLE
from pipeline.errors import UserError
from pipeline.train.checks import data as data_check
from tests.conftest import thorough
from tests.unit.train.test_long_jobs import rewrite, steps

X = torch.randn(16, 40, generator=torch.Generator().manual_seed(0))
Y = torch.arange(16) % 3
PIXELS = (X * 50 + 128).clamp(2, 253).to(torch.uint8)
WAYS_OUT = "use a new --checkpoint directory; .* --resume ck --checkpoint NEW"


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Net(nn.Linear):
    def __init__(self):
        super().__init__(40, 3)

    def forward(self, inputs):
        return super().forward(inputs.float() / 100)


def fit(data=(X, Y), *, rate=None, **options):
    """Run the command as a new process would, with an unseeded model; an epoch has 2 updates."""
    data_check._trained.clear()
    torch.seed()
    model = Net()
    if rate is not None:
        options["optimizer"] = torch.optim.SGD(model.parameters(), rate)
    command = {"batch_size": 8, "checkpoint": "ck", "resume": True, "no_plots": True, "device": "cpu"}
    return heturun.fit(model, data, **{**command, "epochs": 1, **options})


def with_one_changed(values):
    changed = values.clone()
    changed[5] = values[6]
    return changed


@thorough(except_cases=["one input", "one label"])
@pytest.mark.parametrize(
    ("first", "other"),
    [
        pytest.param((X, Y), (with_one_changed(X), Y), id="one input"),
        pytest.param((X, Y), (X, with_one_changed(Y)), id="one label"),
        pytest.param((PIXELS, Y), (PIXELS.flip(0), Y), id="pixels"),
        pytest.param((X + 1000, Y), (X.flip(0) + 1000, Y), id="offset"),
    ],
)
def test_other_data_are_refused_until_the_user_names_the_checkpoint(first, other):
    fit(first)
    with pytest.raises(UserError, match=f"was trained on other data.*{WAYS_OUT}"):
        fit(other, epochs=2)
    assert steps() == [2]
    fit(other, epochs=2, resume="ck", checkpoint="new")
    fit(other, epochs=3, checkpoint="new")
    assert steps("new") == [4, 6]


class Noisy:
    def __init__(self, noise):
        self.noise = noise

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + self.noise(), Y[index]


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, inputs):
        self.inputs = inputs

    def __iter__(self):
        return zip(self.inputs, Y, strict=True)


DECODED = PIXELS + torch.randint(3, PIXELS.shape, generator=torch.Generator().manual_seed(0), dtype=torch.uint8) - 1


@thorough(except_cases=["decoded", "own generator"])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param((PIXELS, Y), (DECODED, Y), id="decoded"),
        pytest.param((PIXELS / 255, Y), (DECODED / 255, Y), id="decoded floats"),
        pytest.param(*[Noisy(random.SystemRandom().random)] * 2, id="own generator"),
        pytest.param(*[Noisy(lambda: torch.randn(40))] * 2, id="global generator"),
        pytest.param(Stream(X), Stream(-X), id="stream"),
    ],
)
def test_decoding_random_transforms_and_streams_are_not_refused(first, second):
    fit(first, max_steps=1)
    assert fit(second, max_steps=2).steps == 2


def test_other_initial_weights_are_refused_wherever_they_are_and_the_same_are_not():
    weights = Net().state_dict()
    save_file(weights, "base.safetensors")
    fit(init="base.safetensors")
    torch.save(weights, "moved.pt")
    save_file(Net().state_dict(), "base.safetensors")
    with pytest.raises(UserError, match=f"began from other initial weights.*{WAYS_OUT}"):
        fit(init="base.safetensors", epochs=2)
    for epochs, init in enumerate(["moved.pt", "missing.pt", None], start=2):
        assert fit(init=init, epochs=epochs).steps == 2 * epochs
    with pytest.raises(UserError, match="began from other initial weights"):
        fit(init="base.safetensors", epochs=5)
    fit(init="base.safetensors", epochs=5, resume="ck", checkpoint="new")
    assert fit(init="base.safetensors", epochs=6, checkpoint="new").steps == 12


def save_llama(path, seed, **options):
    transformers = pytest.importorskip("transformers")
    shape = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(seed)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, pad_token_id=0, **shape))
    model.save_pretrained(path, **options)


def fit_pretrained(name, epochs, *, how="plain", **loading):
    """Run the command as a new process would, with an unseeded head."""
    import transformers

    data_check._trained.clear()
    torch.seed()
    kind = transformers.AutoModelForSequenceClassification
    if how == "config":
        model = kind.from_config(transformers.AutoConfig.from_pretrained(name))
    else:
        model = kind.from_pretrained(name, **loading)
    if how == "lora":
        peft = pytest.importorskip("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="SEQ_CLS"))
    rows = [{"input_ids": torch.arange(1, 5) + number, "labels": torch.tensor(number % 2)} for number in range(4)]
    return heturun.fit(model, rows, batch_size=2, epochs=epochs, checkpoint="ck", resume=True, no_plots=True)


@thorough(except_cases=["plain"])
@pytest.mark.parametrize("how", ["plain", "lora"])
def test_another_pretrained_model_is_refused_and_the_same_files_elsewhere_are_not(how):
    save_llama("base", 0)
    fit_pretrained("base", 1, how=how)
    shutil.move("base", "moved")
    save_llama("base", 1)
    with pytest.raises(
        UserError, match=f"began from other initial weights, so --resume would ignore base; .*{WAYS_OUT}"
    ):
        fit_pretrained("base", 2, how=how)
    assert steps() == [2]
    assert fit_pretrained("moved", 2, how=how).steps == 4


@thorough
@pytest.mark.parametrize("keyword", ["subfolder", "variant"])
def test_the_files_that_were_loaded_count_and_not_their_neighbours(keyword):
    save_llama("base", 0)
    for seed, name in enumerate(["one", "other"], start=1):
        save_llama(f"base/{name}", seed) if keyword == "subfolder" else save_llama("base", seed, variant=name)
    fit_pretrained("base", 1, **{keyword: "one"})
    with pytest.raises(UserError, match="began from other initial weights"):
        fit_pretrained("base", 2, **{keyword: "other"})
    assert fit_pretrained("base", 2, **{keyword: "one"}).steps == 4


@thorough
def test_a_model_from_a_config_has_no_source():
    save_llama("base", 0)
    fit_pretrained("base", 1, how="config")
    save_llama("base", 1)
    assert fit_pretrained("base", 2, how="config").steps == 4
    with pytest.raises(UserError, match="began without pretrained weights"):
        fit_pretrained("base", 3)


@thorough
def test_a_script_that_exports_over_its_pretrained_model_may_be_repeated():
    save_llama("base", 0)
    for epochs in (1, 1, 2):
        fit_pretrained("base", epochs).export("base")
    assert steps() == [2, 4]


@thorough
def test_initial_weights_that_a_run_began_without_are_refused():
    fit()
    save_file(Net().state_dict(), "base.safetensors")
    with pytest.raises(UserError, match="began without init="):
        fit(init="base.safetensors", epochs=2)


@thorough
def test_a_script_that_exports_over_its_initial_weights_may_be_repeated():
    save_file(Net().state_dict(), "model.safetensors")
    for epochs in (1, 1, 2, 2):
        fit(init="model.safetensors", epochs=epochs).export("model.safetensors")
    assert steps() == [2, 4]


@thorough(except_cases=["flag", "object"])
@pytest.mark.parametrize(
    ("first", "changed", "named"),
    [
        pytest.param({"learning_rate": 0.1}, {"learning_rate": 0.2}, r"--learning-rate 0.2 \(was 0.1\)", id="flag"),
        pytest.param({"rate": 0.1}, {"rate": 0.2}, r"lr=0.2 \(the run began with 0.1\)", id="object"),
        pytest.param({}, {"batch_size": 4}, r"--batch-size 4 \(was 8\)", id="batch"),
        pytest.param({"clip_grad_norm": 0.5}, {}, "--clip-grad-norm", id="left out"),
        pytest.param({"epochs": 2}, {}, r"--epochs 1 \(was 2\)", id="shorter"),
    ],
)
def test_a_finished_run_refuses_changed_training_options(first, changed, named):
    fit(**first)
    with pytest.raises(UserError, match=f"nothing left to train, so .*{named}.*{WAYS_OUT}"):
        fit(**changed)
    fit(**first)
    fit(**changed, resume="ck", checkpoint="new")


@thorough
def test_a_run_that_has_stopped_early_is_finished_too():
    command = {"val": (X, Y), "epochs": 9, "early_stopping_patience": 1, "early_stopping_threshold": 99.0}
    command["metric_for_best_model"] = "loss"
    assert fit(**command).steps == fit(**command).steps == 4
    with pytest.raises(UserError, match="nothing left to train"):
        fit(**command, learning_rate=0.3)


def test_a_finished_run_accepts_another_layout_and_other_outputs():
    fit(learning_rate=0.1)
    assert fit(batch_size=4, accumulate=2, pipeline="gpipe", microbatches=2, val=(X, Y), keep=1).steps == 2


@thorough
def test_a_restart_is_refused_nothing(monkeypatch):
    fit()
    save_file(Net().state_dict(), "base.safetensors")
    monkeypatch.setenv(RESTART_VARIABLE, "[]")  # the user repeats an interrupted command
    with pytest.raises(UserError, match="other data"):
        fit((-X, Y))
    monkeypatch.setenv(RESTART_VARIABLE, '["ck"]')
    assert fit((-X, Y), init="base.safetensors", learning_rate=0.3).steps == 2


def test_options_that_may_follow_from_another_world_size_are_no_edits(capsys):
    def set_world_size(values):
        values["command"]["world_size"] = values["states"]["optimizer"]["world_size"] = 2

    fit(rate=0.2)
    rewrite("ck/step-00000002", set_world_size)
    shutil.copytree("ck", "unedited")
    fit(rate=0.1)
    for epochs in (2, 3):  # the checkpoint of the first of these runs still has the rate of two workers
        edited = fit(rate=0.1, epochs=epochs)
        assert "lr=0.1 (the run began with 0.2), but the stored values take" in "".join(capsys.readouterr())
    torch.testing.assert_close(edited.weights, fit(rate=0.2, epochs=3, checkpoint="unedited").weights)
