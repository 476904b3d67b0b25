"""Find out what a Trainer's loss is a mean of, which decides how the parts of a batch are weighted.

The loss of a few samples is compared with the weighted losses of two parts of them, once for each candidate. The
comparison is set up so that a wrong candidate shows:

- the trained weights are perturbed copies, since a term such as the divergence from a reference model starts at zero;
- the parts are the samples with the fewest and with the most labels;
- the loss is computed in float32 without TF32 if the model allows it; otherwise the coarser rounding is tolerated.

The comparison runs in evaluation mode. A further trial in training mode shows whether layers such as BatchNorm couple
the samples during training.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from enum import Enum
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.hf_trainer.batches import Batch, Division, microbatch
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.loading.counting import Count, LabelCount, checked_count, choose_count
from pipeline.models.global_rng import kept_generators, seeded
from pipeline.models.labels import IGNORE_INDEX
from pipeline.models.probe import Probe
from pipeline.models.replay.batch import loss_and_metrics
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import Conditions, Trial
from pipeline.models.tensor_access import function_name, tensors_in
from pipeline.replan.findings import reuse
from pipeline.torch_internals import BatchNormBase, tree_map_only

logger = get_logger(__name__)

COMPARED_SAMPLES = 6
SEARCHED_SAMPLES = 64  # number of samples among which the compared samples are chosen
PERTURBATION = 0.3  # size of the noise, as a fraction of a weight's scale
NOISE_PERIOD = 262_139  # elements after which the noise repeats; a prime, so that no two rows get the same noise

# Differences, as fractions of the loss.
EXACT = 1e-6
FLOAT32_TOLERANCE = 1e-5
HALF_ACTIVATION_TOLERANCE = 2e-3  # rounding errors of activations average out
HALF_LOSS_TOLERANCE = 1e-2
MAX_TOLERANCE = 5e-2
ROUNDING_FACTOR = 5  # this multiple of the measured effect of rounding is tolerated too
TIE_FACTOR = 3  # a candidate within this factor of the closest may differ from it by rounding alone

_HALF_TYPES = (torch.float16, torch.bfloat16)
_LAYER_FUNCTIONS = ("linear", "addmm", "embedding", "conv1d", "conv2d", "layer_norm", "rms_norm", "group_norm")
_RANDOM_PREFIXES = ("rand", "bernoulli", "uniform", "multinomial", "gumbel")
_INDEXING = ("gather", "scatter", "scatter_", "one_hot", "embedding", "index_select", "take_along_dim", "__getitem__")


class Mean(Enum):
    """What a loss is; each value completes "the loss is"."""

    LABELS = "a mean over the labels"
    SAMPLES = "a mean over the samples"
    CLASS_WEIGHTS = "a class-weighted mean over the labels"
    COUNTED = "a mean over the items that loss_is_mean_over counts"
    UNTESTED = "assumed to be a mean over the labels (this could not be verified)"
    EVEN_BATCHES = "a mean only if all samples have the same number of labels"
    ROUTER = "not a mean over its labels or samples, since it has a router's auxiliary loss"
    CHOSEN = "selected by a name in the batch, and may not be a mean for other names"
    NONE = "not a mean over its labels or samples"

    @property
    def needs_whole_batches(self) -> bool:
        return self in (Mean.ROUTER, Mean.CHOSEN, Mean.NONE)


@dataclass(frozen=True, kw_only=True)
class LossKind:
    """What the start of a job has found out about its loss.

    Attributes:
        count: gives the weights of the parts of a batch; None to weight them by their numbers of samples.
        labels: counts the labels of a batch; None if it has none to count.
        has_rows: whether a batch has one row per sample, unlike pairs of answers and packed sequences.
        couples_samples: whether the loss is such a mean only in evaluation mode, as with BatchNorm.
    """

    mean: Mean
    count: Count | None
    labels: Count | None
    has_rows: bool
    couples_samples: bool


_STATED = {"labels": Mean.LABELS, "samples": Mean.SAMPLES, "none": Mean.NONE}


@dataclass(frozen=True)
class _Setting:
    """How the loss is computed for a comparison.

    Attributes:
        in_float32: whether 16-bit weights are converted.
        is_training: whether all layers are in training mode, though without dropout.
        is_late: whether the loss is told that training is at its last step.
        padding: the ignored label, if the batch was padded with it for the comparison.
        runs: how often the loss is computed, each time with what the earlier runs have stored in the trainer.
    """

    perturbation: float = PERTURBATION
    in_float32: bool = False
    is_training: bool = False
    is_late: bool = False
    padding: int | None = None
    seed: int = 0
    runs: int = 1


class MeanTest:
    """Tests a loss on one batch, while the model is still whole.

    Args:
        count_items: a batch -> Trainer's `num_items_in_batch`.

    Attributes:
        labels: counts the labels of a batch, after `run`; None if it has none to count.
        couples_samples: as in `LossKind`, after `run`.
    """

    def __init__(
        self, model: nn.Module, loss: TrainerLoss, count_items: Callable[[Any], Any], device: torch.device
    ) -> None:
        self.labels: Count | None = None
        self.couples_samples = False
        self._model = model
        self._loss = loss
        self._count_items = count_items
        self._conditions = Conditions(device)
        self._watch = _Watch()
        self._has_training_batch_norm = False
        self._has_router_loss = loss.adds_router_loss

    def count_of(self, mean: Mean) -> Count | None:
        """Return the count that weights the parts of a batch; None to weight them by their numbers of samples."""
        if mean is Mean.SAMPLES:
            return None
        if mean is Mean.COUNTED:
            return partial(checked_count, self._loss.stated_mean)
        if mean in (Mean.CLASS_WEIGHTS, Mean.NONE) and self._watch.class_weights is not None and self.labels:
            return self._sum_class_weights
        return self.labels

    def run(self, batch: Batch) -> Mean:
        """Return what the loss is a mean of, as tested or as the user has stated.

        Raises:
            UserError: the user's `loss_is_mean_over` is not valid.
        """
        stated = self._stated()
        if not batch.is_divisible:
            return Mean.NONE
        if not self._loss.has_labels:
            return Mean.SAMPLES
        example = batch.part(range(min(batch.size, COMPARED_SAMPLES)))
        form = {name: (value.dtype, value.dim()) for name, value in example.items() if isinstance(value, Tensor)}
        mean: Mean = reuse(
            "the test of the loss",
            partial(self._find, batch, example, stated),
            model=self._model,
            loss=self._loss,
            conditions=self._conditions,
            question=(sorted(form.items()), batch.size == 1),
            to_values=partial(self._to_values, samples=batch.size),
            from_values=self._adopt,
        )
        return mean

    def depends_on_records(self, batch: Batch) -> bool:
        """Return whether the loss depends on what its earlier calls have stored in the trainer."""
        example = batch.subset(range(min(batch.size, 2))) if batch.is_divisible else batch
        once = _Setting(perturbation=0.0, is_late=True)
        first = self._whole_loss(example, once)
        if not math.isfinite(first):
            logger.info(
                "could not check whether compute_loss depends on values from its earlier calls: a trial run failed"
            )
            return False
        if not self._loss.recorded_in:
            return False
        return _difference(self._whole_loss(example, replace(once, runs=2)), first) > FLOAT32_TOLERANCE

    def _to_values(self, mean: Mean, *, samples: int) -> Any:
        if mean is Mean.UNTESTED and samples > 1:
            raise ValueError("the loss could not be tested on this batch")
        if self._watch.class_weights is not None:
            raise ValueError("the loss uses class weights")
        labels = asdict(self.labels) if isinstance(self.labels, LabelCount) else None
        return {"mean": mean.name, "labels": labels, "couples_samples": self.couples_samples}

    def _adopt(self, values: Any) -> Mean:
        self.labels = None if values["labels"] is None else LabelCount(**values["labels"])
        self.couples_samples = values.get("couples_samples", _has_batch_norm(self._model))
        return Mean[values["mean"]]

    def _find(self, batch: Batch, example: Mapping[str, Any], stated: Mean | None) -> Mean:
        self.labels = choose_count(self._model, example, loss=None, count=None, conditions=self._conditions)
        if stated is Mean.LABELS and self.labels is None:
            raise UserError(
                f"loss_is_mean_over is 'labels', but a batch with the keys {', '.join(example)} has no class indices "
                "to count; set it to 'samples', or to a function that returns the number of items that a batch's loss "
                "is averaged over"
            )
        if stated is not None and not _has_batch_norm(self._model):
            return stated
        if stated is None and self._loss.is_chosen_by(example):
            return Mean.CHOSEN
        with _without_tf32(), kept_generators(self._conditions.device):  # a collator may draw random numbers
            compared = batch.subset(self._unequal_rows(batch))
            whole_losses = self._whole_losses(compared) if stated is None else {}
            mean = stated or self._test(compared, whole_losses)
            if not mean.needs_whole_batches:
                self.couples_samples = self._couples_in_training(compared, whole_losses)
            return mean

    def _couples_in_training(self, batch: Batch, whole_losses: Mapping[_Setting, float]) -> bool:
        """Return whether training mode couples samples. If the loss is random in that mode, only BatchNorm is found."""
        in_evaluation = next(iter(whole_losses), _Setting())
        training = replace(in_evaluation, is_training=True)
        whole = self._whole_loss(batch, training)
        if self._watch.has_normalised_batch:
            return True
        if not math.isfinite(whole) or self._watch.has_drawn:  # stochastic depth may have skipped a BatchNorm
            return self._has_training_batch_norm
        if not whole_losses or batch.size == 1 or _difference(whole, whole_losses[in_evaluation]) <= EXACT:
            return False
        if _difference(self._whole_loss(batch, replace(training, seed=1)), whole) > EXACT:
            return False
        return self._closest(batch, {training: whole}) is Mean.NONE

    def _stated(self) -> Mean | None:
        stated = self._loss.stated_mean
        if stated is None:
            return None
        if callable(stated):
            return Mean.COUNTED
        if not isinstance(stated, str) or stated not in _STATED:
            raise UserError(
                f"loss_is_mean_over cannot be {stated!r:.60}; set it to 'labels', 'samples', 'none', or a function "
                "that returns the number of items that a batch's loss is averaged over"
            )
        return _STATED[stated]

    def _unequal_rows(self, batch: Batch) -> list[int]:
        """Return a few rows: the first third has the fewest labels or the lowest classes, and the rest the most."""
        rows = list(range(min(batch.size, SEARCHED_SAMPLES)))
        if isinstance(self.labels, LabelCount):
            try:
                samples = [batch.part([row]) for row in rows]
            except Exception as error:
                logger.debug("the collator fails on one sample: %r", error)
                return rows[:COMPARED_SAMPLES]
            counts = [self.labels(sample) for sample in samples]
            classes = [int(sample[self.labels.key].sum()) for sample in samples]
            labelled = [row for row in rows if counts[row]]
            if len(labelled) > 1:  # a mean over no label is NaN
                rows = labelled
            rows.sort(key=lambda row: (counts[row], classes[row]))
        if len(rows) > COMPARED_SAMPLES:
            first_third = COMPARED_SAMPLES // 3
            del rows[first_third : first_third - COMPARED_SAMPLES]
        return rows

    def _test(self, batch: Batch, whole_losses: Mapping[_Setting, float]) -> Mean:
        if self._has_router_loss:
            return Mean.ROUTER
        if not whole_losses or batch.size == 1:
            return Mean.UNTESTED
        mean = self._closest(batch, whole_losses)
        is_sum_over_items = not self._loss.is_custom and self._count_items(batch.inputs) is not None
        if mean is Mean.LABELS and not is_sum_over_items:
            rows = _parts(batch)[0]
            by_samples = len(rows) / batch.size
            by_labels = Division(self.labels).weight(batch.part(rows), batch.inputs, by_samples)
            if math.isclose(by_labels, by_samples):
                return self._test_with_padding(batch, list(whole_losses))
        return mean

    def _whole_losses(self, batch: Batch) -> dict[_Setting, float]:
        """Return the batch's loss in each setting that the comparison uses; {} if the loss cannot be computed."""
        settings = [_Setting(), _Setting(perturbation=0.0)]
        if _may_convert_to_float32(self._model):
            settings.insert(0, _Setting(in_float32=True))
        for setting in settings:
            self._watch = _Watch()
            whole = self._whole_loss(batch, setting)
            if math.isfinite(whole):
                break
        else:
            return {}
        whole_losses = {setting: whole}

        # A term may also be added in training mode only, or have a coefficient that grows from zero.
        if self._loss.is_custom:
            late = replace(setting, is_late=True)
            late_loss = self._whole_loss(batch, late)
            if math.isfinite(late_loss) and late_loss != whole:
                with_other_seed = self._whole_loss(batch, replace(late, seed=1))
                if math.isclose(late_loss, with_other_seed, rel_tol=EXACT):
                    whole_losses[late] = late_loss
        return whole_losses

    def _test_with_padding(self, batch: Batch, settings: Sequence[_Setting]) -> Mean:
        """Distinguish a mean over labels from a mean over samples, given samples that all have equally many labels."""
        labels = self.labels
        if not isinstance(labels, LabelCount) or batch.inputs[labels.key].dim() < 2:
            return Mean.LABELS  # one label per sample
        padded = batch.with_padding(_parts(batch)[0], labels)
        if padded is None:
            return Mean.UNTESTED
        settings = [replace(setting, padding=labels.ignored) for setting in settings]
        whole_losses = {setting: self._whole_loss(padded, setting) for setting in settings}
        if not all(map(math.isfinite, whole_losses.values())):
            return Mean.UNTESTED
        mean = self._closest(padded, whole_losses)
        return Mean.EVEN_BATCHES if mean is Mean.NONE else mean

    def _candidates(self) -> list[Mean]:
        """Return what the loss may be, the most likely first."""
        if self.labels is None:
            return [Mean.SAMPLES]
        if self._watch.class_weights is None:
            return [Mean.LABELS, Mean.SAMPLES]
        if self._watch.divides_by_class_weights:
            return [Mean.CLASS_WEIGHTS, Mean.LABELS, Mean.SAMPLES]
        return [Mean.LABELS, Mean.SAMPLES, Mean.CLASS_WEIGHTS]

    def _closest(self, batch: Batch, whole_losses: Mapping[_Setting, float]) -> Mean:
        errors: dict[Mean, float] = {}
        for mean in self._candidates():
            errors[mean] = max(
                _difference(self._loss_in_parts(batch, mean, setting), whole) for setting, whole in whole_losses.items()
            )
            if errors[mean] <= EXACT:
                break
        smallest = min(errors.values())
        tolerance = self._watch.tolerance
        if tolerance < smallest <= MAX_TOLERANCE:
            tolerance = max(tolerance, ROUNDING_FACTOR * self._effect_of_rounding(batch, whole_losses))
        logger.debug("the loss changes when the batch is split, by %s; the tolerance is %.1e", errors, tolerance)
        limit = min(tolerance, TIE_FACTOR * max(smallest, EXACT))
        return next((mean for mean, error in errors.items() if error <= limit), Mean.NONE)

    def _effect_of_rounding(self, batch: Batch, whole_losses: Mapping[_Setting, float]) -> float:
        """Return how far the loss moves when the weights change just enough to alter every operation's rounding."""
        setting, whole = next(iter(whole_losses.items()))
        nudge = self._watch.tolerance / 20
        differences = []
        for factor in (1 - nudge, 1 + nudge, 1 + 2 * nudge):
            nudged = replace(setting, perturbation=setting.perturbation * factor)
            differences.append(_difference(self._whole_loss(batch, nudged), whole))
        return max(filter(math.isfinite, differences), default=0.0)

    def _whole_loss(self, batch: Batch, setting: _Setting) -> float:
        return self._trial_loss(microbatch(batch.inputs, items=self._count_items(batch.inputs)), setting)

    def _loss_in_parts(self, batch: Batch, mean: Mean, setting: _Setting) -> float:
        division = Division(self.count_of(mean))
        items = self._count_items(batch.inputs)
        total = 0.0
        for rows in _parts(batch):
            try:
                inputs = batch.part(rows)
                weight = division.weight(inputs, batch.inputs, len(rows) / batch.size)
            except (RuntimeError, ValueError, IndexError) as error:
                logger.debug("a part of a batch cannot be collated or counted: %r", error)
                return math.nan
            if weight:
                total += weight * self._trial_loss(microbatch(inputs, weight, items), setting)
        return total

    def _trial_loss(self, part: Mapping[str, Any], setting: _Setting) -> float:
        """Return the loss of a micro-batch without dropout, or NaN if that fails."""
        device = self._conditions.device
        probe = Probe(self._model, device, {"loss": self._loss})
        probe.in_float32 = setting.in_float32
        probe.change_trained = partial(_perturb, strength=setting.perturbation)
        self._watch.padding = setting.padding
        self._watch.in_float32 = setting.in_float32
        self._watch.is_training = setting.is_training

        def watched_loss(model: nn.Module, batch: Any) -> Any:
            with self._watch, model.register_forward_hook(self._note_router_loss):
                return self._loss(model, batch)

        try:
            with self._loss.undoing_records(), probe.open(), seeded(setting.seed), ExitStack() as stack:
                trial = Trial(probe, self._conditions)
                if setting.is_late:
                    stack.enter_context(self._loss.at_last_step())
                for _ in range(setting.runs):
                    trial.reset(training=False)
                    if setting.is_training:
                        trial.set_mode(True)  # all modules, as in Trainer's loop
                        self._has_training_batch_norm = _has_batch_norm(self._model, in_training=True)
                    trial.reseed(setting.seed)
                    if setting.is_late:
                        self._model.training = True  # the model only, not its layers
                    inputs = tree_map_only(Tensor, partial(Tensor.to, device=device, copy=True), part)
                    with seeded(setting.seed):
                        loss = loss_and_metrics(run_trial(trial, watched_loss, inputs))[0]
                return float(loss.detach())
        except Exception as error:  # cutting the model reports the error if it matters
            logger.debug("the loss fails in %s: %r", setting, error)
            return math.nan

    def _note_router_loss(self, model: nn.Module, args: Any, outputs: Any) -> None:
        """Note a load-balancing loss, whose coefficient may be too small for the comparison to show it."""
        if not isinstance(outputs, Mapping):
            return
        if not any(str(name).endswith("aux_loss") and isinstance(value, Tensor) for name, value in outputs.items()):
            return
        for module in model.modules():
            config = vars(module).get("config")
            if getattr(config, "router_aux_loss_coef", None) or getattr(config, "aux_loss_coef", None):
                self._has_router_loss = True

    def _sum_class_weights(self, inputs: Mapping[str, Any]) -> float:
        assert self._watch.class_weights is not None and isinstance(self.labels, LabelCount)
        labels = inputs[self.labels.key].cpu()
        if self.labels.shifted:
            labels = labels[..., 1:]
        classes = labels[labels >= 0].long()
        counted = classes[classes != self._watch.ignored_class]
        return float(self._watch.class_weights[counted].sum())


class _Watch(TorchFunctionMode):
    """Observes how a loss is computed.

    Attributes:
        tolerance: the tolerance that the coarsest arithmetic so far needs.
        class_weights: the class weights of a cross-entropy.
        ignored_class: that cross-entropy's `ignore_index`.
        divides_by_class_weights: whether that cross-entropy is a mean, which divides by the labels' summed weights.
        padding: a label that must not be used as an index; on a GPU, that would end the process.
        in_float32: whether to convert the 16-bit weights of further models, such as a teacher, as they are used.
        is_training: whether to disable dropout, and to record the next two attributes.
        has_normalised_batch: whether a BatchNorm has used the statistics of its input.
        has_drawn: whether anything but dropout has drawn random numbers.
    """

    tolerance = FLOAT32_TOLERANCE
    class_weights: Tensor | None = None
    ignored_class = IGNORE_INDEX
    divides_by_class_weights = False
    padding: int | None = None
    in_float32 = False
    is_training = False
    has_normalised_batch = False
    has_drawn = False

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function_name(func)
        if self.is_training:
            self.has_normalised_batch |= func is F.batch_norm and kwargs.get("training", False)
            self.has_drawn |= name.startswith(_RANDOM_PREFIXES)
            kwargs = _without_dropout(name, kwargs)
        is_cross_entropy = func in (F.cross_entropy, F.nll_loss)
        if is_cross_entropy and kwargs.get("weight") is not None:
            self.class_weights = kwargs["weight"].detach().cpu().clone()
            self.ignored_class = kwargs.get("ignore_index", IGNORE_INDEX)
            self.divides_by_class_weights = kwargs.get("reduction", "mean") == "mean"
        takes_indices = name in _INDEXING or (is_cross_entropy and kwargs.get("ignore_index") != self.padding)
        if takes_indices and self.padding is not None:
            self._check_indices((args if name in ("one_hot", "embedding") else args[1:], kwargs))
        if self.in_float32 and name in _LAYER_FUNCTIONS:
            args = tuple(map(_in_float32, args))
            kwargs = {key: _in_float32(value) for key, value in kwargs.items()}

        result = func(*args, **kwargs)
        if isinstance(result, Tensor) and result.dtype in _HALF_TYPES and not _is_alias(result, args):
            is_reduction = not result.dim() and any(tensor.dim() for tensor in tensors_in(args))
            self.tolerance = max(self.tolerance, HALF_LOSS_TOLERANCE if is_reduction else HALF_ACTIVATION_TOLERANCE)
        return result

    def _check_indices(self, arguments: Any) -> None:
        for tensor in tensors_in(arguments):
            if tensor.dtype is torch.int64 and self.padding in tensor:
                raise IndexError(f"the loss uses the padding label {self.padding} as an index instead of ignoring it")


def _without_dropout(function: str, kwargs: dict[str, Any]) -> dict[str, Any]:
    if "training" in kwargs and ("dropout" in function or function == "multi_head_attention_forward"):
        return kwargs | {"training": False}
    if "dropout_p" in kwargs:
        return kwargs | {"dropout_p": 0.0}
    return kwargs


def _has_batch_norm(model: nn.Module, *, in_training: bool = False) -> bool:
    norms = (part for part in model.modules() if isinstance(part, BatchNormBase))
    return any(norm.training or not in_training for norm in norms)


def _in_float32(value: Any) -> Any:
    is_plain = type(value) in (Tensor, nn.Parameter)
    return value.float() if is_plain and value.dtype in _HALF_TYPES else value


def _is_alias(result: Tensor, args: Any) -> bool:
    """Whether a function has returned an argument or a view of one, and so has rounded nothing."""

    def base_of(tensor: Tensor) -> Tensor:
        return tensor if tensor._base is None else tensor._base

    return any(base_of(result) is base_of(tensor) for tensor in tensors_in(args))


def _parts(batch: Batch) -> tuple[range, range]:
    first_third = math.ceil(batch.size / 3)
    return range(first_third), range(first_third, batch.size)


def _difference(value: float, reference: float) -> float:
    if not math.isfinite(value):
        return math.inf
    return abs(value - reference) / (max(abs(value), abs(reference)) or 1.0)


def _may_convert_to_float32(model: nn.Module) -> bool:
    """Whether no weight is quantised or without values."""
    return all(type(parameter) is nn.Parameter and not parameter.is_meta for parameter in model.parameters())


def _perturb(name: str, weight: Tensor, *, strength: float) -> None:
    """Add noise that depends only on the name; a weight of zeros gets noise at the scale of a usual initialisation."""
    if not strength or not weight.numel() or not weight.is_floating_point():
        return
    fan_in = weight[0].numel() if weight.dim() > 1 else weight.numel()
    elements = weight.as_strided([weight.numel()], [1])  # works for any memory format
    periods = elements.split(NOISE_PERIOD)  # type: ignore[no-untyped-call]
    root_mean_square = float(periods[0].float().square().mean().sqrt())
    scale = max(root_mean_square, fan_in**-0.5)
    generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
    noise = torch.randn(len(periods[0]), generator=generator, device="cpu", dtype=torch.float32)
    noise = (noise * strength * scale).to(weight.device)
    for period in periods:
        period.add_(noise[: len(period)])


@contextmanager
def _without_tf32() -> Iterator[None]:
    """Compute float32 products in full precision in the body."""
    backends: Any = torch.backends
    with ExitStack() as undo:
        # torch has old and new switches. The old switch sets the new ones, and cannot be read if only they were set.
        for matmul in (backends.cuda.matmul, backends.mkldnn.matmul):
            undo.callback(setattr, matmul, "fp32_precision", matmul.fp32_precision)
        with suppress(RuntimeError):
            undo.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision("highest")

        # Without cuDNN, convolutions follow the same switch.
        undo.callback(setattr, backends.cudnn, "enabled", backends.cudnn.enabled)
        backends.cudnn.enabled = False
        yield
