"""Count what the loss of a batch is a mean of, so that micro-batches can be weighted by it.

    loss of the batch = sum of count(micro-batch) * loss(micro-batch) / sum of count(micro-batch)

Whether a model shifts its labels, and which label it ignores, is observed in one forward, since classes of one name
differ (GPT-2's causal model shifts, BART's does not). In that forward, weights on the meta device have stand-ins.
"""

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, override

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from pipeline.core.log import get_logger
from pipeline.core.signatures import signature_of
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
    If it `ignores_negative` labels, these are not counted either, nor those at which the entry `mask` is zero.
    """

    key: Any
    shifted: bool = False
    ignored: int = IGNORE_INDEX
    class_weights: tuple[float, ...] = field(default=(), repr=False)
    adds_values: bool = False
    ignores_negative: bool = False
    mask: Any = None

    def __call__(self, batch: Any) -> float:
        counts = self.of_each(batch[self.key])
        if self.mask is not None:
            counts = counts * (batch[self.mask][..., int(self.shifted) :] != 0)
        return counts.sum().item()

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


@dataclass(frozen=True)
class Counts:
    """The counts of a loss that adds several means; None stands for the samples."""

    each: tuple[LabelCount | None, ...]

    def __call__(self, batch: Any) -> float:
        return sum(count(batch) for count in self.each if count is not None)

    def shares(self, part: Any, samples: int) -> tuple[float, ...] | None:
        """Return each count's share of their sum in a part of a batch; None if there is nothing to count."""
        counts = [samples if count is None else count(part) for count in self.each]
        # These are significant digits, since the samples are a tiny share beside an image's pixels.
        return tuple(float(f"{count / sum(counts):.6g}") for count in counts) if any(counts) else None

    def are_proportional(self, parts: Sequence[tuple[Any, int]]) -> bool:
        """Whether one weight for each of these parts, which come with their numbers of samples, suits all the means."""
        try:
            return len({self.shares(*part) for part in parts} - {None}) <= 1
        except LookupError, TypeError, AttributeError:  # a batch of another form
            return False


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


class CrossEntropy(NamedTuple):
    """A call of torch's cross-entropy. `mean` is its result, if that is divided by the labels' summed class weights."""

    targets: Tensor
    ignored: int
    class_weights: tuple[float, ...]
    mean: float | None

    def takes(self, labels: Tensor, shifted: bool) -> bool:
        """Whether the targets are these labels, or these without the first of each sequence."""
        labels = labels.long().cpu()
        forms = [labels]
        if shifted:
            forms = [labels[..., 1:], F.pad(labels[..., 1:], (0, 1), value=self.ignored)]
        return any(torch.equal(form.flatten(), self.targets) for form in forms)


def cross_entropy_arguments(function: Any, args: Any, kwargs: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the arguments of a cross-entropy with class indices, by name; None for any other call."""
    if function not in (F.cross_entropy, F.nll_loss):
        return None
    bound = signature_of(function).bind(*args, **kwargs)
    bound.apply_defaults()
    return None if bound.arguments["target"].is_floating_point() else bound.arguments


class LossCalls(TorchFunctionMode):
    """Records each cross-entropy with class indices, and whether there is a CTC loss."""

    def __init__(self) -> None:
        super().__init__()
        self.cross_entropies: list[CrossEntropy] = []
        self.has_ctc = False

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.has_ctc |= func is F.ctc_loss
        given = cross_entropy_arguments(func, args, kwargs or {})
        if given is None:
            return func(*args, **(kwargs or {}))
        weights = () if given["weight"] is None else tuple(given["weight"].tolist())
        targets = given["target"].flatten().to("cpu", torch.int64, copy=True)
        call = CrossEntropy(targets, given["ignore_index"], weights, None)
        self.cross_entropies.append(call)  # also if it fails
        result = func(*args, **(kwargs or {}))
        if given["reduction"] == "mean" and not result.dim():
            self.cross_entropies[-1] = call._replace(mean=float(result.detach()))
        return result


def _observed_count(model: nn.Module, example: Mapping[str, Any], key: str, conditions: Conditions) -> Count | None:
    """Run the model on labels that are 1 in the first position only, and see whether a 1 reaches the loss."""
    marked = torch.zeros_like(example[key])
    marked[..., 0] = 1
    calls = LossCalls()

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
    if calls.has_ctc:
        return None
    if not calls.cross_entropies:
        return LabelCount(key, shifted=_is_causal(model))  # a guess, which the test of the loss checks
    call = max(calls.cross_entropies, key=lambda call: len(call.targets))
    return LabelCount(key, shifted=not bool((call.targets == 1).any()), ignored=call.ignored)


def _is_causal(model: nn.Module) -> bool:
    """Whether the outermost model of transformers in `model` generates text without an encoder."""
    inner: Any = next((module for module in model.modules() if hasattr(type(module), "can_generate")), None)
    return inner is not None and inner.can_generate() and not getattr(inner.config, "is_encoder_decoder", False)
