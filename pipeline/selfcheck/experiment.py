"""`Experiment`: one training run, written with heturun and without it; and the distance between the two outcomes."""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.api.fit import fit
from pipeline.frontend.result import Result
from pipeline.selfcheck.scenarios import MICROBATCHES

BATCH_SIZE = 4  # samples per batch on one pipeline
STEPS = 4
LEARNING_RATE = 0.1


class Outcome(NamedTuple):
    """What training has added to each trained weight, and further values such as losses; all on the host."""

    updates: Mapping[str, Tensor]
    values: Mapping[str, Tensor]


@dataclass(frozen=True)
class Experiment(ABC):
    """One rank's part of a scenario. The working directory is the rank's own.

    Attributes:
        host_directory: a directory that all ranks share if they are on one host.
        flags: heturun's options, for HETURUN_ARGS.
        replays: whether the outcome depends on timing, so that `replay` takes the place of `reference`.
    """

    device: torch.device
    num_stages: int
    num_pipelines: int
    host_directory: Path

    flags: ClassVar[str] = f"--microbatches {MICROBATCHES}"
    replays: ClassVar[bool] = False

    @property
    def global_batch_size(self) -> int:
        return BATCH_SIZE * self.num_pipelines

    @abstractmethod
    def reference(self) -> Outcome:
        """Train the whole model on `device` without heturun. Only rank 0 calls it."""

    @abstractmethod
    def run(self) -> Outcome:
        """Train with heturun. All ranks call it, and the outcome of rank 0 counts."""

    def record(self) -> str:
        """Return the timing-dependent decisions that this rank has made during `run`."""
        return ""

    def replay(self, records: Sequence[str]) -> Outcome:
        """Like `reference`, but follow every rank's `record`."""
        return self.reference()

    def median_age(self, records: Sequence[str]) -> float | None:
        """Return the median age of the averages in updates, if the report shows it. Only rank 0 calls it."""
        return None

    def measure(self) -> str:
        """Return a line on speed for the report, or "". All ranks call it after `run`, and rank 0's line counts."""
        return ""

    def batch_s(self) -> float | None:
        """Return the seconds per batch of `run`, if it is timed. Only rank 0 calls it."""
        return None


def fit_with_sgd(model: nn.Module, rows: Sequence[Any], *, argv: Sequence[str] = (), **options: Any) -> Result:
    """Train with plain SGD for one epoch, on the rows in their order."""
    return fit(
        model,
        rows,
        sampler=range(len(rows)),
        epochs=1,
        batch_size=BATCH_SIZE,
        optimizer="sgd",
        learning_rate=LEARNING_RATE,
        lr_schedule="constant",
        momentum=0,
        weight_decay=0,
        argv=list(argv),
        **options,
    )


def trained_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return float32 copies, on the host, of the parameters that are not frozen."""
    return {
        name: parameter.detach().to("cpu", torch.float32, copy=True)
        for name, parameter in model.named_parameters()
        if parameter.requires_grad
    }


def updates_between(initial: Mapping[str, Tensor], final: Mapping[str, Tensor] | None) -> dict[str, Tensor]:
    """Return the change of each initial weight; {} on a rank that does not have the final weights."""
    if final is None:
        return {}
    return {name: final[name].to("cpu", torch.float32) - weight for name, weight in initial.items()}


def largest_difference(actual: Outcome, expected: Outcome) -> tuple[float, str]:
    """Return the largest difference and the name of its tensor. A missing tensor or a NaN is infinitely far off.

    Weights hardly move in a few steps, so their error is relative to their update. An update below the model's typical
    update may be mostly rounding, and is measured against the typical update. Values count by their absolute error.
    """
    typical_update = _root_mean_square(torch.cat([update.flatten() for update in expected.updates.values()]))
    actual_tensors = {**actual.updates, **actual.values}
    differences = []
    for name, expected_tensor in {**expected.updates, **expected.values}.items():
        if name not in actual_tensors or actual_tensors[name].shape != expected_tensor.shape:
            return math.inf, name
        difference = _root_mean_square(actual_tensors[name] - expected_tensor)
        if name in expected.updates:
            difference /= torch.maximum(_root_mean_square(expected_tensor), typical_update)
        if not difference.isfinite():
            return math.inf, name
        differences.append((float(difference), name))
    return max(differences)


def _root_mean_square(tensor: Tensor) -> Tensor:
    return tensor.double().square().mean().sqrt()
