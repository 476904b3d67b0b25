"""Signum with majority vote: agreement with the paper, one bit per element, and robustness to outliers."""

import numpy as np
import pytest
import torch
from torch import Size, Tensor

from pipeline.core.peers import Group
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import Exchange, ReplicaContext
from pipeline.sync.gradient.signum import Signum
from pipeline.sync.protocol import Part
from tests.helpers.references.reference_algorithms import REPLICAS, WEIGHTS, gradients, start
from tests.helpers.sync_harness import Replicas

STEPS = 50
RATE = 0.01
BETA = 0.9


def voted(syncs: list[Signum], gradients: list[Tensor], step: int = 1) -> list[Tensor]:
    return Replicas([torch.zeros_like(gradients[0])] * len(syncs)).combine(syncs, gradients, step)


@pytest.mark.parametrize("replicas", [REPLICAS, REPLICAS - 1])
@pytest.mark.parametrize("name", ["signum", "sign_sgd"])
def test_fifty_steps_match_the_reference(replicas: int, name: str) -> None:
    """Bernstein et al. 2019, algorithm 1, including tied votes; one replica's state is saved and loaded halfway.

    sign_sgd is ChocoSGD's variant without --majority_vote.
    """
    syncs = [make_synchroniser(Settings(sync=name)) for _ in range(replicas)]
    ours = torch.from_numpy(start(replicas))
    expected = start(replicas)
    m = np.zeros((replicas, WEIGHTS))
    ties = 0
    for step in range(1, STEPS + 1):
        if step == STEPS // 2:
            state = syncs[1].state()
            syncs[1] = make_synchroniser(Settings(sync=name))
            syncs[1].load_state(state)
        combined = Replicas(list(ours)).combine(syncs, list(torch.from_numpy(gradients(ours.numpy(), step))), step)
        ours = ours - RATE * torch.stack(combined)
        m = BETA * m + (1 - BETA) * gradients(expected, step)
        votes = np.sign(m)
        vote = votes.mean(0) if name == "sign_sgd" else np.sign(votes.sum(0))
        expected = expected - RATE * vote
        ties = ties + int((vote == 0).sum())
    np.testing.assert_allclose(ours, expected, atol=1e-12)
    assert np.abs(expected - start(replicas)).max() > 0.1, "it has learnt something"
    assert (ties > 0) == (replicas % 2 == 0)


def test_minority_with_huge_gradients_is_outvoted() -> None:
    """Two of five replicas send the opposite gradient, a million times as large, which would dominate a mean."""
    honest = torch.randn(40, generator=torch.Generator().manual_seed(0))
    combined = voted([Signum() for _ in range(5)], [honest, -1e6 * honest, honest, -1e6 * honest, honest])
    assert all(torch.equal(each, honest.sign()) for each in combined)


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_zero_gradients_do_not_move_the_weights(replicas: int) -> None:
    """For example, embeddings of tokens that never occur."""
    syncs = [Signum() for _ in range(replicas)]
    x = torch.zeros(9)
    for step in range(1, 21):
        x = x + voted(syncs, [torch.zeros(9)] * replicas, step)[0]
    assert not x.any()


def test_payload_has_one_bit_per_element() -> None:
    generator = Signum().combine(torch.ones(1000), 1, Group(0, (0, 1)))
    next(generator)
    request = generator.send(ReplicaContext(0, 0, (0, 1)))
    assert isinstance(request, Exchange)
    assert [tensor.nbytes for tensor in request.payloads[1]] == [125]


def test_lost_peer_makes_replicas_use_their_local_sign() -> None:
    syncs = [Signum() for _ in range(3)]
    given = [torch.tensor([1.0, -2.0]), torch.ones(2), -torch.ones(2)]
    replicas = Replicas(given, lost=(2,))
    assert all(map(torch.equal, replicas.combine(syncs, given, 1), [each.sign() for each in given]))


def test_non_finite_gradient_is_reported_by_parameter_name() -> None:
    sync = Signum()
    sync.begin(torch.zeros(6), (Part("conv.weight", Size((2, 2)), 0), Part("conv.bias", Size((2,)), 4)))
    with pytest.raises(UserError, match=r"^1 of 2 elements of conv.bias's gradient are not finite"):
        next(sync.combine(torch.tensor([1.0, 1.0, 1.0, 1.0, 1.0, float("nan")]), 1, Group(0, (0, 1))))


def test_start_up_message_warns_of_optimizer_momentum() -> None:
    messages = {
        momentum: make_synchroniser(Settings(sync="signum", momentum=momentum)).describe(1, 4) for momentum in (0, 0.9)
    }
    assert messages[0] == "sign votes use momentum 0.9, and each update moves every weight by the learning rate"
    assert messages[0.9] == f"{messages[0]}, or 10 times as far with --momentum 0.9; pass --momentum 0"
