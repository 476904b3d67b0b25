"""A recipe's values are adapted to the run, unless they are typed or stored."""

from pathlib import Path

import pytest

from pipeline.cli import parse_bert, parse_resnet
from pipeline.core.options.piecewise_lr import parse_lr_pieces
from pipeline.stage.weight_average import average_rate
from pipeline.train.choices.global_batch import with_global_batch
from pipeline.train.choices.recipe_defaults import adapt_recipe
from pipeline.train.choices.sgd_defaults import choose_sgd_defaults
from pipeline.train.decisions import Decisions
from pipeline.train.lr.schedules import with_scaled_lr

RESNET = "--preset resnet50-imagenet"
IMAGENET = 1_281_167


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def adapted(flags, *, stored=None, samples=IMAGENET):
    """Return the settings of a run on two pipelines."""
    parse = parse_bert if "bert" in flags else parse_resnet
    stored = stored or {}
    decisions = with_global_batch(Decisions(parse(flags.split())), pipelines=2)
    decisions = decisions.add(**choose_sgd_defaults(decisions.settings, pipelines=2, synchronised=True, stored=stored))
    return decisions.add(**adapt_recipe(decisions, epoch_samples=samples, stored=stored)).settings


def rate(flags, stored=None):
    return with_scaled_lr(adapted(flags, stored=stored), pipelines=2).learning_rate


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (RESNET, 2.048),
        (f"{RESNET} --global-batch 256", 0.256),
        (f"{RESNET} --accumulate 1", 0.128),
        (f"{RESNET} --global-batch 256 --scale-lr none", 2.048),
        (f"{RESNET} --global-batch 256 --learning-rate 0.1", 0.1),
        (f"{RESNET} --global-batch 256 --sync signum", 0.003),
        ("--preset bert-wikipedia --global-batch 1024", 2.5e-4),
    ],
)
def test_a_presets_rate_follows_a_typed_global_batch(flags, expected):
    assert rate(flags) == pytest.approx(expected)
    assert rate(flags, adapted(flags).to_values()) == pytest.approx(expected)


def test_a_run_that_began_with_an_unscaled_rate_keeps_it():
    flags = f"{RESNET} --global-batch 256"
    assert rate(flags, adapted(f"{flags} --scale-lr none").to_values()) == 2.048


def test_a_resume_without_the_preset_keeps_the_scaled_rate():
    stored = adapted(f"{RESNET} --global-batch 256").to_values()
    assert rate("--global-batch 256", stored) == pytest.approx(0.256)


def test_a_scaled_rate_follows_a_new_batch_size_over_several_resumes():
    flags = "--learning-rate 0.1 --scale-lr linear --batch-size"
    first = adapted(f"{flags} 32").to_values()
    second = adapted(f"{flags} 64", stored=first).to_values()
    assert [rate(f"{flags} 32"), rate(f"{flags} 64", first), rate(f"{flags} 64", second)] == [0.2, 0.4, 0.4]
    assert rate("--learning-rate 0.2 --scale-lr linear --batch-size 64", first) == 0.4


def test_a_typed_synchronisers_default_replaces_a_presets_momentum_in_a_new_run():
    flags = f"{RESNET} --sync signum"
    assert adapted(flags).momentum == 0
    assert adapted(flags, stored=adapted(f"{flags} --momentum 0.875").to_values()).momentum == 0.875
    Path("own.yml").write_text("sync: signum\nmomentum: 0.5")
    assert adapted("--preset own.yml").momentum == 0.5


def test_a_presets_milestones_shrink_to_epochs_that_would_not_reach_them():
    Path("own.yml").write_text("epochs: 90\nlr-schedule: step\nlr-milestones: [30, 60]")
    flags = "--preset own.yml --epochs"
    assert adapted(f"{flags} 30").lr_milestones == (10, 20)
    assert adapted(f"{flags} 70").lr_milestones == (30, 60)
    stored = adapted(f"{flags} 30 --lr-milestones 30,60").to_values()
    assert adapted(f"{flags} 30", stored=stored).lr_milestones == (30, 60)


def test_so_do_its_pieces():
    Path("own.yml").write_text('epochs: 40\nlr-schedule: pieces\nlr-pieces: "10:0:1/40:1:0.01:exponential"')
    pieces = parse_lr_pieces(adapted("--preset own.yml --epochs 20").lr_pieces)
    assert pieces == ((5, 0, 1, "linear"), (20, 1, 0.01, "exponential"))


def test_the_default_moving_average_spans_the_end_of_a_run_on_a_small_data_set():
    decay = adapted("--model-ema", samples=50_000).model_ema_decay
    span = 1 / average_rate(decay, global_batch=100, every=1, epochs=10)
    assert span == pytest.approx(0.04 * 10 * 500)
    assert adapted("--model-ema").model_ema_decay == 0.99998
    typed = adapted("--model-ema --model-ema-decay 0.99998", samples=50_000)
    assert typed.model_ema_decay == 0.99998
    assert adapted("--model-ema", stored=typed.to_values(), samples=50_000).model_ema_decay == 0.99998
