"""Learning-rate schedules and optimizers, checked against their formulas."""

import math
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import Parameter

from pipeline import datasets
from pipeline.errors import UserError
from pipeline.settings import FLAGS, Settings, default_settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.train.lr.schedules import (
    default_milestones,
    make_learning_rate,
    make_optimizer_factory,
    with_scaled_lr,
)

PER_EPOCH = 10


def rates(count: int, *, photos: bool = False, **given: object) -> list[float]:
    """Return the first `count` learning rates, with ten updates per epoch."""
    rate = make_learning_rate(Settings(**given), updates_per_epoch=PER_EPOCH, imagenet_style=photos)
    return [rate(update) for update in range(count)]


def test_resnet_warms_up_over_one_epoch_from_a_tenth_to_the_whole() -> None:
    assert rates(12, learning_rate=0.5) == pytest.approx([0.05 * n for n in range(1, 11)] + [0.5, 0.5])


@pytest.mark.parametrize(
    ("dataset", "factor", "every"),
    [("imagenet", 0.2, 30), ("cifar100", 0.1, 60), ("cifar10", 0.1, 60), ("digits", 0.1, 60)],
)
def test_sdpipe_schedule_decays_at_epoch_boundaries(dataset: str, factor: float, every: int) -> None:
    curve = rates(2000, photos=dataset in datasets.PHOTOS, epochs=200, learning_rate=0.1)
    for epoch in range(1, 200):
        finished = epoch - 1  # SDPipe decays by the index of the last finished epoch
        assert curve[epoch * PER_EPOCH] == curve[epoch * PER_EPOCH + 9] == 0.1 * factor ** (finished // every)
    first_decayed = next(n for n, rate in enumerate(curve) if n >= PER_EPOCH and rate < 0.1) // PER_EPOCH
    assert first_decayed == every + 1


def test_bert_warms_up_over_2000_updates_and_stays() -> None:
    rate = make_learning_rate(default_settings("bert"), updates_per_epoch=100)
    assert rate(0) == pytest.approx(1e-4 / 2000)
    assert rate(999) == pytest.approx(0.5e-4)
    assert rate(1999) == rate(2000) == rate(10**7) == pytest.approx(1e-4)


def test_step_multiplies_at_each_milestone() -> None:
    curve = rates(60, lr_schedule="step", lr_milestones=(2, 4), lr_factor=0.5, warmup_steps=0, learning_rate=1.0)
    assert curve == [1.0] * 20 + [0.5] * 20 + [0.25] * 20


def test_step_without_milestones_acts_at_one_half_and_three_quarters() -> None:
    assert [default_milestones(n) for n in (100, 2, 1)] == [(50, 75), (1,), (1,)]
    assert rates(40, lr_schedule="step", epochs=4, warmup_steps=0, learning_rate=1.0) == pytest.approx(
        [1.0] * 20 + [0.1] * 10 + [0.01] * 10
    )


@pytest.mark.parametrize(
    ("name", "formula"),
    [
        ("constant", lambda t: 1.0),
        ("poly", lambda t: (1 - t) ** 2),
        ("cosine", lambda t: (1 + math.cos(math.pi * t)) / 2),
    ],
)
def test_schedule_matches_its_formula_after_warmup(name: str, formula) -> None:
    curve = rates(60, lr_schedule=name, epochs=5, warmup_steps=20, learning_rate=2.0)
    assert curve[:20] == pytest.approx([2.0 * (n + 1) / 20 for n in range(20)])
    expected = [2.0 * formula(min(1.0, (n - 20) / 30)) for n in range(20, 60)]
    assert curve[20:] == pytest.approx(expected)


def test_poly_schedule_uses_lr_power() -> None:
    curve = rates(10, lr_schedule="poly", lr_power=3.0, epochs=1, warmup_steps=0, learning_rate=2.0)
    assert curve == pytest.approx([2.0 * (1 - n / 10) ** 3 for n in range(10)])


def test_piecewise_schedule_interpolates_each_piece() -> None:
    """The learning rate rises, falls, and then follows 3 / (epoch - 1)."""
    pieces = "2:0.2:1/4:1:0.6/8:1:0.4285714285714286:convex"
    found = rates(10 * 10, lr_schedule="pieces", lr_pieces=pieces, epochs=10, warmup_steps=0)
    assert found[::10] == pytest.approx([0.2, 0.6, 1, 0.8, 1, 3 / 4, 3 / 5, 3 / 6, 3 / 7, 3 / 7])


@pytest.mark.parametrize("pieces", ["2:0.1", "2:1:0/1:0:1", "2:1:0:convex", "2:1:0:round", "2:-1:0", "x"])
def test_invalid_lr_pieces_are_rejected(pieces: str) -> None:
    with pytest.raises(UserError, match=f"^--lr-pieces {pieces}: expected END_EPOCH:START_LR:END_LR"):
        Settings(lr_schedule="pieces", lr_pieces=pieces)


def test_a_warm_up_longer_than_the_run_never_divides_by_zero() -> None:
    assert rates(20, lr_schedule="cosine", epochs=1, warmup_steps=40)[-1] == pytest.approx(0.1 * 20 / 40)


def test_lr_is_a_pure_function_of_the_update_and_ignores_max_steps() -> None:
    for name in ("reference", "constant", "step", "poly", "cosine"):
        whole = make_learning_rate(Settings(lr_schedule=name), updates_per_epoch=PER_EPOCH)
        short = make_learning_rate(Settings(lr_schedule=name, max_steps=5), updates_per_epoch=PER_EPOCH)
        backwards = [whole(update) for update in reversed(range(900))]
        assert backwards[::-1] == [short(update) for update in range(900)]


def test_epoch_without_updates_raises_user_error() -> None:
    with pytest.raises(UserError, match=r"--batch-size 128 .* use a smaller batch"):
        make_learning_rate(Settings(), updates_per_epoch=0)


def run(factory, weights: Tensor, gradients: list[Tensor]) -> Tensor:
    """The weights after one update per gradient."""
    parameter = Parameter(weights.clone())
    optimizer = factory([parameter])
    for gradient in gradients:
        parameter.grad = gradient.clone()
        optimizer.step()
    return parameter.detach()


def example(size: int = 48) -> tuple[Tensor, list[Tensor]]:
    generator = torch.Generator().manual_seed(0)
    return torch.randn(size, generator=generator), [torch.randn(size, generator=generator) for _ in range(5)]


@pytest.mark.parametrize("nesterov", [False, True])
def test_sgd_matches_its_formula(nesterov: bool) -> None:
    weights, gradients = example()
    w = weights.clone()
    v = torch.zeros_like(weights)
    for gradient in gradients:
        g = gradient + 0.01 * w
        v = 0.9 * v + g
        w = w - 0.1 * (g + 0.9 * v if nesterov else v)
    factory = make_optimizer("sgd", learning_rate=0.1, momentum=0.9, weight_decay=0.01, nesterov=nesterov)
    torch.testing.assert_close(run(factory, weights, gradients), w)


def test_adamw_matches_its_formula() -> None:
    weights, gradients = example()
    w = weights.clone()
    m = torch.zeros_like(weights)
    v = torch.zeros_like(weights)
    for n, g in enumerate(gradients, 1):
        m = 0.9 * m + 0.1 * g
        v = 0.999 * v + 0.001 * g * g
        w = w - 0.1 * 0.01 * w
        w = w - 0.1 * (m / (1 - 0.9**n)) / ((v / (1 - 0.999**n)).sqrt() + 1e-7)
    factory = make_optimizer("adamw", learning_rate=0.1, weight_decay=0.01)
    torch.testing.assert_close(run(factory, weights, gradients), w)


@pytest.mark.parametrize("name", ["sgd", "adamw"])
def test_splitting_a_flat_buffer_at_multiples_of_16_is_bit_exact(name: str) -> None:
    weights, gradients = example(size=16 * 40)
    plain = make_optimizer(name, learning_rate=0.1, weight_decay=0.01, fused=False)
    fused = make_optimizer(name, learning_rate=0.1, weight_decay=0.01)
    expected = run(fused, weights, gradients)
    torch.testing.assert_close(run(plain, weights, gradients), expected)
    for cut in (16, 208):
        parts = [
            run(fused, weights[part], [gradient[part] for gradient in gradients])
            for part in (slice(0, cut), slice(cut, None))
        ]
        assert torch.equal(torch.cat(parts), expected)


@pytest.mark.parametrize("name", ["adagrad", "signum"])
def test_adagrad_and_signum_match_mxnet(name: str) -> None:
    weights, gradients = example(size=8)
    w = weights.double()
    h = torch.zeros(8).double()
    m = torch.zeros(8).double()
    for gradient in gradients:
        g = gradient.double()
        h = h + g**2
        m = 0.9 * m + 0.1 * (g + 0.01 * w)
        w = w - 0.1 * (g / (h + 1e-7).sqrt() + 0.01 * w if name == "adagrad" else m.sign())
    found = run(make_optimizer(name, learning_rate=0.1, weight_decay=0.01), weights, gradients)
    torch.testing.assert_close(found, w.float())


def test_unknown_optimizer_error_lists_the_choices() -> None:
    with pytest.raises(UserError, match="unknown optimizer 'lbnag'; choose from sgd, adamw, lars, lamb, lbsgd"):
        make_optimizer("lbnag", learning_rate=0.1)


def group_of(settings: Settings) -> dict[str, Any]:
    """Return the parameter group of the optimizer that these settings build."""
    (group,) = make_optimizer_factory(settings)([Parameter(torch.zeros(2))]).param_groups
    return group


@pytest.mark.parametrize("name", ["adamw", "lamb", "adam"])
def test_adam_betas_and_eps_reach_the_optimizer(name: str) -> None:
    group = group_of(Settings(optimizer=name, adam_betas=(0.8, 0.98), adam_eps=1e-5))
    assert (group["betas"], group["eps"]) == ((0.8, 0.98), 1e-5)


def test_default_eps_follows_sdpipe_for_adamw_and_the_paper_for_lamb() -> None:
    assert [group_of(Settings(optimizer=name))["eps"] for name in ("adamw", "lamb")] == [1e-7, 1e-6]


def test_every_optimizer_choice_can_be_built() -> None:
    (flag,) = (flag for flag in FLAGS if flag.field == "optimizer")
    assert all(group_of(Settings(optimizer=name))["lr"] == 0.1 for name in flag.choices_for("resnet"))


@pytest.mark.parametrize(("scale", "factor"), [("none", 1.0), ("linear", 12.0), ("sqrt", 12**0.5)])
def test_scale_lr_multiplies_the_whole_schedule(scale: str, factor: float) -> None:
    settings = Settings(scale_lr=scale, accumulate=3, learning_rate=0.1, lr_schedule="cosine", epochs=4)
    plain = make_learning_rate(settings, updates_per_epoch=10)
    scaled = make_learning_rate(with_scaled_lr(settings, pipelines=4), updates_per_epoch=10)
    assert [scaled(update) for update in range(40)] == pytest.approx([factor * plain(update) for update in range(40)])
    assert with_scaled_lr(Settings(scale_lr=scale), pipelines=1).learning_rate == pytest.approx(0.1)
