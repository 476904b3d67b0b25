"""Resuming unattended jobs: masks, requeues, damaged checkpoints, other data, schedulers and streams."""

import errno
import math
import re
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn, optim
from torch.optim import lr_scheduler as schedulers

import heturun
from pipeline.checkpointing import dcp, manifest, selection
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.loading import streams
from pipeline.stage.optim.user import UserOptimizer
from pipeline.train.checks import data as data_check
from tests.conftest import thorough
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(32) % 3


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3))


def fit(model=None, data=(X, Y), **options):
    """Train with 4 updates an epoch, at a constant rate; return the weights."""
    model = net() if model is None else model
    options = {"batch_size": 8, "epochs": 3, "device": "cpu", "pipeline": "dp", **options}
    if "optimizer" not in options:
        options["optimizer"] = optim.SGD([each for each in model.parameters() if each.requires_grad], 0.1, momentum=0.9)
    heturun.fit(model, data, **options)
    return model.state_dict()


def assert_equal(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0, equal_nan=True)


def steps(directory="ck"):
    return sorted(int(path.name.split("-")[1]) for path in Path(directory).glob("step-*"))


def printed(capsys):
    return "".join(capsys.readouterr())


def rewrite(checkpoint, change):
    path = Path(checkpoint) / "checkpoint.json"
    stored = manifest.from_text(path.read_bytes())
    change(stored.values)
    path.write_text(manifest.to_text(stored))


# --- values that are not finite


class Masked(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = net()
        self.norm = nn.BatchNorm1d(4)
        self.register_buffer("mask", torch.tensor([0.0, 0.0, 0.0, -math.inf]))
        self.register_buffer("unset", torch.tensor(math.nan))
        self.register_buffer("extreme", torch.zeros(1))
        self.frozen = nn.Parameter(torch.tensor([-math.inf, 0.0, 0.0, 0.0]), requires_grad=False)
        self.prior = nn.Parameter(torch.tensor([0.0, -math.inf, 0.0, 0.0]))

    def forward(self, x):
        return self.body((self.norm(x) + self.mask + self.frozen + self.prior).softmax(-1))


def test_a_model_with_masks_is_saved_and_resumed_bit_for_bit():
    fit(Masked(), epochs=1, checkpoint="ck")
    assert_equal(fit(Masked(), checkpoint="ck", resume=""), fit(Masked()))
    assert steps() == [4, 8, 12]


@thorough(except_cases=["stop-*"])
@pytest.mark.parametrize(
    ("name", "value", "saved"),
    [("extreme", math.inf, True), ("extreme", math.nan, False), ("norm.running_var", math.inf, False)],
)
@pytest.mark.parametrize("errors", ["warn", "stop"])
def test_a_buffer_that_diverges_is_not_checkpointed_but_the_final_weights_are_rescued(name, value, saved, errors):
    class Spoiling(Masked):
        def forward(self, x):
            result = super().forward(x)
            spoilt = torch.where(self.norm.num_batches_tracked > 5, value, self.get_buffer(name))
            self.get_buffer(name).data.copy_(spoilt)
            return result

    if saved:
        fit(Spoiling(), epochs=2, checkpoint="ck", checkpoint_errors=errors)
    else:
        with pytest.raises(UserError, match=f"{name} has non-finite values") as failed:
            fit(Spoiling(), epochs=2, checkpoint="ck", checkpoint_errors=errors)
        rescued = load_file(re.search(r"are in (\S+) on", failed.value.args[0])[1])
        assert_equal(rescued["body.0.weight"], fit(Masked(), epochs=2)["body.0.weight"])
    assert steps() == ([4, 8] if saved else [4])


# --- repeated commands


@thorough(except_cases=["there"])
@pytest.mark.parametrize("old", ["there", "deleted", "a checkpoint"])
def test_a_requeued_job_continues_in_its_new_directory(old, capsys):
    fit(epochs=1, checkpoint="old")
    command = {"resume": "old/step-00000004" if old == "a checkpoint" else "old", "checkpoint": "ck"}
    fit(epochs=3, **command)
    if old == "deleted":
        shutil.rmtree("old")
    resumed = fit(epochs=4, **command)
    assert "resumes from ck/step-00000012" in printed(capsys) and steps() == [8, 12, 16]
    assert_equal(resumed, fit(epochs=4))


def test_a_run_that_alternates_between_two_directories_takes_the_further_one(capsys):
    fit(epochs=1, checkpoint="a")
    for epochs, (old, new) in enumerate(["ab", "ba", "ab"], start=2):
        fit(epochs=epochs, resume=old, checkpoint=new)
        assert f"resumed from {old}/step-{4 * (epochs - 1):08d} " in printed(capsys)


@thorough
def test_a_roll_back_is_made_once_for_each_choice_of_options(capsys):
    fit(checkpoint="ck", optimizer="sgd")
    command = {"resume": "ck/step-00000004", "checkpoint": "ck", "optimizer": "sgd", "keep": 9}
    compressed = [({"compressor": "int8"}, 4), ({"compressor": "int8"}, 12)]
    exact = [({"epochs": 2}, 4), ({}, 8), ({"learning_rate": 0.01}, 4), ({"learning_rate": 0.01}, 12)]
    for options, start in compressed + exact:
        fit(**command, **options)
        assert f"after {start} updates, with" in printed(capsys)


# --- damage and rotation

DAMAGES = {
    "tensors cut": lambda folder: (folder / "__0_0.distcp").write_bytes((folder / "__0_0.distcp").read_bytes()[:-9]),
    "manifest empty": lambda folder: (folder / "checkpoint.json").write_text(""),
    "manifest gone": lambda folder: (folder / "checkpoint.json").unlink(),
    "index gone": lambda folder: (folder / ".metadata").unlink(),
}


@thorough(except_cases=["*12, 8*tensors cut"])
@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("damaged", [[12], [12, 8]], ids=str)
def test_a_bare_resume_falls_back_from_damaged_checkpoints_and_sets_them_aside(damage, damaged, capsys):
    whole = fit(checkpoint="ck")
    for step in damaged:
        DAMAGES[damage](Path(f"ck/step-{step:08d}"))
    assert_equal(fit(checkpoint="ck", resume=""), whole)
    assert printed(capsys).count(f"falling back to step-{damaged[-1] - 4:08d}") == len(damaged)
    assert sorted((int(path.name[-8:]) for path in Path("ck").glob("damaged-*")), reverse=True) == damaged
    assert steps() == [4, 8, 12]


def test_nothing_is_set_aside_without_an_intact_checkpoint_for_a_named_directory_or_in_a_dry_run():
    fit(epochs=2, checkpoint="ck")
    DAMAGES["tensors cut"](Path("ck/step-00000008"))
    with pytest.raises(UserError, match="is damaged; --resume ck/step-00000004 instead"):
        fit(checkpoint="ck", resume="ck")
    fit(checkpoint="ck", resume="", dry_run=True)
    DAMAGES["tensors cut"](Path("ck/step-00000004"))
    with pytest.raises(UserError, match="is damaged, and that directory has no other intact checkpoint"):
        fit(checkpoint="ck", resume="")
    assert steps() == [4, 8]


def test_a_read_error_or_a_newer_format_is_no_damage(monkeypatch):
    fit(epochs=2, checkpoint="ck")

    def stale(path):
        raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr(selection, "file_checksum", stale)
    assert selection.find_damage(Path("ck/step-00000008")) is None
    Path("ck/step-00000008/checkpoint.json").write_text('{"format": 4}')
    with pytest.raises(UserError, match="has format 4"):
        fit(checkpoint="ck", resume="")
    assert steps() == [4, 8]


def test_keep_every_spares_checkpoints_also_from_later_jobs():
    fit(epochs=2, checkpoint="ck", checkpoint_every=1, keep=1, keep_every=3)
    assert steps() == [3, 6, 8]
    fit(checkpoint="ck", resume="", keep=1)
    assert steps() == [3, 6, 12]


def in_threads(model, data, user=None, *, pipelines=2, **options):
    settings = resolve_options({"batch_size": 4, "device": "cpu", "pipeline": "dp", **options}, []).settings
    train_in_threads(settings, replace(task_for_threads(model, data, settings), optimizer=user), pipelines=pipelines)


def test_replicas_keep_their_part_of_a_spared_checkpoint_and_survive_its_damage(capsys):
    options = {"sync": "d_psgd", "checkpoint": "ck", "keep": 1, "keep_every": 3, "checkpoint_every": 2}
    in_threads(net(), (X, Y), epochs=3, **options)
    assert steps() == [6, 12] and steps("ck/replica-1") == [6, 10, 12]
    DAMAGES["tensors cut"](Path("ck/replica-1/step-00000012"))
    in_threads(net(), (X, Y), epochs=4, resume="", **options)
    assert "that replica resumes from the averaged weights" in printed(capsys) and steps() == [6, 12, 16]
    assert Path("ck/replica-1/damaged-step-00000012").is_dir()


# --- other data


@thorough(except_cases=["labels"])
@pytest.mark.parametrize("other", [(X.flip(0), Y), (X, (Y + 1) % 3)], ids=["inputs", "labels"])
def test_a_later_fit_resumes_only_on_the_same_data_unless_it_branches_off(other, monkeypatch, capsys):
    command = {"checkpoint": "ck", "resume": ""}
    fit(epochs=1, **command)
    with pytest.raises(UserError, match="an earlier run of this script, on different training data"):
        fit(data=other, epochs=1, **command)
    fit(data=(X.clone(), Y.clone()), epochs=2, **command)
    assert "data differ" not in printed(capsys) and steps() == [4, 8]
    monkeypatch.setattr(data_check, "_trained", {})
    fit(epochs=2, **command)  # the first fold of a requeued script has nothing left to save
    with pytest.raises(UserError, match="on different training data"):
        fit(data=other, **command)
    fit(data=other, checkpoint="new", resume="ck")
    assert "the training data differ" in printed(capsys) and steps("new") == [12]


@pytest.mark.parametrize(("inputs", "warns"), [(X.clone(), False), (-X, True)], ids=["same", "other"])
def test_a_loop_that_loads_a_checkpoint_of_other_data_is_warned(inputs, warns, capsys):
    for data, begin in (((X, Y), None), ((inputs, Y), "ck")):
        model = net()
        with heturun.Pipeline(model, optim.SGD(model.parameters(), 0.1), batch_size=8, device="cpu") as pipe:
            if begin:
                pipe.load(begin)
            for batch in pipe.batches(data):
                pipe.step(batch)
            pipe.save("ck")
    assert ("the training data differ" in printed(capsys)) == warns and steps() == [4, 8]


def test_a_checkpoint_without_a_fingerprint_resumes_on_any_data(capsys):
    fit(epochs=1, checkpoint="ck")
    rewrite("ck/step-00000004", lambda values: values.pop("fingerprint"))
    fit(data=(-X, Y), checkpoint="ck", resume="")
    assert "data differ" not in printed(capsys) and steps() == [4, 8, 12]


def test_augmentation_from_a_private_generator_is_no_change_of_the_data(capsys):
    class Noisy:
        generator = torch.Generator()

        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            return X[index] + torch.randn(4, generator=self.generator), Y[index]

    for epochs in (1, 2):
        fit(data=Noisy(), epochs=epochs, checkpoint="ck", resume="")
    assert "data differ" not in printed(capsys) and steps() == [4, 8]


# --- schedulers

SCHEDULERS = {
    "cosine": lambda optimizer, size: schedulers.CosineAnnealingLR(optimizer, size),
    "one cycle": lambda optimizer, size: schedulers.OneCycleLR(optimizer, 0.1, total_steps=size),
    "lambda": lambda optimizer, size: schedulers.LambdaLR(optimizer, lambda step: min(1, 2 - 2 * step / size)),
    "sequential": lambda optimizer, size: schedulers.SequentialLR(
        optimizer, [schedulers.LinearLR(optimizer, total_iters=2), schedulers.StepLR(optimizer, size // 4)], [2]
    ),
}


def scheduled(name, size):
    """Return a model, its optimiser and scheduler, and the list that receives the rate of each update."""
    model = net()
    rates = []
    optimizer = optim.SGD(model.parameters(), 0.1, momentum=0.9)
    optimizer.register_step_pre_hook(lambda own, *_: rates.append(own.param_groups[0]["lr"]))
    return model, optimizer, SCHEDULERS[name](optimizer, size), rates


def plain_rates(name, size):
    _, optimizer, scheduler, rates = scheduled(name, size)
    for _ in range(size):
        optimizer.step()
        scheduler.step()
    return rates


def rates_of(name, size, **options):
    model, optimizer, scheduler, rates = scheduled(name, size)
    options = {"batch_size": 4, "epochs": 4, "checkpoint": "ck", "resume": "", **options}
    fit(model, optimizer=optimizer, scheduler=scheduler, **options)
    return rates


def as_released(values):
    values["states"]["scheduler"] = {key: values["states"]["scheduler"][key] for key in ("update", "state")}


@thorough(except_cases=["False-one cycle"])
@pytest.mark.parametrize("name", SCHEDULERS)
@pytest.mark.parametrize("released", [False, True])
def test_a_scheduler_that_is_sized_for_fewer_pipelines_goes_on_at_the_position_in_the_data(name, released):
    model, optimizer, scheduler, _ = scheduled(name, 16)
    in_threads(model, (X, Y), UserOptimizer(model, optimizer, scheduler), epochs=4, max_steps=5, checkpoint="ck")
    if released:
        rewrite(dcp.latest("ck"), as_released)
    first = [] if released else rates_of(name, 32, max_steps=14)
    assert first + rates_of(name, 32) == plain_rates(name, 32)[10:]


@pytest.mark.parametrize("name", ["cosine", "lambda"])
def test_a_scheduler_follows_more_epochs(name):
    rates_of(name, 16, epochs=2)
    assert rates_of(name, 32) == plain_rates(name, 32)[16:]


@thorough
@pytest.mark.parametrize("name", ["one cycle", "lambda"])
def test_a_scheduler_of_a_fixed_size_keeps_its_steps_per_epoch(name):
    rates_of(name, 16, accumulate=2, max_steps=4)
    halved = rates_of(name, 16, epochs=3) + rates_of(name, 16)
    assert halved == [rate for rate in plain_rates(name, 16)[4:] for _ in range(2)]
    shutil.rmtree("ck")
    rates_of(name, 32, max_steps=8)
    assert rates_of(name, 32, accumulate=2) == plain_rates(name, 32)[8::2]


@thorough
def test_the_run_says_where_a_scheduler_cannot_follow(capsys):
    rates_of("cosine", 8, epochs=1)
    rates_of("cosine", 8, epochs=2)
    assert "after T_max=8 the scheduler raises the learning rate again" in printed(capsys)
    shutil.rmtree("ck")
    rates_of("lambda", 12, max_steps=4, accumulate=2)
    assert rates_of("lambda", 12, max_steps=12) == plain_rates("lambda", 12)[4:]
    assert "so max_steps now covers a different number of epochs" in printed(capsys)


def test_a_loop_is_told_that_loading_replaces_the_size_of_its_scheduler(capsys):
    model, optimizer, scheduler, _ = scheduled("cosine", 8)
    pipe = heturun.Pipeline(model, optimizer, batch_size=8, device="cpu")
    for batch in pipe.batches((X, Y)):
        pipe.step(batch)
        scheduler.step()
    pipe.save("ck", scheduler=scheduler)
    for size in (8, 16):
        model, optimizer, scheduler, _ = scheduled("cosine", size)
        heturun.Pipeline(model, optimizer, batch_size=8, device="cpu").load("ck", scheduler=scheduler)
        assert ("has different arguments" in printed(capsys)) == (size == 16)


# --- streams


class Stream(torch.utils.data.IterableDataset):
    """200 samples a pass, without a state."""

    def __init__(self):
        self.reads = 0
        self.start = 0
        self.at = 0

    def __iter__(self):
        for index in range(self.first(), 200):
            self.reads = self.reads + 1
            self.at = index + 1
            yield X[index % 32] + index / 100, Y[index % 32]

    def first(self):
        return self.start


class Sticky(Stream):
    """Begins every pass at the state that it has loaded."""

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.start = state["at"]


class Stateful(Sticky):
    def first(self):
        start = self.start
        self.start = 0
        return start


class Sized(Stateful):
    def __len__(self):
        return 200


class Inexact(Stateful):
    def state_dict(self):
        return {"at": self.at and self.at + 1}


class Unstorable(Stateful):
    def state_dict(self):
        return {"at": self.at, "decoder": object()}


@thorough(except_cases=["Stream", "Stateful"])
@pytest.mark.parametrize("kind", [Stream, Stateful, Sticky, Sized, Inexact, Unstorable])
def test_a_stream_resumes_bit_for_bit_and_from_its_state_if_that_is_exact(kind, monkeypatch):
    monkeypatch.setattr(streams, "BOOKMARK_SHARE", math.inf)
    fit(data=kind(), max_steps=20, checkpoint="ck")
    resumed = fit(data=(stream := kind()), max_steps=30, checkpoint="ck", resume="")
    assert (stream.reads < 130) == (kind in (Stateful, Sticky, Sized))
    assert_equal(resumed, fit(data=kind(), max_steps=30))


@thorough
@pytest.mark.parametrize("shuffled", [False, True])
def test_a_hugging_face_stream_resumes_bit_for_bit(shuffled, monkeypatch, capsys):
    datasets = pytest.importorskip("datasets")

    def stream():
        rows = {"x": torch.cat([X + n for n in range(5)]).tolist(), "y": Y.repeat(5).tolist()}
        data = datasets.Dataset.from_dict(rows).to_iterable_dataset(num_shards=4)
        return data.shuffle(seed=0, buffer_size=16) if shuffled else data

    def loss(model, batch):
        return nn.functional.cross_entropy(model(batch["x"]), batch["y"])

    monkeypatch.setattr(streams, "BOOKMARK_SHARE", math.inf)
    fit(data=stream(), loss=loss, max_steps=12, checkpoint="ck")
    assert dcp.read_values(dcp.latest("ck"))["stream"]["bookmark"] is not None
    resumed = fit(data=stream(), loss=loss, max_steps=25, checkpoint="ck", resume="")
    assert ("so it is re-read from the start" in printed(capsys)) == shuffled
    assert_equal(resumed, fit(data=stream(), loss=loss, max_steps=25))
