"""Functions and classes that release caf1492 offered and that the package itself no longer uses under these names."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import nn

from pipeline.core.stateless_rng import draw
from pipeline.stage.batchnorm import DeferredBatchNorm
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.torch_internals import DropoutBase

mix = draw
DeferredBatchNorm2d = DeferredBatchNorm


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the global generator of `device`, and keep stages in other threads from using it meanwhile."""
    with GENERATOR_LOCK:
        if device.type == "cuda":
            torch.cuda.default_generators[device.index or 0].manual_seed(seed)
        else:
            torch.default_generator.manual_seed(seed)
        yield


def draws_random_numbers(module: nn.Module) -> bool:
    """Whether `module` contains an RReLU, or a dropout or attention layer whose dropout probability is above 0."""
    return any(
        (isinstance(part, DropoutBase) and part.p > 0)
        or (isinstance(part, nn.MultiheadAttention) and part.dropout > 0)
        or isinstance(part, nn.RReLU)
        for part in module.modules()
    )


@dataclass(frozen=True, kw_only=True)
class CatalogueEntry:
    """A `RegistryEntry` whose entry point is a field named `home`, which dataclasses that derive from it inherit."""

    home: str
    help: str

    @property
    def entry_point(self) -> str:
        return self.home
