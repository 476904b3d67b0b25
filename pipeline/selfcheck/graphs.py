"""CUDA graphs against eager passes, under PipeDream with weight prediction, dropout and BatchNorm."""

from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.api.fit import fit
from pipeline.selfcheck.experiment import BATCH_SIZE, Experiment, Outcome, trained_weights, updates_between
from pipeline.selfcheck.images import CHANNELS, CLASSES, SIDE, BasicBlock

ACCUMULATE = 4
UPDATES = 16
LEARNING_RATE = 0.01
EAGER_STAGES = "the number of stages that have replayed no graph"

_calls = Counter[str]()  # --cuda-graphs -> this process's calls of `DroppingBlock.forward`, which a replay leaves out


class DroppingBlock(nn.Module):
    """A residual block with BatchNorm, between two layers of dropout."""

    def __init__(self, mode: str) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Dropout(0.1), BasicBlock(), nn.Dropout(0.1))
        self.mode = mode

    @override
    def forward(self, images: Tensor) -> Any:
        _calls[self.mode] += 1
        return self.layers(images)


class CudaGraphs(Experiment):
    """Trains twice with heturun, since plain PyTorch draws other masks. Eager passes have scenarios of their own."""

    flags = f"--pipeline pipedream --predict-weights --accumulate {ACCUMULATE} --extra-in-flight 1"
    replays = True

    @override
    def reference(self) -> Outcome:
        return self._eager_outcome

    @override
    def run(self) -> Outcome:
        self.reference()  # all ranks take part in both runs
        return self._train("on")._replace(values={EAGER_STAGES: torch.zeros(())})

    @override
    def record(self) -> str:
        return "replayed" if _calls["on"] < _calls["off"] else "eager"

    @override
    def replay(self, records: Sequence[str]) -> Outcome:
        return self.reference()._replace(values={EAGER_STAGES: torch.tensor(float(records.count("eager")))})

    @cached_property
    def _eager_outcome(self) -> Outcome:
        return self._train("off")

    def _train(self, mode: str) -> Outcome:
        torch.manual_seed(0)
        blocks = [DroppingBlock(mode) for _ in range(self.num_stages)]
        head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(CHANNELS, CLASSES))
        model = nn.Sequential(*blocks, head)
        initial = trained_weights(model)
        images = torch.randn(UPDATES * ACCUMULATE * self.global_batch_size, CHANNELS, SIDE, SIDE)
        result = fit(
            model,
            [(image, index % CLASSES) for index, image in enumerate(images)],
            epochs=1,
            batch_size=BATCH_SIZE,
            optimizer="sgd",
            learning_rate=LEARNING_RATE,
            partition=[1] * (self.num_stages - 1) + [2],
            argv=["--cuda-graphs", mode],
        )
        return Outcome(updates_between(initial, result.weights), {})
