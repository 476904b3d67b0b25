"""A stage that joins continues the state of the loss from the same stage of a live replica."""

import torch
import torch.nn.functional as F
from torch import nn

from pipeline.models.replay.criterion import WeightedMean
from pipeline.models.replay.cut import CutOptions, cut
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.stage import StageOptions
from pipeline.train.saving.loss_state import loss_states
from pipeline.train.saving.stateful import States

BATCH = torch.randn(4, 6, generator=torch.Generator().manual_seed(1)), torch.arange(4) % 3


class Loss:
    def __init__(self):
        self.step = 0
        self.phase = 1.0
        self.centre = torch.zeros(3)

    def __call__(self, model, batch):
        self.step += 1
        if self.step == 3:  # start-up does not see this write
            self.phase = 0.5
        output = model(batch[0])
        self.centre.add_(1)
        self.last = output.detach()
        return F.cross_entropy(output - self.centre, batch[1])


def pipeline():
    """Return two stages, each with its own model and loss as in its own process, and these losses."""
    losses = [Loss(), Loss()]
    stages = []
    for position, loss in enumerate(losses):
        model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 3))
        blocks = cut(model, BATCH, loss=loss, options=CutOptions(in_place=True))
        optimizer = make_optimizer("sgd", learning_rate=0.1)
        criterion = WeightedMean((), uneven=False)
        stages.append(
            make_stage(blocks, (1, 1), position, optimizer, seed=0, criterion=criterion, options=StageOptions())
        )
    return stages, losses


def test_each_stage_that_joins_gets_the_writes_that_it_makes():
    live, live_losses = pipeline()
    sources = [States(loss_states(stage)) for stage in live]
    for microbatch in range(4):
        live[1].forward(microbatch, live[0].forward(microbatch, BATCH), (torch.ones(4),), (torch.tensor(4.0),))

    joining, (first, last) = pipeline()
    for source, target in zip(sources, joining, strict=True):
        States(loss_states(target)).copy_from(source.tensors(), {})
    assert (first.step, first.phase, first.centre.tolist(), hasattr(first, "last")) == (4, 0.5, [0, 0, 0], False)
    assert (last.step, last.phase, last.centre.tolist()) == (4, 0.5, [4, 4, 4])
    assert torch.equal(last.last, live_losses[1].last)
