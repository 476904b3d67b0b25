"""Quasi-global momentum: how the optimiser's momentum is updated after replicas mix."""

import torch

from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.momentum import QuasiGlobalMomentum
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.stage import Stage, StageOptions
from tests.unit.train.test_stateful import MODEL, batch, finish, start

RATE = 0.1
B = 0.9
W = torch.tensor([[0.5, 0.3, 0.2], [0.3, 0.7, 0.0], [0.2, 0.0, 0.8]])


def stage_with_momentum() -> Stage:
    optimizer = make_optimizer("sgd", learning_rate=RATE, momentum=B)
    return make_stage(MODEL, (4,), 0, optimizer, seed=0, criterion=None, options=StageOptions())


def test_quasi_global_momentum_matches_the_papers_recurrence() -> None:
    """m <- b m^ + g ;  x <- W (x - lr m) ;  m^ <- b m^ + (1 - b) (x_before - x) / lr, for three replicas."""
    stages = [stage_with_momentum() for _ in range(3)]
    vectors = [StageVector(s) for s in stages]
    policies = [QuasiGlobalMomentum(s, momentum=B) for s in stages]
    x = torch.stack([vector.read() for vector in vectors])
    m = torch.zeros_like(x)
    for step in range(50):
        gradients = []
        for place, (stage, policy) in enumerate(zip(stages, policies, strict=True)):
            policy.before()
            start(stage, 3 * step + place)
            stage.backward(3 * step + place, batch(3 * step + place + 1000, 3))
            slots = stage.weights.slots
            found = {
                slot.name: g.clone() for slot, g in zip(slots, stage.weights.gradients, strict=True) if g is not None
            }
            stage.update(RATE)
            gradients.append(vectors[place].joined(found))
        mixed = W @ torch.stack([vector.read() for vector in vectors])
        for row, vector, policy in zip(mixed, vectors, policies, strict=True):
            vector.write(row)
            policy.mixed(RATE)
        before = x
        x = W @ (x - RATE * (B * m + torch.stack(gradients)))
        m = B * m + (1 - B) * (before - x) / RATE
        torch.testing.assert_close(mixed, x, rtol=1e-4, atol=1e-5)


def test_zero_learning_rate_keeps_the_momentum() -> None:
    stage = stage_with_momentum()
    policy = QuasiGlobalMomentum(stage, momentum=B)
    policy.before()
    start(stage, 0)
    finish(stage, 0)
    before = [state["momentum_buffer"].clone() for state in stage.updater.optimizer_states]
    policy.mixed(0.0)
    now = [state["momentum_buffer"] for state in stage.updater.optimizer_states]
    assert before and all(map(torch.equal, before, now))
