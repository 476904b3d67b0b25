"""Find out what a loss is a mean of, which decides whether a batch may be split, and how its parts are weighted.

A batch is split only if the loss's operators show that this is right (`structure.py`), and its values agree. For a
known library's loss, the values suffice. They also give the weighting of a loss whose batches stay whole.

The loss of a few samples is compared with the weighted losses of two parts of them, once for each candidate. The
comparison is set up so that a wrong candidate shows:

- the trained weights are perturbed copies, since a term such as the divergence from a reference model starts at zero;
- the parts are the samples with the fewest and with the most labels, and are padded if all have equally many;
- the loss is computed in float32 without TF32 if the model allows it; otherwise the coarser rounding is tolerated.

The comparison runs in the modes of training, without dropout, and every sample gets the same random draws. If no
candidate matches there, it is repeated with the layers in evaluation mode, which shows whether it is a layer that
couples the samples or draws random numbers.
"""

import math
import random
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, replace
from enum import Enum
from functools import partial
from statistics import NormalDist
from typing import Any, NamedTuple, override

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from pipeline.core.log import get_logger
from pipeline.frontend.loss.structure import SIZES, Structure, Term, structure_of
from pipeline.frontend.loss.trace import LossTrace, Node
from pipeline.loading.columns import transformers_model
from pipeline.loading.counting import LabelCount
from pipeline.models.global_rng import kept_generators, seeded
from pipeline.models.labels import IGNORE_INDEX
from pipeline.models.min_batch_size import BATCH_NORM, INDEPENDENT, Coupling, uses_batch_statistics
from pipeline.models.probe import Probe
from pipeline.models.python_reads import KNOWN_LIBRARIES
from pipeline.models.replay.batch import Loss, loss_and_metrics
from pipeline.models.replay.rows import Rows
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import Conditions, Trial, keeping_if_needed
from pipeline.models.tensor_access import function_name, tensors_in
from pipeline.torch_internals import BatchNormBase, tree_map_only

logger = get_logger(__name__)

COMPARED_SAMPLES = 6
SEARCHED_SAMPLES = 64  # most samples among which the compared samples are chosen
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
_CANNOT_EXAMINE = "cannot be examined"
_IS_RANDOM = "draws random numbers that cannot be fixed for a test"
_COUPLING_LAYER = "the model's samples affect each other in training"


class Mean(Enum):
    """What a loss is; each value completes "the loss is"."""

    LABELS = "a mean over the labels"
    SAMPLES = "a mean over the samples"
    CLASS_WEIGHTS = "a class-weighted mean over the labels"
    COUNTED = "a mean over the items that your function counts"
    SUM = "a sum over the samples"
    UNTESTED = "assumed to be a mean (this could not be verified)"
    RANDOM = "random, so it cannot be tested"
    EVEN_BATCHES = "a mean only if all samples have the same number of labels"
    ROUTER = "not a mean over its labels or samples, as it has a router's auxiliary loss"
    CHOSEN = "selected by a name in the batch, and may not be a mean for other names"
    NONE = "not a mean over its labels or samples"

    @property
    def is_mean(self) -> bool:
        """Whether the loss is known to be a mean."""
        return self in (Mean.LABELS, Mean.SAMPLES, Mean.CLASS_WEIGHTS, Mean.COUNTED)


@dataclass(frozen=True)
class Finding:
    """The result of the test.

    Attributes:
        count: gives the weights of the parts of a batch; None to weight them by their numbers of samples.
        coupling_layer: the `Coupling.reason`, if the loss is such a mean only in evaluation mode, as with BatchNorm.
        doubt, is_coupled: as in a `Structure`; `mean` is then only what the values suggest.
    """

    mean: Mean
    count: LabelCount | None = None
    coupling_layer: str = ""
    doubt: str = ""
    is_coupled: bool = False

    @property
    def coupling(self) -> Coupling:
        """Why a batch must stay whole, if it must."""
        of_loss = f"the loss is {self.mean.value}"
        if self.mean in (Mean.NONE, Mean.CHOSEN):
            return Coupling(of_loss)
        if self.coupling_layer:
            return Coupling(self.coupling_layer)
        if self.doubt:
            return Coupling(f"the loss {self.doubt}", is_strict=self.is_coupled)
        if self.mean in (Mean.ROUTER, Mean.EVEN_BATCHES):
            return Coupling(of_loss, is_strict=False)
        return INDEPENDENT

    def to_values(self) -> Any:
        """Return the finding as JSON values."""
        count = None if self.count is None else asdict(self.count)
        return [self.mean.name, count, self.coupling_layer, self.doubt, self.is_coupled]

    @staticmethod
    def from_values(values: Any) -> Finding:
        mean, count, *others = values
        if count is not None:
            count = LabelCount(**count | {"class_weights": tuple(count["class_weights"])})
        return Finding(Mean[mean], count, *others)


class Sampled(NamedTuple):
    """The samples to test a loss on: their number, and a function from some of their indices to a batch."""

    size: int
    part: Callable[[Sequence[int]], Any]

    @staticmethod
    def of_rows(batch: Any, size: int | None = None) -> Sampled | None:
        """Return the samples of a collated batch; None if it is not clear which values belong to each."""
        rows = Rows(batch)
        samples = rows.samples(size)
        if samples is None or not samples.divisible:
            return None
        return Sampled(samples.size, lambda indices: rows.select(samples.size, list(indices)))


@dataclass(frozen=True)
class Setting:
    """How the loss is computed for a comparison.

    Attributes:
        in_float32: whether 16-bit weights are converted.
        is_training: whether the layers are in the modes of training, though without dropout.
        is_late: whether the model itself is in training mode, and the loss is told that training is at its last step.
        padding: the ignored label, if the batch was padded with it for the comparison.
        runs: how often the loss is computed, each time with what the earlier runs have stored.
    """

    perturbation: float = PERTURBATION
    in_float32: bool = False
    is_training: bool = False
    is_late: bool = False
    padding: int | None = None
    seed: int = 0
    runs: int = 1


class _Compared:
    """A batch and its two parts, with the losses of the parts that have been computed."""

    def __init__(self, samples: Sampled, rows: Sequence[int]) -> None:
        first_third = math.ceil(len(rows) / 3)
        self.samples = samples
        self.rows = rows
        self.size = len(rows)
        self.sizes = (first_third, self.size - first_third)
        self.whole = samples.part(rows)
        self.parts: list[Any] = []
        self.losses: dict[tuple[int, Setting, float], float] = {}
        try:
            self.parts = [samples.part(rows[:first_third]), samples.part(rows[first_third:])]
        except Exception as error:
            logger.debug("a part of a batch cannot be collated: %r", error)

    def weights(self, candidate: Finding) -> list[float]:
        """Return the factors of the parts' losses; NaN if the parts cannot be collated or counted."""
        if not self.parts:
            return [math.nan]
        if candidate.mean is Mean.SUM:
            return [1.0, 1.0]
        if candidate.count is None:
            return [size / self.size for size in self.sizes]
        try:
            counts = [float(candidate.count(part)) for part in self.parts]
        except LookupError, RuntimeError, TypeError:
            return [math.nan]
        return [count / (sum(counts) or 1.0) for count in counts]

    def is_even(self, count: LabelCount | None) -> bool:
        """Whether a count weights the parts as their samples do."""
        return math.isclose(self.weights(Finding(Mean.LABELS, count))[0], self.sizes[0] / self.size)


class MeanTest:
    """Tests a loss while the model is still whole. A front end that wraps the loss overrides the public methods.

    Args:
        labels: counts the labels that the model's own loss would be a mean of.
        is_stock: whether the model and the loss are transformers' own, whose layers treat the samples alike.

    Attributes:
        is_known: whether the loss is a library's or heturun's own, whose operators need no examination.
        libraries: the packages whose losses are known.
    """

    max_samples = COMPARED_SAMPLES
    is_part_weighted = False  # whether `as_input` uses the weight
    has_schedule = False  # whether `context` tells the loss that it is late
    keeps_modes = True  # whether layers that the program has set to `eval()` stay so in training

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        conditions: Conditions,
        *,
        labels: LabelCount | None = None,
        is_stock: bool = False,
    ) -> None:
        self.labels = labels
        self.is_known = is_stock
        self.libraries: Sequence[str] = KNOWN_LIBRARIES
        self._model = model
        self._loss = loss
        self._conditions = conditions
        self._is_stock = is_stock
        self._watch = _Watch()  # has watched the latest trial
        self._of_whole = _Watch()  # has watched the compared batch as a whole
        self._has_training_batch_norm = False
        self._has_router_loss = False

    def as_input(self, part: Any, whole: Any, weight: float) -> Any:
        """Return what the loss takes for a part of a batch."""
        return part

    def parts_of(self, given: Any) -> tuple[Any, Mapping[str, Tensor]]:
        """Return the batch in a result of `as_input`, and the tensors that were added, by their kinds of node."""
        return given, {}

    def context(self, setting: Setting) -> AbstractContextManager[object]:
        """Return the context of a trial."""
        return nullcontext()

    def may_hide_padding(self, batch: Any) -> bool:
        """Whether the loss might treat padding in another way than the compared samples show."""
        return True

    def find(self, read: Callable[[], Sampled | None], stated: Mean | None = None) -> Finding:
        """Return what the loss is. If the user has `stated` that, only BatchNorm is looked for."""
        assumed = Finding(stated or Mean.UNTESTED, self.labels)
        if stated is not None and not any(isinstance(part, BatchNormBase) for part in self._model.modules()):
            return assumed
        with _without_tf32(), kept_generators(self._conditions.device):  # a collator may draw random numbers
            batch = None
            try:
                samples = read()
                rows = [] if samples is None else self._unequal_rows(samples)
                if samples is not None and stated is None and self._is_stock:
                    extremes = list(dict.fromkeys([rows[0], rows[-1]]))
                    if self._is_one_cross_entropy(samples.part(extremes)):
                        return Finding(Mean.LABELS, self.labels)
                if samples is not None:
                    batch = _Compared(samples, rows)
            except Exception as error:  # training reports the error if it matters
                logger.debug("the samples for the test of the loss cannot be read: %r", error)
            whole_losses = self._whole_losses(None if batch is None else batch.whole, is_training=True)
            has_batch_norm = self._of_whole.has_normalised_batch
            if not whole_losses or self._of_whole.has_drawn:  # stochastic depth may have skipped a BatchNorm
                has_batch_norm |= self._has_training_batch_norm
            found = assumed
            if stated is None and batch is not None:
                found = self._in_both_modes(batch, {} if has_batch_norm else whole_losses)
            is_single = batch is not None and batch.size == 1  # it cannot be split
            if found.mean in (Mean.UNTESTED, Mean.RANDOM) and not (self.is_known or is_single or stated):
                found = replace(
                    found, doubt=found.doubt or (_CANNOT_EXAMINE if found.mean is Mean.UNTESTED else _IS_RANDOM)
                )
        return replace(found, coupling_layer=BATCH_NORM.reason) if has_batch_norm else found

    def _is_one_cross_entropy(self, batch: Any) -> bool:
        """Whether a stock model's loss is simply the cross-entropy of its labels. This needs one small trial."""
        is_padded_left = any(
            not batch[mask.key][..., 0].all() for mask in _masks(batch) if mask.key == "attention_mask"
        )
        if self.labels is None or is_padded_left:  # a token's position then depends on the other samples
            return False
        loss = self.whole_loss(batch, Setting(perturbation=0.0, is_training=True))
        if len(self._watch.cross_entropies) != 1 or self._has_router_loss or self._has_training_batch_norm:
            return False
        (call,) = self._watch.cross_entropies
        is_of_labels = call.ignored == self.labels.ignored and call.takes(batch[self.labels.key], self.labels.shifted)
        return loss == call.mean and is_of_labels and not call.class_weights

    def _in_both_modes(self, batch: _Compared, in_training: Mapping[Setting, float]) -> Finding:
        trained = self._test(batch, in_training)
        if in_training and trained.mean not in (Mean.NONE, Mean.RANDOM):
            return trained
        evaluated = self._test(batch, self._whole_losses(batch.whole, is_training=False))
        if trained.mean is not Mean.NONE:
            return trained if in_training and evaluated.mean is Mean.UNTESTED else evaluated
        if evaluated.mean.is_mean or evaluated.mean is Mean.SUM:
            return replace(evaluated, coupling_layer=_COUPLING_LAYER)
        return trained

    def _unequal_rows(self, samples: Sampled) -> list[int]:
        """Return a few rows: the first third has the fewest labels or the lowest classes, and the rest the most."""
        rows = list(range(min(samples.size, SEARCHED_SAMPLES)))
        try:
            first = samples.part([0])
            integers = [key for key, tensor in _columns(first).items() if not tensor.is_floating_point()]
            labels = self.labels or (LabelCount(integers[-1]) if integers else None)
            if labels is None:
                return rows[: self.max_samples]
            singles = [first, *(samples.part([row]) for row in rows[1:])]
            counts = [labels(single) for single in singles]
            masked = [sum(mask(single) for mask in _masks(single)) for single in singles]
            classes = [int(single[labels.key].sum()) for single in singles]
        except Exception as error:
            logger.debug("the collator fails on one sample: %r", error)
            return rows[: self.max_samples]
        unlabelled = [row for row in rows if not counts[row]]
        if len(rows) - len(unlabelled) < 2:
            unlabelled = []
        rows = [row for row in rows if row not in unlabelled]  # a mean over no label is NaN
        rows.sort(key=lambda row: (counts[row], masked[row], classes[row]))
        if len(rows) > self.max_samples:
            first_third = math.ceil(self.max_samples / 3)
            del rows[first_third : first_third - self.max_samples]
        if first[labels.key].dim() == 1:  # the loss may have a term for samples without a label
            rows += unlabelled[:1]
        return rows

    def _whole_losses(self, batch: Any, *, is_training: bool) -> dict[Setting, float]:
        """Return the batch's loss in each setting that the comparison uses; {} if the loss cannot be computed."""
        perturbed = Setting(is_training=is_training)
        settings = [perturbed, replace(perturbed, perturbation=0.0)]
        if _may_convert_to_float32(self._model):
            settings.insert(0, replace(perturbed, in_float32=True))
        for setting in settings:
            whole = self.whole_loss(batch, setting)
            self._of_whole = self._watch
            if math.isfinite(whole):
                break
        else:
            return {}
        whole_losses = {setting: whole}

        # A term may also be added in training mode only, or have a coefficient that grows from zero.
        if self.has_schedule or not is_training:
            late = replace(setting, is_late=True)
            late_loss = self.whole_loss(batch, late)
            if math.isfinite(late_loss) and late_loss != whole and not self._is_random(batch, late, late_loss):
                whole_losses[late] = late_loss
        return whole_losses

    def _is_random(self, batch: Any, setting: Setting, loss: float) -> bool:
        with_other_seed = self.whole_loss(batch, replace(setting, seed=1))
        limit = EXACT if self._watch.tolerance == FLOAT32_TOLERANCE or self._watch.has_drawn else self._watch.tolerance
        return self._watch.has_own_generator or difference(with_other_seed, loss) > limit

    def _test(self, batch: _Compared, whole_losses: Mapping[Setting, float]) -> Finding:
        if self._has_router_loss:
            return Finding(Mean.ROUTER, self.labels)
        if not whole_losses or batch.size == 1:
            return Finding(Mean.UNTESTED, self.labels)
        structure = self._structure(batch, list(whole_losses))
        proven = None if structure.term is None else _finding_of(structure.term)
        if proven is not None and self._closest(batch, [proven], whole_losses):
            return proven
        found = self._by_values(batch, whole_losses)
        if proven is not None and found.mean is Mean.RANDOM:
            return replace(proven, doubt=_IS_RANDOM)
        if proven is not None:
            return replace(found, doubt="has other values in parts than as a whole", is_coupled=True)
        return replace(found, doubt=structure.doubt, is_coupled=structure.is_coupled)

    def _structure(self, batch: _Compared, settings: Sequence[Setting]) -> Structure:
        """Return what the operators show in all these settings. A repeated sample keeps the padded length."""
        if self.is_known:
            return Structure()
        rows = [batch.rows[0], batch.rows[-1], batch.rows[0]]
        structures = []
        try:
            parts = [batch.samples.part(rows[:size]) for size in SIZES]
            for setting in settings:
                traced = partial(self._traced, replace(setting, perturbation=0.0))
                first = LossTrace(self.libraries, falsifies=False)
                few = traced(parts[0], first)
                # A number that reaches an operator may be an index, and a wrong one would end a GPU's process.
                second = LossTrace(self.libraries, falsifies=not first.has_read)
                many = traced(parts[1], second)
                structures.append(structure_of((few, many), has_read=first.has_read or second.has_read))
        except Exception as error:  # the values may still show how to weight it
            logger.debug("the operators of the loss cannot be examined: %r", error)
            return Structure(doubt=_CANNOT_EXAMINE)
        worst = max(structures, key=lambda structure: (structure.is_coupled, bool(structure.doubt)))
        if not worst.doubt and len({structure.term for structure in structures} - {None}) > 1:
            return Structure(doubt="changes its count during training")
        return worst

    def _traced(self, setting: Setting, part: Any, trace: LossTrace) -> Node:
        nodes = []

        def traced_loss(model: nn.Module, given: Any) -> Any:
            batch, supplied = self.parts_of(given)
            with trace.recording(given, _columns(batch), supplied):
                result = self._loss(model, given)
            nodes.append(trace.node_of(result[0] if isinstance(result, tuple) else result))
            return result

        self._run(self.as_input(part, part, 1.0), setting, self._conditions, traced_loss)
        return nodes[-1]

    def _by_values(self, batch: _Compared, whole_losses: Mapping[Setting, float]) -> Finding:
        candidates = self._candidates(batch.whole)
        found = self._closest(batch, candidates, whole_losses)
        if found is None:
            is_random = self._is_random(batch.whole, *next(iter(whole_losses.items())))
            weighted = next((each.count for each in candidates if each.mean is Mean.CLASS_WEIGHTS), None)
            return Finding(Mean.RANDOM if is_random else Mean.NONE, weighted or self.labels)
        if found.mean is not Mean.SUM and batch.is_even(found.count) and self.may_hide_padding(batch.whole):
            found = self._test_with_padding(batch, found, candidates, list(whole_losses))
        if found.count in _masks(batch.whole) and found.count != self.labels:
            assert found.count is not None
            # A loss that is divided by its positive labels also has terms for the others, and these would be dropped.
            blank = _padded(batch.whole, [found.count], rows=batch.size, share=1)
            if abs(self.whole_loss(blank, next(iter(whole_losses)))) > 0:
                return Finding(Mean.NONE, self.labels)
        return found

    def _test_with_padding(
        self, batch: _Compared, found: Finding, candidates: Sequence[Finding], settings: Sequence[Setting]
    ) -> Finding:
        """Distinguish a mean over labels from a mean over samples, given samples that all have equally many labels."""
        counts = [each.count for each in candidates if each.count is not None and batch.is_even(each.count)]
        counts = [count for count in counts if batch.whole[count.key].dim() > 1]
        counts = [count for count in counts if not self._is_input_that_equals_labels(count, batch.whole, settings[0])]
        if not counts:
            return found  # one label per sample
        unverified = replace(found, mean=Mean.UNTESTED) if found.count in counts else found
        samples = None
        if all(_may_pad(batch.whole[count.key], count.ignored) for count in counts):
            samples = Sampled.of_rows(_padded(batch.whole, counts, rows=batch.sizes[0], share=3), batch.size)
        if samples is None:
            return unverified
        padded = _Compared(samples, range(batch.size))
        padding = next((count.ignored for count in counts if count.ignored), None)
        settings = [replace(setting, padding=padding) for setting in settings]
        whole_losses = {setting: self.whole_loss(padded.whole, setting) for setting in settings}
        if not all(map(math.isfinite, whole_losses.values())):
            return unverified
        means = [candidate for candidate in candidates if candidate.mean is not Mean.SUM]
        return self._closest(padded, means, whole_losses) or Finding(Mean.EVEN_BATCHES, counts[0])

    def _is_input_that_equals_labels(self, count: LabelCount, batch: Any, setting: Setting) -> bool:
        """Whether an entry merely equals the labels, as a language model's tokens do, and cannot hold their padding."""
        if self.labels is None or count.key == self.labels.key:
            return False
        if not torch.equal(batch[count.key], batch[self.labels.key]):
            return False
        padded = _padded(batch, [count], rows=1, share=3)
        return not math.isfinite(self.whole_loss(padded, replace(setting, padding=count.ignored or None)))

    def _candidates(self, batch: Any) -> list[Finding]:
        """Return what the loss may be, the most likely first."""
        calls = self._of_whole.cross_entropies
        likely = [] if self.labels is None else [self.labels]
        others = _masks(batch)
        for key, tensor in _columns(batch).items():
            if tensor.is_floating_point():
                continue
            for shifted in (False, True)[: tensor.dim()]:
                likely += [LabelCount(key, shifted, call.ignored) for call in calls if call.takes(tensor, shifted)]
                if tensor.min() < 0:
                    others.append(LabelCount(key, shifted, int(tensor.min())))
        if self.labels is not None and batch[self.labels.key].dim() > 1:  # the shift may have been guessed
            others.append(replace(self.labels, shifted=not self.labels.shifted))
        candidates = [Finding(Mean.LABELS, count) for count in likely]
        candidates.append(Finding(Mean.SAMPLES))
        candidates += [Finding(Mean.LABELS, count) for count in others]
        for call in (call for call in calls if call.class_weights):
            for count in likely:
                weighted = replace(count, ignored=call.ignored, class_weights=call.class_weights)
                candidates.insert(len(candidates) if call.mean is None else 0, Finding(Mean.CLASS_WEIGHTS, weighted))
        return list(dict.fromkeys([*candidates, Finding(Mean.SUM)]))

    def _closest(
        self, batch: _Compared, candidates: Sequence[Finding], whole_losses: Mapping[Setting, float]
    ) -> Finding | None:
        errors: dict[Finding, float] = {}
        for candidate in candidates:
            errors[candidate] = max(
                difference(self._loss_in_parts(batch, candidate, setting), whole)
                for setting, whole in whole_losses.items()
            )
            if errors[candidate] <= EXACT:
                break
        smallest = min(errors.values())
        tolerance = self._of_whole.tolerance
        if tolerance < smallest <= MAX_TOLERANCE:
            tolerance = max(tolerance, ROUNDING_FACTOR * self._effect_of_rounding(batch, whole_losses))
        logger.debug("the loss changes when the batch is split, by %s; the tolerance is %.1e", errors, tolerance)
        limit = min(tolerance, TIE_FACTOR * max(smallest, EXACT))
        return next((candidate for candidate, error in errors.items() if error <= limit), None)

    def _effect_of_rounding(self, batch: _Compared, whole_losses: Mapping[Setting, float]) -> float:
        """Return how far the loss moves when the weights change just enough to alter every operation's rounding."""
        setting, whole = next(iter(whole_losses.items()))
        nudge = self._of_whole.tolerance / 20
        differences = []
        for factor in (1 - nudge, 1 + nudge, 1 + 2 * nudge):
            nudged = replace(setting, perturbation=setting.perturbation * factor)
            differences.append(difference(self.whole_loss(batch.whole, nudged), whole))
        return max(filter(math.isfinite, differences), default=0.0)

    def _loss_in_parts(self, batch: _Compared, candidate: Finding, setting: Setting) -> float:
        total = 0.0
        for index, weight in enumerate(batch.weights(candidate)):
            if math.isnan(weight):
                return math.nan
            if not weight:
                continue
            trial = index, setting, weight if self.is_part_weighted else 1.0
            if trial not in batch.losses:
                batch.losses[trial] = self._trial_loss(batch.parts[index], batch.whole, weight, setting)
            total += weight * batch.losses[trial]
        return total

    def whole_loss(self, batch: Any, setting: Setting) -> float:
        """Return the loss of a batch without dropout, or NaN if that fails."""
        return self._trial_loss(batch, batch, 1.0, setting)

    def _trial_loss(self, part: Any, whole: Any, weight: float, setting: Setting) -> float:
        try:
            run = partial(self._run, part if part is None else self.as_input(part, whole, weight), setting)
            loss, self._conditions = keeping_if_needed(run, self._conditions)
        except Exception as error:  # cutting the model reports the error if it matters
            logger.debug("the loss fails in %s: %r", setting, error)
            return math.nan
        return loss

    def _run(self, batch: Any, setting: Setting, conditions: Conditions, loss_function: Loss | None = None) -> float:
        probe = Probe(self._model, conditions.device, {"loss": self._loss})
        probe.in_float32 = setting.in_float32
        probe.change_trained = partial(_perturb, strength=setting.perturbation)
        self._watch = _Watch(setting, fixes_draws=loss_function is None and not self.is_known)

        def watched_loss(model: nn.Module, batch: Any) -> Any:
            with self._watch, model.register_forward_hook(self._note_router_loss):
                return (loss_function or self._loss)(model, batch)

        with self.context(setting), probe.open(), seeded(setting.seed):
            trial = Trial(probe, conditions)
            for _ in range(setting.runs):
                trial.reset(training=setting.is_training and self.keeps_modes)
                if setting.is_training:
                    trial.set_mode(True)
                    self._has_training_batch_norm = any(map(uses_batch_statistics, self._model.modules()))
                if batch is None:
                    return math.nan
                trial.reseed(setting.seed)
                if setting.is_late:
                    self._model.training = True  # the model only, not its layers
                with seeded(setting.seed):
                    loss = loss_and_metrics(run_trial(trial, watched_loss, self.on_device(batch)))[0]
            return float(loss.detach())

    def on_device(self, batch: Any) -> Any:
        """Return a copy of a batch for one trial."""
        return tree_map_only(Tensor, partial(Tensor.to, device=self._conditions.device, copy=True), batch)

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


def _finding_of(term: Term | LabelCount) -> Finding:
    if isinstance(term, LabelCount):
        return Finding(Mean.CLASS_WEIGHTS if term.class_weights else Mean.LABELS, term)
    return Finding(Mean.SUM if term is Term.SUM else Mean.SAMPLES)


def is_stock_model(model: nn.Module) -> bool:
    """Whether a model is one of transformers, with no module of the program's own."""
    libraries = {type(part).__module__.partition(".")[0] for part in model.modules()}
    return transformers_model(model) is not None and libraries <= {"torch", *KNOWN_LIBRARIES}


class _CrossEntropy(NamedTuple):
    """A call of torch's cross-entropy. `mean` is its result, if that is divided by the labels' summed class weights."""

    targets: Tensor
    ignored: int
    class_weights: tuple[float, ...]
    mean: float | None

    @staticmethod
    def of(targets: Tensor, keywords: Mapping[str, Any], result: Tensor) -> _CrossEntropy:
        weights = () if keywords.get("weight") is None else tuple(keywords["weight"].tolist())
        mean = float(result.detach()) if keywords.get("reduction", "mean") == "mean" else None
        flat = targets.flatten().to("cpu", torch.int64, copy=True)
        return _CrossEntropy(flat, keywords.get("ignore_index", IGNORE_INDEX), weights, mean)

    def takes(self, labels: Tensor, shifted: bool) -> bool:
        """Whether the targets are these labels, or these without the first of each sequence."""
        labels = labels.long().cpu()
        forms = [labels]
        if shifted:
            forms = [labels[..., 1:], F.pad(labels[..., 1:], (0, 1), value=self.ignored)]
        return any(torch.equal(form.flatten(), self.targets) for form in forms)


class _Watch(TorchFunctionMode):
    """Observes how a loss is computed, switches dropout off, and converts the weights of further models as needed.

    Args:
        fixes_draws: whether all elements of a random tensor get one value, which depends only on the call's number.

    Attributes:
        tolerance: the tolerance that the coarsest arithmetic so far needs.
        has_normalised_batch: whether a BatchNorm has used the statistics of its input.
        has_drawn: whether anything but dropout has drawn random numbers.
        has_own_generator: whether that happened with a generator which no seed reaches.
    """

    def __init__(self, setting: Setting = Setting(), *, fixes_draws: bool = False) -> None:
        super().__init__()
        self._quantiles = random.Random(0) if fixes_draws else None
        self.tolerance = FLOAT32_TOLERANCE
        self.cross_entropies: list[_CrossEntropy] = []
        self.has_normalised_batch = False
        self.has_drawn = False
        self.has_own_generator = False
        self._setting = setting

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function_name(func)
        kwargs = _without_dropout(name, kwargs or {})
        self.has_normalised_batch |= func is F.batch_norm and kwargs.get("training", False)
        self.has_drawn |= name.startswith(_RANDOM_PREFIXES)
        if self._quantiles is not None and name in _FIXED_DRAWS:
            result = func(*args, **kwargs)
            options = {key: value for key, value in kwargs.items() if key in ("mean", "std", "p", "low", "high")}
            value = _FIXED_DRAWS[name](self._quantiles.uniform(0.05, 0.95), *args, **options)
            with torch.no_grad():
                return result.copy_(torch.as_tensor(value, device="cpu" if type(value) is not Tensor else None))
        self.has_own_generator |= kwargs.get("generator") is not None
        padding = self._setting.padding
        is_cross_entropy = func in (F.cross_entropy, F.nll_loss)
        takes_indices = name in _INDEXING or (is_cross_entropy and kwargs.get("ignore_index") != padding)
        if takes_indices and padding is not None:  # on a GPU, a wrong index would end the process
            for tensor in tensors_in((args if name in ("one_hot", "embedding") else args[1:], kwargs)):
                if tensor.dtype in (torch.int32, torch.int64) and padding in tensor:
                    raise IndexError(f"the loss uses the padding label {padding} as an index instead of ignoring it")
        if self._setting.in_float32 and name in _LAYER_FUNCTIONS:
            args = tuple(map(_in_float32, args))
            kwargs = {key: _in_float32(value) for key, value in kwargs.items()}

        result = func(*args, **kwargs)
        if is_cross_entropy and not args[1].is_floating_point():
            self.cross_entropies.append(_CrossEntropy.of(args[1], kwargs, result))
        if isinstance(result, Tensor) and result.dtype in _HALF_TYPES and not _is_alias(result, args):
            is_reduction = not result.dim() and any(tensor.dim() for tensor in tensors_in(args))
            self.tolerance = max(self.tolerance, HALF_LOSS_TOLERANCE if is_reduction else HALF_ACTIVATION_TOLERANCE)
        return result


def _integer_at(quantile: float, *args: Any, low: int = 0, high: int | None = None) -> int:
    bounds = [argument for argument in args if type(argument) is int]
    *lows, stop = bounds if high is None else [*bounds, high]
    start = lows[0] if lows else low
    return start + int(quantile * (stop - start))


def _normal_at(quantile: float, mean: Any = 0.0, std: Any = 1.0, *_: Any) -> Any:
    return mean + std * NormalDist().inv_cdf(quantile)


# A function that draws -> (a quantile, its arguments) -> its value at that quantile.
_FIXED_DRAWS: Mapping[str, Callable[..., Any]] = {
    **dict.fromkeys(("rand", "rand_like"), lambda quantile, *_: quantile),
    **dict.fromkeys(("randn", "randn_like"), lambda quantile, *_: _normal_at(quantile)),
    **dict.fromkeys(("randint", "randint_like"), _integer_at),
    "normal": _normal_at,
    "normal_": lambda quantile, _, *args, **options: _normal_at(quantile, *args, **options),
    "uniform_": lambda quantile, _, low=0.0, high=1.0: low + quantile * (high - low),
    "bernoulli": lambda quantile, chances, p=None: quantile < (chances if p is None else p),
    "bernoulli_": lambda quantile, _, p=0.5: quantile < p,
}


def _columns(batch: Any) -> dict[Any, Tensor]:
    """Return the tensors that are entries of a batch itself, by key or index; only those can be counted."""
    entries = (
        batch.items() if isinstance(batch, Mapping) else enumerate(batch if isinstance(batch, tuple | list) else ())
    )
    return {
        key: value
        for key, value in entries
        if isinstance(key, str | int) and type(value) is Tensor and _is_countable(value)
    }


def _is_countable(tensor: Tensor) -> bool:
    is_dense = tensor.layout is torch.strided and not tensor.is_nested and not tensor.is_complex()
    return is_dense and tensor.dim() > 0 and tensor.numel() > 0


def _masks(batch: Any) -> list[LabelCount]:
    """Return the counts of the entries that hold only zeros and ones, several for each sample."""
    counts = []
    for key, tensor in _columns(batch).items():
        if tensor.dim() > 1 and bool(((tensor == 0) | (tensor == 1)).all()):
            counts += [LabelCount(key, shifted, ignored=0) for shifted in (False, True)]
    return counts


def _may_pad(tensor: Tensor, value: int) -> bool:
    return tensor.shape[-1] > 1 and (value == 0 or tensor.dtype is torch.int64 or (value < 0 and tensor.is_signed()))


def _padded(batch: Any, counts: Sequence[LabelCount], *, rows: int, share: int) -> Any:
    """Return a batch in whose first `rows` the last 1 / `share` of what these `counts` read is ignored."""
    padded: Any = dict(batch) if isinstance(batch, Mapping) else list(batch)
    for count in reversed(counts):  # the likeliest count of an entry is applied last
        tensor = padded[count.key] = batch[count.key].clone()
        tensor[:rows, ..., -max(1, tensor.shape[-1] // share) :] = count.ignored
    if isinstance(batch, tuple):
        return getattr(batch, "_make", tuple)(padded)
    return padded


def _without_dropout(function: str, kwargs: dict[str, Any]) -> dict[str, Any]:
    if "training" in kwargs and ("dropout" in function or function == "multi_head_attention_forward"):
        return kwargs | {"training": False}
    if "dropout_p" in kwargs:
        return kwargs | {"dropout_p": 0.0}
    return kwargs


def _in_float32(value: Any) -> Any:
    is_plain = type(value) in (Tensor, nn.Parameter)
    return value.float() if is_plain and value.dtype in _HALF_TYPES else value


def _is_alias(result: Tensor, args: Any) -> bool:
    """Whether a function has returned an argument or a view of one, and so has rounded nothing."""

    def base_of(tensor: Tensor) -> Tensor:
        return tensor if tensor._base is None else tensor._base

    return any(base_of(result) is base_of(tensor) for tensor in tensors_in(args))


def difference(value: float, reference: float) -> float:
    """Return the relative difference of two losses; infinite if `value` is not finite."""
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
