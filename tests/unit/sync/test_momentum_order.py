"""Error-feedback SGD with momentum before and after compression, against plain PyTorch loops."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from pipeline.errors import UserError
from pipeline.loading.sampler import epoch_order
from pipeline.models.layered import build_whole, full_state
from pipeline.settings import Settings
from tests.helpers.scripts.tiny_task import Points, tiny_task
from tests.helpers.threaded_jobs import train_here
from tests.integration.test_jobs import final

REPLICAS = 2
BATCH = 8
STEPS = 6
SAMPLES = REPLICAS * BATCH * STEPS
RATE = 0.05
MOMENTUM = 0.9
DECAY = 0.01
RUN: dict[str, Any] = {
    "pipelines": REPLICAS, "task": {"train_size": SAMPLES}, "epochs": 1, "validate_every": 0, "warmup_epochs": 0,
    "lr_schedule": "constant", "learning_rate": RATE, "momentum": MOMENTUM, "weight_decay": DECAY,
}  # fmt: skip


def reference(*, before: bool, nesterov: bool = False, no_decay_norm_bias: bool = False) -> dict[str, Tensor]:
    """Return the weights after an epoch of scaled-sign SGD with error feedback."""
    model = tiny_task().model
    data = Points.make(SAMPLES, 1)
    network = build_whole(model, 0)
    errors: dict[Any, Tensor] = {}
    momenta: dict[Any, Tensor] = {}

    def compress(key: Any, value: Tensor) -> Tensor:
        value = value + errors.get(key, 0)
        sent = value.abs().mean() * value.sign()
        errors[key] = value - sent
        return sent

    def sgd_step(key: Any, weight: Tensor, gradient: Tensor) -> Tensor:
        gradient = gradient if no_decay_norm_bias and weight.dim() == 1 else gradient + DECAY * weight
        momenta[key] = MOMENTUM * momenta.get(key, 0) + gradient
        return gradient + MOMENTUM * momenta[key] if nesterov else momenta[key]

    weights = list(network.parameters())
    for batches in epoch_order(SAMPLES, epoch=0, seed=0).view(STEPS, REPLICAS, BATCH):
        losses = [
            torch.nn.functional.cross_entropy(network(data.inputs.rows[b]), data.targets.rows[b]) for b in batches
        ]
        gradients = [torch.autograd.grad(loss, weights) for loss in losses]
        with torch.no_grad():
            for n, weight in enumerate(weights):
                local = [sgd_step((n, i), weight, g[n]) if before else g[n] for i, g in enumerate(gradients)]
                mean = torch.stack([compress((n, i), value) for i, value in enumerate(local)]).mean(0)
                weight -= RATE * (mean if before else sgd_step(n, weight, mean))
    return full_state(model, list(network.links))


@pytest.mark.parametrize(
    ("choice", "before", "rule"),
    [
        ({"sync": "ef_sign_sgd"}, True, {}),
        ({"sync": "ef_sgd", "momentum_order": "before"}, True, {"nesterov": True, "no_decay_norm_bias": True}),
        ({"sync": "ef_sgd"}, False, {}),
    ],
)
def test_each_order_equals_its_plain_loop(
    tmp_path: Path, choice: dict[str, Any], before: bool, rule: dict[str, bool]
) -> None:
    train_here(tmp_path, export=str(tmp_path / "weights.safetensors"), **RUN, **choice, **rule)
    ours = load_file(tmp_path / "weights.safetensors")
    torch.testing.assert_close(ours, reference(before=before, **rule), rtol=0, atol=1e-5)
    other = reference(before=not before, **rule)
    assert max((ours[name] - other[name]).abs().max() for name in ours) > 1e-3


def test_each_replica_resumes_with_its_own_momentum(tmp_path: Path) -> None:
    whole = tmp_path / "whole" / "ck"
    resumed = tmp_path / "resumed" / "ck"
    options = {**RUN, "sync": "ef_sign_sgd", "checkpoint_every": 3}
    train_here(whole.parent, checkpoint=str(whole), **options)
    train_here(resumed.parent, checkpoint=str(resumed), resume=str(whole / "step-00000003"), **options)
    torch.testing.assert_close(final(resumed), final(whole), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("values", "needs"),
    [({"sync": "dgc"}, "--sync ef_sgd, not --sync dgc"), ({"sync": "ef_sgd", "optimizer": "adamw"}, "--optimizer sgd")],
)
def test_momentum_order_is_rejected_where_it_has_no_effect(values: dict[str, Any], needs: str) -> None:
    with pytest.raises(UserError, match=f"^--momentum-order needs {needs}$"):
        Settings(momentum_order="before", **values)
