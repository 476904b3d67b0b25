"""Decide whether a model's head and loss can be computed in chunks (`deferred_logits.py`).

The decision follows from what a trial forward does with the logits, not from their values: a new adapter on the head
adds zero, and soft-capping hardly changes small logits.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any

from torch import nn

from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.boundary import Tensors
from pipeline.models.global_rng import seeded
from pipeline.models.replay.batch import BatchFormat, Loss, loss_and_metrics
from pipeline.models.replay.deferred_logits import LogitUses, deferring_logits, why_not_bare
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.run import run_whole
from pipeline.models.replay.shell import ModuleTree
from pipeline.models.replay.trial import Conditions, explained, trial_of, without_collectives
from pipeline.models.replay.units import find_units

BYTES_PER_LOGIT = 12  # float32 logits, their log-softmax and a gradient


def find_head(model: nn.Module) -> nn.Module | None:
    """Return transformers' output embeddings, else the last linear layer, if possible one as wide as a vocabulary."""
    for module in (part for part in model.modules() if hasattr(type(part), "get_output_embeddings")):
        with suppress(Exception):  # some models have the method, and no such layer
            head = module.get_output_embeddings()  # type: ignore[operator]
            head_module: nn.Module = next(part for part in model.modules() if part is head)
            return head_module
    vocabularies = {part.num_embeddings for part in model.modules() if isinstance(part, nn.Embedding)}
    linears = [part for part in model.modules() if isinstance(part, nn.Linear)]
    return next(reversed([linear for linear in linears if linear.out_features in vocabularies] or linears), None)


def whole_logit_bytes(model: nn.Module, batch: Tensors) -> int:
    """Estimate the memory that a language model's loss needs for a flat batch, without chunks."""
    tokens = max(
        (tensor.numel() for tensor in batch if not tensor.is_floating_point() and tensor.itemsize > 2), default=0
    )
    return BYTES_PER_LOGIT * tokens * int(getattr(find_head(model), "out_features", 0))


class ChunkedHead:
    """Whether the loss of a model is computed in chunks; all cuts of the same model share this object.

    Attributes:
        path: the path of the head, once it is chunked.
        obstacle: why the head cannot be chunked, once that has been tried.
    """

    def __init__(self) -> None:
        self.path: str | None = None
        self.obstacle: str | None = None

    def deferring(self, model: nn.Module) -> AbstractContextManager[LogitUses]:
        """Context in which the forwards of this copy of the model chunk their loss, if that is switched on."""
        return deferring_logits(None if self.path is None else model.get_submodule(self.path))

    def is_in(self, unit: Unit) -> bool:
        """Whether a unit holds the chunked head."""
        return self.path is not None and f"{self.path}.".startswith(f"{unit.path}.")

    def switch_on(self, model: nn.Module, loss: Loss, batches: BatchFormat, conditions: Conditions) -> None:
        """Set `path` or `obstacle`, unless one of them is set already."""
        if self.path is not None or self.obstacle is not None:
            return
        head = find_head(model)
        path = next((path for path, module in model.named_modules() if module is head), "")
        if head is None:
            self.obstacle = "the model has no nn.Linear as its head"
        elif (difference := why_not_bare(head)) is not None:
            self.obstacle = f"the head {path} {difference}"
        else:
            with startup_phase("tracing the logits to the loss", quiet=True):
                outcome = attempt(partial(_obstacle, model, path, loss, batches, conditions))
            self.obstacle = str(outcome) if isinstance(outcome, UserError) else outcome
        self.path = path if self.obstacle is None else None


def _obstacle(model: nn.Module, path: str, loss: Loss, batches: BatchFormat, conditions: Conditions) -> str | None:
    """Run a trial forward with deferred logits, and return why they do not all go straight into a loss."""
    later: list[str] = []  # units that are called after the head, and so may be on a later stage

    def compute(unit: Unit, call: Callable[[], Any]) -> Any:
        later.extend([unit.path] if uses.deferred else [])
        return trial.compute(unit, call)

    with (
        explained(
            "a trial forward pass with a chunked loss fails", "it may need the logits or compute gradients itself"
        ),
        trial_of(model, loss, Conditions(conditions.device, conditions.autocast)) as trial,
        seeded(0),
        without_collectives(True),
        trial.forward(),
        deferring_logits(model.get_submodule(path)) as uses,
    ):
        batch = batches.unflatten(trial.on_device(batches.example))
        value, _ = loss_and_metrics(run_whole(ModuleTree(model, Plan(find_units(model))), loss, batch, None, compute))
    if uses.whole:
        return uses.whole[0]
    if not uses.losses:
        return f"the result of {path} is not passed to a cross-entropy"
    if bool(value.isnan()) and not any(
        bool(loss_value.isnan()) for loss_value in uses.losses
    ):  # deferred logits hold NaN
        return "the loss is NaN, so code outside torch may read the logits"
    return f"the forward pass calls {later[0]} after the head" if later else None
