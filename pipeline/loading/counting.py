"""Count what the loss of a batch is a mean of, so that micro-batches can be weighted by it.

    loss of the batch = sum of count(micro-batch) * loss(micro-batch) / sum of count(micro-batch)

Whether a model shifts its labels, and which label it ignores, is observed in one forward, since classes of one name
differ (GPT-2's causal model shifts, BART's does not). In that forward, weights on the meta device have stand-ins.
"""

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, override

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.seeding import seeded_for_loading
from pipeline.models.global_rng import kept_generators
from pipeline.models.labels import IGNORE_INDEX
from pipeline.models.replay.batch import Loss, input_and_label
from pipeline.models.replay.chunked_head import find_head
from pipeline.models.replay.deferred_logits import deferring_logits
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import ON_CPU, Conditions, trial_of
from pipeline.torch_internals import tree_map_only

logger = get_logger(__name__, rank_zero_only=True)

Count = Callable[[Any], Any]  # batch -> a number


@dataclass(frozen=True)
class LabelCount:
    """Counts the labels in `batch[key]` that are not ignored; if `shifted`, without the first of each sequence.

    With `class_weights`, each label counts as the weight of its class; if it `adds_values`, as itself, like a weight.
    If it `ignores_negative` labels, these are not counted either.
    """

    key: Any
    shifted: bool = False
    ignored: int = IGNORE_INDEX
    class_weights: tuple[float, ...] = field(default=(), repr=False)
    adds_values: bool = False
    ignores_negative: bool = False

    def __call__(self, batch: Any) -> float:
        return self.of_each(batch[self.key]).sum().item()

    def of_each(self, labels: Tensor) -> Tensor:
        """Return what each of a batch's labels counts as, on their device."""
        labels = labels[..., 1:] if self.shifted else labels
        if self.adds_values:
            return labels.float()
        if self.class_weights or not labels.is_floating_point():
            labels = labels.long()
        is_counted = labels != self.ignored
        if not self.class_weights:
            return is_counted & (labels >= 0) if self.ignores_negative else is_counted
        weights = self._weights.to(labels.device, non_blocking=True)
        return weights[labels.clamp(0, len(weights) - 1)] * (is_counted & (labels >= 0))

    @cached_property
    def _weights(self) -> Tensor:
        return torch.tensor(self.class_weights, device="cpu")


def choose_count(
    model: nn.Module, example: Any, *, loss: Loss | None, count: Count | None, conditions: Conditions = ON_CPU
) -> Count | None:
    """Return `count`, else the function that suits the default loss; None if the loss is a mean over samples."""
    if count is not None and not callable(count):
        raise UserError(
            f"count={count!r:.60} is not callable; pass a function that takes a batch and returns the number of items "
            "that its loss is averaged over"
        )
    if count is not None or loss is not None:
        return count
    if (pair := input_and_label(model, example)) is not None:
        label = pair[1]
        if not _is_tensor(label):
            return None
        keys = reversed(list(example)) if isinstance(example, Mapping) else [1]
        return LabelCount(next(key for key in keys if example[key] is label))
    if not isinstance(example, Mapping):
        return None
    key = next((key for key in ("shift_labels", "labels", "label", "targets") if _is_tensor(example.get(key))), None)
    if key is None or example[key].is_floating_point():
        return None
    if key == "shift_labels" or example[key].dim() < 2:
        return LabelCount(key)
    return _observed_count(model, example, key, conditions)


def checked_count(count: Count, batch: Any) -> float:
    """Return `count(batch)`, or raise `UserError` if it is not one number of 0 or more."""
    value = count(batch)
    try:
        number = float(value)
    except TypeError, ValueError, RuntimeError:
        number = math.nan
    if not 0 <= number < math.inf:
        shown = " ".join(repr(value).split())
        raise UserError(f"the count= function returned {shown:.60}; expected a non-negative number of loss terms")
    return number


def _is_tensor(value: Any) -> bool:
    return isinstance(value, Tensor)


class _LossCalls(TorchFunctionMode):
    """Records the targets and the ignored label of each cross-entropy, and whether there is a CTC loss."""

    def __init__(self) -> None:
        super().__init__()
        self.targets: list[tuple[Tensor, int]] = []
        self.ctc = False

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in (F.cross_entropy, F.nll_loss):
            target = args[1] if len(args) > 1 else kwargs["target"]
            self.targets.append((target, kwargs.get("ignore_index", IGNORE_INDEX)))
        self.ctc |= func is F.ctc_loss
        return func(*args, **kwargs)


def _observed_count(model: nn.Module, example: Mapping[str, Any], key: str, conditions: Conditions) -> Count | None:
    """Run the model on labels that are 1 in the first position only, and see whether a 1 reaches the loss."""
    marked = torch.zeros_like(example[key])
    marked[..., 0] = 1
    calls = _LossCalls()

    def forward(model: nn.Module, batch: Any) -> None:
        with torch.no_grad(), calls:
            model(**batch)

    lazy = next(filter(is_lazy, model.parameters()), None)
    device = conditions.device if lazy is None else lazy.device
    batch = tree_map_only(Tensor, lambda tensor: tensor.to(device, copy=True), {**example, key: marked})
    try:
        with seeded_for_loading(0):
            if lazy is None:
                with deferring_logits(find_head(model)), trial_of(model, None, conditions) as trial:
                    run_trial(trial, forward, batch)
            else:  # a forward gives lazy modules their values, which no trial can undo
                with kept_generators(device):
                    forward(copy.deepcopy(model), batch)
    except Exception as error:  # `cut` reports a model that fails on the real labels, too
        logger.debug("the model fails in a trial with dummy labels: %r", error)
    if calls.ctc:
        return None
    if not calls.targets:
        return LabelCount(key, shifted=_is_causal(model))  # a guess, which the test of the loss checks
    target, ignored = max(calls.targets, key=lambda call: call[0].numel())
    return LabelCount(key, shifted=not bool((target == 1).any()), ignored=ignored)


def _is_causal(model: nn.Module) -> bool:
    """Whether the outermost model of transformers in `model` generates text without an encoder."""
    inner: Any = next((module for module in model.modules() if hasattr(type(module), "can_generate")), None)
    return inner is not None and inner.can_generate() and not getattr(inner.config, "is_encoder_decoder", False)
