"""The order in which `GradientReducer` starts the buckets of several sections."""

import torch
from torch import nn

from pipeline.replicas.reducer import GradientReducer, ReducedSection
from pipeline.stage.weights import Weights
from tests.unit.replicas.test_host_reduce import Job, backward


def test_a_late_parameter_does_not_hold_up_the_buckets_of_an_earlier_section():
    job = Job("ab")

    def update(rank):
        model = nn.ParameterDict([(name, torch.ones(100)) for name in ("early", "tied")])
        weights = Weights([("", model)])
        group = job.rendezvous(rank).new_group(range(2), "gloo")
        sections = [ReducedSection([slot], group, "the others", hosts="ab") for slot in range(2)]
        reducer = GradientReducer(weights, sections, late=frozenset({"tied"}), timeout_s=60)
        reducer.open()
        backward(weights, (rank + 1) * (model["early"] + 2 * model["tied"]).sum())
        sent_in_backward = reducer.bytes_sent
        reducer.finish()
        return sent_in_backward / reducer.bytes_sent, [gradient.unique().item() for gradient in weights.gradients]

    assert job.run(update) == [(0.5, [1.5, 3.0])] * 2


def test_the_replicas_share_the_mean_of_their_loss_normalisers():
    job = Job("ab")

    def share(rank):
        weights = Weights([("", nn.ParameterDict([("only", torch.ones(4))]))])
        group = job.rendezvous(rank).new_group(range(2), "gloo")
        reducer = GradientReducer(weights, [ReducedSection([0], group, "the others", hosts="ab")], timeout_s=60)
        return [count.item() for count in reducer.share((torch.tensor(2.0 + 4 * rank), torch.tensor(1.0)))]

    assert job.run(share) == [[4.0, 1.0]] * 2
