"""What limits the splitting of a batch: coupled samples, and the smallest batch that a model can train on.

That batch has 1 sample, or 2 if a BatchNorm would see one value per channel:

(1, 64, 7, 7)   49 values per channel: one image suffices       (1, 512, 1, 1)   1 value: no variance
"""

from typing import NamedTuple

import torch
from torch import nn

from pipeline.models.boundary import caller, from_inputs
from pipeline.models.layered import LayeredModel
from pipeline.models.module_copies import private_copy
from pipeline.models.replay.cut import CutModel
from pipeline.torch_internals import BatchNormBase


class Coupling(NamedTuple):
    """Why micro-batches would give another result than their whole batch.

    Attributes:
        reason: completes "since"; empty if they give the same result.
        is_strict: whether a new run is refused where memory or the schedule needs micro-batches.
        may_be_mean: whether the user could settle the matter by stating what the loss is a mean of.
        is_per_batch: whether only some batches need to stay whole, and these can be recognised when they arrive.
        fewest_samples: the smallest micro-batch for which the loss means what it does for a batch. Unlike with
            BatchNorm, a batch that is itself smaller is trained.
    """

    reason: str
    is_strict: bool = True
    may_be_mean: bool = False
    is_per_batch: bool = False
    fewest_samples: int = 1


INDEPENDENT = Coupling("")
BATCH_NORM = Coupling("BatchNorm normalises over the batch")


def normalises_batches(model: LayeredModel) -> bool:
    """Whether a BatchNorm uses the statistics of its batch in training, unlike a frozen one."""
    return any(uses_batch_statistics(part) for module in model.skeletons for part in module.modules())


def uses_batch_statistics(module: nn.Module) -> bool:
    """Whether a module is a BatchNorm that normalises over its batch in its present mode."""
    return isinstance(module, BatchNormBase) and (module.training or not module.track_running_stats)


def has_batch_norm(model: LayeredModel, *, without_statistics: bool = False) -> bool:
    """Whether the model has a BatchNorm; one `without_statistics` normalises by the batch in evaluation too."""
    parts = (part for module in model.skeletons for part in module.modules())
    norms = (part for part in parts if isinstance(part, BatchNormBase))
    return any(not (without_statistics and norm.track_running_stats) for norm in norms)


def least_samples(model: LayeredModel) -> int:
    """Try a forward of one sample; return 2 if the model has a BatchNorm and the forward fails, else 1."""
    if not has_batch_norm(model):
        return 1
    if isinstance(model, CutModel):
        return model.recipe.least_samples
    value = from_inputs(tuple(tensor.to("meta") for tensor in model.sample(1)))
    try:
        with torch.no_grad(), torch.random.fork_rng(devices=()):
            for block, skeleton in zip(model.blocks, model.skeletons, strict=True):
                module = private_copy(skeleton)
                if module is None:
                    return 2
                value = caller(module, sequential=block.sequential)(value)
    except ValueError, NotImplementedError, RuntimeError, TypeError:  # too few values, or a block needs real data
        return 2
    return 1
