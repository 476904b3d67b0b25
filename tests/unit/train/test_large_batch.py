"""Large-batch optimizers: LARS and LAMB match their papers; lbsgd is SGD with accumulation and a scaled LR."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import Parameter

from pipeline.settings import Settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.train.decisions import Decisions
from pipeline.train.lr.large_batch import batches_per_update, macrobatch_accumulation, multiplier
from pipeline.train.lr.schedules import make_learning_rate
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import losses, run_here

ETA = 0.5
MU = 0.9
DECAY = 0.01
Rule = Callable[[Tensor, list[Tensor]], Tensor]  # weights, gradients of the updates -> the last weights


def lars(w: Tensor, gradients: list[Tensor]) -> Tensor:
    m = torch.zeros_like(w)
    for g in gradients:
        rate = ETA * 0.001 * w.norm() / (g.norm() + DECAY * w.norm()) if w.dim() > 1 else ETA
        m = MU * m + rate * (g + DECAY * w)
        w = w - m
    return w


def lamb(w: Tensor, gradients: list[Tensor]) -> Tensor:
    m = v = torch.zeros_like(w)
    for t, g in enumerate(gradients, 1):
        m = 0.9 * m + 0.1 * g
        v = 0.999 * v + 0.001 * g**2
        r = (m / (1 - 0.9**t)) / ((v / (1 - 0.999**t)).sqrt() + 1e-6) + DECAY * w
        w = w - ETA * w.norm() / r.norm() * r
    return w


def lbsgd_lars(w: Tensor, gradients: list[Tensor]) -> Tensor:
    m = torch.zeros_like(w)
    for g in gradients:
        rate = (w.norm() ** 2 / (g.norm() ** 2 + DECAY * w.norm() ** 2 + 1e-18)).sqrt().clamp(0.01, 100)
        m = MU * m + ETA * rate * (g + DECAY * w)
        w = w - m
    return w


def trained(name: str, weights: list[Tensor], gradients: list[list[Tensor]], **options: Any) -> list[Tensor]:
    """Return the weights after one update per gradient."""
    parameters = [Parameter(w.clone()) for w in weights]
    factory = make_optimizer(name, learning_rate=ETA, momentum=MU, **{"weight_decay": DECAY, **options})
    optimizer = factory(parameters)
    for update in zip(*gradients, strict=True):
        for parameter, gradient in zip(parameters, update, strict=True):
            parameter.grad = gradient.clone()
        optimizer.step()
    return [parameter.detach() for parameter in parameters]


@pytest.mark.parametrize(
    ("name", "rule", "options"),
    [("lars", lars, {}), ("lamb", lamb, {}), ("lbsgd", lbsgd_lars, {"warmup_strategy": "lars"})],
)
def test_layerwise_update_matches_the_papers_formula(name: str, rule: Rule, options: dict[str, Any]) -> None:
    """Cover a matrix, a bias, and a layer whose tiny gradients give it the largest trust ratio."""
    generator = torch.Generator().manual_seed(0)
    shapes = [(5, 7), (7,), (3, 2, 2)]
    sizes = [1.0, 1.0, 1e-4]
    weights = [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in shapes]
    gradients = [
        [size * torch.randn(shape, generator=generator, dtype=torch.float64) for _ in range(4)]
        for shape, size in zip(shapes, sizes, strict=True)
    ]
    found = trained(name, weights, gradients, **options)
    for mine, w, its in zip(found, weights, gradients, strict=True):
        torch.testing.assert_close(mine, rule(w, its), rtol=1e-6, atol=0)


@pytest.mark.parametrize("name", ["lars", "lamb"])
def test_zero_weights_are_updated_and_zero_gradients_change_nothing(name: str) -> None:
    zeros = torch.zeros(3, 3)
    ones = torch.ones(3, 3)
    moved, still = trained(name, [zeros, ones], [[ones], [zeros]], weight_decay=0.0)
    torch.testing.assert_close(moved, -ETA * ones)
    assert torch.equal(still, ones)


def test_lamb_is_plain_adam_for_vectors_without_weight_decay() -> None:
    one = torch.ones(4)
    w = torch.full((4,), 8.0)
    (found,) = trained("lamb", [w], [[one]], weight_decay=0.0)
    torch.testing.assert_close(found, w - ETA)


@pytest.mark.parametrize(("strategy", "quarter"), [("linear", 2.75), ("power2", 1.4375), ("sqrt", 4.5)])
def test_lr_multiplier_warms_up_from_one_to_the_accumulation_count(strategy: str, quarter: float) -> None:
    found = [multiplier(strategy, 8, seen=seen, warmup=100) for seen in (0, 25, 100, 101)]
    assert found == [1, quarter, 8, 8]
    assert [multiplier(strategy, 8, seen=seen, warmup=1) for seen in (0, 1)] == [1, 8]
    assert multiplier(strategy, 8, seen=0, warmup=0) == 8


def test_macrobatch_size_sets_accumulation_with_at_least_one_batch_per_pipeline() -> None:
    with logged_lines() as lines:
        for size, scale in {0: 1, 10: 1, 64: 1, 65: 2, 512: 8}.items():
            settings = Settings(optimizer="lbsgd", batch_size=32, macrobatch_size=size)
            adjusted = Decisions(settings, by_startup=macrobatch_accumulation(settings, pipelines=2)).settings
            assert adjusted.accumulate == batches_per_update(settings, pipelines=2) == scale
            assert macrobatch_accumulation(adjusted, pipelines=2) == {}
        assert lines == ["--macrobatch-size 10 is raised to 64, one batch per pipeline"]


def test_short_last_update_of_an_epoch_scales_the_lr_by_its_own_batch_count() -> None:
    """With 10 batches per epoch and 4 per update, the first epoch's updates end at 4, 8 and 10 of 20 warmup batches."""
    settings = Settings(optimizer="lbsgd", accumulate=4, warmup_epochs=2, learning_rate=1.0, lr_schedule="constant")
    rate = make_learning_rate(settings, updates_per_epoch=3, batches_per_epoch=10)
    growing = [1 + 3 * 4 / 20, 1 + 3 * 8 / 20, 1 + 1 * 10 / 20, 1 + 3 * 14 / 20, 1 + 3 * 18 / 20]
    assert [rate(update) for update in range(9)] == pytest.approx([*growing, 2, 4, 4, 2])


def test_lbsgd_warmup_defaults_to_five_epochs_and_is_off_with_lars() -> None:
    def rates(**given: Any) -> list[float]:
        settings = Settings(optimizer="lbsgd", accumulate=3, learning_rate=1.0, **given)
        rate = make_learning_rate(settings, updates_per_epoch=10)
        return [rate(update) for update in (0, 24, 48, 49, 50)]

    assert rates() == pytest.approx([1.04, 2.0, 2.96, 3, 3])
    assert rates(warmup_steps=25) == pytest.approx([1.08, 3, 3, 3, 3])
    assert rates(warmup_strategy="lars") == [1.0] * 5


def test_lbsgd_run_matches_sgd_with_accumulation_and_a_manual_lr_schedule(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An epoch is one update of 6 batches, with learning rate 0.02 * (1 + 5 / 2) and then 0.02 * 6."""
    common: dict[str, Any] = {"epochs": 5, "validate_every": 0}
    large: dict[str, Any] = {"optimizer": "lbsgd", "macrobatch_size": 44, "lr_schedule": "constant", "warmup_epochs": 2}
    run_here(tmp_path / "large", learning_rate=0.02, **large, **common)
    assert "lbsgd: 6 batches per update, linear warm-up over 2 updates" in capsys.readouterr().out
    manual_schedule: dict[str, Any] = {
        "lr_schedule": "step",
        "lr_milestones": (1,),
        "lr_factor": 6 / 3.5,
        "warmup_epochs": 0,
    }
    run_here(tmp_path / "plain", learning_rate=0.02 * 3.5, accumulate=6, **manual_schedule, **common)
    assert losses(tmp_path / "large") == pytest.approx(losses(tmp_path / "plain"), rel=1e-6)
    assert len(set(losses(tmp_path / "large"))) == 5
