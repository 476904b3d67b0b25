"""Find out what a loss is a mean of, which decides whether a batch may be split, and how its parts are weighted.

A batch is split only if the loss's operators show that this is right (`structure.py`), and its values agree. For a
known library's loss, the values suffice. They also give the weighting of a loss whose batches stay whole.

The operators must also be the same at the real sizes (`sizes.py`), and be all that the loss does: it must keep no state
(`state.py`), draw nothing from NumPy or `random` outside the layers, and have no backward of the user's.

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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict, dataclass, replace
from enum import Enum
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from pipeline.core.log import get_logger
from pipeline.frontend.loss.sizes import OnMeta, are_alike, are_continued, clearing_caches
from pipeline.frontend.loss.state import stored_state
from pipeline.frontend.loss.structure import (
    SELECTS,
    SEVERAL_COUNTS,
    SIZES,
    Structure,
    Term,
    mixes_samples,
    structure_of,
)
from pipeline.frontend.loss.trace import Call, Form, LossTrace, Node, is_known_code
from pipeline.frontend.loss.trials import FLOAT32_TOLERANCE, DrawingTrial, Setting, Watch, perturb, without_tf32
from pipeline.loading.columns import transformers_model
from pipeline.loading.counting import Count, Counts, LabelCount
from pipeline.models.global_rng import kept_generators, seeded
from pipeline.models.min_batch_size import BATCH_NORM, INDEPENDENT, Coupling, uses_batch_statistics
from pipeline.models.probe import Probe
from pipeline.models.python_reads import KNOWN_LIBRARIES
from pipeline.models.python_state import GENERATORS, PythonState, Reachable
from pipeline.models.replay.batch import Loss, loss_and_metrics
from pipeline.models.replay.rows import Rows
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import Conditions, Trial, keeping_if_needed
from pipeline.models.tensor_access import hook_tables
from pipeline.torch_internals import BatchNormBase, DisableTorchFunction, tree_map_only

logger = get_logger(__name__)

COMPARED_SAMPLES = 6
SEARCHED_SAMPLES = 64  # most samples among which the compared samples are chosen
EVEN_SAMPLES = 16  # most samples among which those with proportional counts are chosen
TRACED_OPERATORS = 300  # a small model is traced at further micro-batch sizes, up to this many operators in all

# Differences, as fractions of the loss.
EXACT = 1e-6
MAX_TOLERANCE = 5e-2
ROUNDING_FACTOR = 5  # this multiple of the measured effect of rounding is tolerated too
TIE_FACTOR = 3  # a candidate within this factor of the closest may differ from it by rounding alone

_CANNOT_EXAMINE = "cannot be examined"
_IS_RANDOM = "draws random numbers that cannot be fixed for a test"
_HAS_BACKWARD = Structure(doubt="has a gradient hook or a backward of your own")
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
        has_effect: whether the doubt remains whatever the loss is a mean of.
        fewest_samples: as in a `Coupling`.
        counts: those of the means that the loss adds; a batch may be split if they are proportional in its parts.
    """

    mean: Mean
    count: LabelCount | None = None
    coupling_layer: str = ""
    doubt: str = ""
    is_coupled: bool = False
    has_effect: bool = False
    fewest_samples: int = 1
    counts: Counts | None = None

    @property
    def weighting(self) -> Count | None:
        """What gives the weights of the parts of a batch; None to weight them by their numbers of samples."""
        if self.counts is None:
            return self.count
        return None if None in self.counts.each else self.counts

    @property
    def coupling(self) -> Coupling:
        """Why a batch must stay whole, if it must."""
        return self._coupling()._replace(fewest_samples=self.fewest_samples)

    def _coupling(self) -> Coupling:
        of_loss = f"the loss is {self.mean.value}"
        if self.mean in (Mean.NONE, Mean.CHOSEN) and not self.has_effect:
            return Coupling(of_loss, may_be_mean=self.doubt == SELECTS and not self.coupling_layer)
        if self.coupling_layer:
            return Coupling(self.coupling_layer)
        if self.doubt:
            return Coupling(
                f"the loss {self.doubt}",
                is_strict=self.is_coupled or self.mean is Mean.NONE,
                may_be_mean=self.doubt == SELECTS or not (self.is_coupled or self.has_effect),
                is_per_batch=self.counts is not None and self.doubt == SEVERAL_COUNTS,
            )
        if self.mean in (Mean.ROUTER, Mean.EVEN_BATCHES):
            return Coupling(of_loss, is_strict=False)
        return INDEPENDENT

    def to_values(self) -> Any:
        """Return the finding as JSON values."""
        return asdict(self) | {"mean": self.mean.name}

    @staticmethod
    def from_values(values: Any) -> Finding:
        def count_of(fields: Any) -> LabelCount | None:
            return None if fields is None else LabelCount(**fields | {"class_weights": tuple(fields["class_weights"])})

        counts = values["counts"] and Counts(tuple(map(count_of, values["counts"]["each"])))
        return Finding(**values | {"mean": Mean[values["mean"]], "count": count_of(values["count"]), "counts": counts})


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
        count_of = candidate.weighting
        if count_of is None:
            return [size / self.size for size in self.sizes]
        try:
            counts = [float(count_of(part)) for part in self.parts]
        except LookupError, RuntimeError, TypeError:
            return [math.nan]
        return [count / (sum(counts) or 1.0) for count in counts]

    def is_even(self, count: LabelCount | None) -> bool:
        """Whether a count weights the parts as their samples do."""
        return math.isclose(self.weights(Finding(Mean.LABELS, count))[0], self.sizes[0] / self.size)


class _Traced(NamedTuple):
    """A traced call of the loss: its node, the calls behind that, and the results of the user's own backwards."""

    loss: Node
    calls: list[Call]
    gradients: list[Node]
    operators: int
    reads_sizes: bool
    has_read: bool
    is_repeatable: bool  # whether other batches and sizes should make the same calls


class MeanTest:
    """Tests a loss while the model is still whole. A front end that wraps the loss overrides the public methods.

    Args:
        labels: counts the labels that the model's own loss would be a mean of.
        is_stock: whether the model and the loss are transformers' own, whose layers treat the samples alike.

    Attributes:
        is_known: whether the loss is a library's or heturun's own, whose operators need no examination.
        libraries: the packages whose losses are known.
        real_sizes: the samples in a batch, and in its likeliest micro-batch.
        state: the names of what the loss stores and later reads.
    """

    max_samples = COMPARED_SAMPLES
    real_sizes: Sequence[int] = ()
    state: Sequence[str] = ()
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
        self._watch = Watch()  # has watched the latest trial
        self._of_whole = Watch()  # has watched the compared batch as a whole
        self._has_training_batch_norm = False
        self._has_router_loss = False
        self._effect = Structure()  # what the loss does besides computing its value
        self._fewest_samples = 1
        self._trial: DrawingTrial

    def code(self) -> Mapping[str, Any]:
        """Return, by name, the code and the objects through which the loss may keep state."""
        return {"loss": self._loss}

    def namespaces(self) -> Mapping[str, Any]:
        """Return further dicts in which the loss may keep state, and which `context` restores."""
        return {}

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
        """Return what the loss is. If the user has `stated` that, only BatchNorm and side effects are looked for."""
        found = self._find_mean(read, stated)
        tables = [table for weight in self._model.parameters() for table in hook_tables(weight)]
        if not all(is_known_code(hook, self.libraries) for table in tables for hook in table.values()):
            self._note(_HAS_BACKWARD)
        effect = self._effect
        has_effect = effect not in (Structure(), _HAS_BACKWARD)
        if has_effect or (effect.doubt and stated is None and not found.is_coupled):
            is_coupled = effect.is_coupled or found.is_coupled
            found = replace(found, doubt=effect.doubt, is_coupled=is_coupled, has_effect=has_effect)
        return replace(found, fewest_samples=self._fewest_samples)

    def _note(self, effect: Structure) -> None:
        """Keep the gravest of the loss's side effects."""
        if effect.is_coupled or self._effect in (Structure(), _HAS_BACKWARD):
            self._effect = effect

    def _find_mean(self, read: Callable[[], Sampled | None], stated: Mean | None) -> Finding:
        assumed = Finding(stated or Mean.UNTESTED, self.labels)
        if stated not in (None, Mean.NONE):
            self._look_for_effects(read)
        if stated is not None and not any(isinstance(part, BatchNormBase) for part in self._model.modules()):
            return assumed
        with without_tf32(), kept_generators(self._conditions.device):  # a collator may draw random numbers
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

    def _look_for_effects(self, read: Callable[[], Sampled | None]) -> None:
        """Trace a loss whose count the user has stated."""
        try:
            with without_tf32(), kept_generators(self._conditions.device):
                samples = None if self.is_known else read()
                if samples is not None and samples.size > 1:
                    setting = Setting(perturbation=0.0, is_training=True, is_late=self.has_schedule)
                    few = self._traced(setting, samples.part([0, 1]), is_first=True)
                    if few.gradients:
                        self._note_gradients(few, self._traced(setting, samples.part([0, 1, 0])))
        except Exception as error:  # training reports the error if it matters
            logger.debug("the loss cannot be traced: %r", error)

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
        if isinstance(structure.term, Counts):
            even = Finding(Mean.EVEN_BATCHES, self.labels, doubt=SEVERAL_COUNTS, counts=structure.term)
            if self._holds_for_even_samples(batch, even, whole_losses):
                return even
            return replace(self._by_values(batch, whole_losses), doubt=SEVERAL_COUNTS)
        proven = None if structure.term is None else _finding_of(structure.term)
        if proven is not None and self._closest(batch, [proven], whole_losses):
            return proven
        found = self._by_values(batch, whole_losses)
        if proven is not None and found.mean is Mean.RANDOM:
            return replace(proven, doubt=_IS_RANDOM)
        if proven is not None:
            return replace(found, doubt="has other values in parts than as a whole", is_coupled=True)
        return replace(found, doubt=structure.doubt, is_coupled=structure.is_coupled)

    def _holds_for_even_samples(self, batch: _Compared, even: Finding, whole_losses: Mapping[Setting, float]) -> bool:
        """Whether the counts are proportional in most samples, and the values of these agree with the finding."""
        assert even.counts is not None
        groups: dict[Any, list[int]] = {}
        try:
            for row in range(min(batch.samples.size, EVEN_SAMPLES)):
                groups.setdefault(even.counts.shares(batch.samples.part([row]), 1), []).append(row)
            groups.pop(None, None)
            rows = max(groups.values(), key=len)
            if len(rows) < 2 or 2 * len(rows) < sum(map(len, groups.values())):
                return False
            batch = _Compared(batch.samples, rows[: self.max_samples])
        except Exception as error:
            logger.debug("the samples cannot be counted one by one: %r", error)
            return False
        whole_losses = {setting: self.whole_loss(batch.whole, setting) for setting in whole_losses}
        return all(map(math.isfinite, whole_losses.values())) and self._closest(batch, [even], whole_losses) is not None

    # --- the operators

    def _structure(self, batch: _Compared, settings: Sequence[Setting]) -> Structure:
        """Return what the operators show in all these settings. A repeated sample keeps the padded length."""
        if self.is_known:
            return Structure()
        rows = [batch.rows[0], batch.rows[-1], batch.rows[0]]
        structures = []
        try:
            parts = [batch.samples.part(rows[:size]) for size in SIZES]
            for setting in (replace(setting, perturbation=0.0) for setting in settings):
                few = self._traced(setting, parts[0], is_first=True)
                # A number that reaches an operator may be an index, and a wrong one would end a GPU's process.
                many = self._traced(setting, parts[1], falsifies=not few.has_read)
                self._note_gradients(few, many)
                structure = structure_of((few.loss, many.loss), has_read=few.has_read or many.has_read)
                if not structure.is_coupled and (size := self._size_that_differs(setting, parts[0], few, many)):
                    structure = Structure(
                        doubt=f"is computed differently for {size} samples than for 2", is_coupled=True
                    )
                structures.append(structure)
        except Exception as error:  # the values may still show how to weight it
            logger.debug("the operators of the loss cannot be examined: %r", error)
            return Structure(doubt=_CANNOT_EXAMINE)
        worst = max(structures, key=lambda structure: (structure.is_coupled, bool(structure.doubt)))
        terms = {structure.term for structure in structures}
        if not any(isinstance(term, Counts) for term in terms):  # the values can confirm one count, but not several
            terms.discard(None)
        if not worst.doubt and len(terms) > 1:
            return Structure(doubt="changes its count during training")
        return worst

    def _traced(self, setting: Setting, part: Any, *, is_first: bool = False, falsifies: bool = False) -> _Traced:
        """Trace the loss, and note its side effects; its state only if this trace `is_first`."""
        results = []

        def traced_loss(model: nn.Module, given: Any) -> Any:
            trial = self._trial
            trace = LossTrace(self.libraries, falsifies=falsifies)
            before = PythonState({**trial.probe.reachable.holders, **self.namespaces()} if is_first else {})
            trial.has_drawn()
            trial.probe.written.clear()  # a module's own `train` may have written to its weights
            with nullcontext() if trial.conditions.keeps else saved_tensors_hooks(Form.of, Form.zeros):
                node, loss = self._call(trace, given)
            if trial.has_drawn() or trial.has_drawn_outside:
                self._note(Structure(doubt="draws from NumPy or random outside the model's layers"))
            changes = before.changes()
            is_random = trial.has_drawn_in_layer or (self._watch.has_drawn and trace.follows_draws)
            calls = trace.calls_behind(node)
            results.append(_Traced(node, calls, [], trace.operators, trace.reads_sizes, trace.has_read, not is_random))
            results[-1].gradients.extend(trace.own_gradients(loss))
            self._fewest_samples = max(self._fewest_samples, 1 + trace.has_squeezed)
            if trace.doubt:
                self._note(Structure(doubt=trace.doubt))
            if trace.backwards:
                self._note(_HAS_BACKWARD)
            trial.probe.unload()
            trial.probe.note_writes()
            if is_first and (changes or trial.probe.written) and not self._has_training_batch_norm:
                self._note_state(trace, calls, part, changes)
            return loss

        run = partial(self._run, self.as_input(part, part, 1.0), setting, loss_function=traced_loss)
        _, self._conditions = keeping_if_needed(run, self._conditions)
        return results[-1]

    def _call(self, trace: LossTrace, given: Any, state: Sequence[Tensor] = ()) -> tuple[Node, Tensor]:
        """Call the loss, and trace what it makes of the batch, or else of this state."""
        batch, supplied = self.parts_of(given)
        with trace.recording(list(state), {}, {}) if state else trace.recording(given, _columns(batch), supplied):
            result = self._loss(self._model, given)
        loss = result[0] if isinstance(result, tuple) else result
        return trace.node_of(loss), loss

    def _note_gradients(self, few: _Traced, many: _Traced) -> None:
        if any(map(mixes_samples, zip(few.gradients, many.gradients, strict=False))):
            self._note(Structure(doubt="has a gradient hook or a backward that mixes samples", is_coupled=True))

    def _note_state(
        self, first: LossTrace, calls: list[Call], part: Any, changes: Mapping[str, tuple[str, Any]]
    ) -> None:
        """In the trial whose first call has made these changes, find out whether later calls read them."""
        probe = self._trial.probe

        def call(trace: LossTrace, state: list[Tensor]) -> tuple[Node, float]:
            with seeded(0):
                self._trial.reseed(0)
                node, loss = self._call(trace, self.on_device(self.as_input(part, part, 1.0)), state)
            return node, float(loss.detach())

        def reach() -> tuple[Mapping[str, Any], Mapping[str, Tensor]]:
            with DisableTorchFunction():
                reached = Reachable(self._model, self.code())
                tensors = {name: tensor for name, tensor in reached.tensors.values() if _has_own_values(tensor)}
            return {**reached.holders, **self.namespaces()}, tensors

        holders = [probe.reachable.holders.get(holder) for holder, _ in changes.values()]
        if any(isinstance(holder, GENERATORS) and not isinstance(holder, torch.Generator) for holder in holders):
            self._note(Structure(doubt="draws from a generator of NumPy or random"))
        names, is_read = stored_state(call, reach, first, calls, self.libraries, self._watch.tolerance)

        # The probe discards what is written to a weight or a large buffer, so no later call would show its effect.
        for path, module in self._model.named_modules():
            if type(module).__module__.partition(".")[0] not in self.libraries:
                members = (*module.named_parameters(path, recurse=False), *module.named_buffers(path, recurse=False))
                with DisableTorchFunction():
                    written = [
                        each for each in members if id(each[1]) in probe.written and not _has_own_values(each[1])
                    ]
                names += tuple(name for name, _ in written)
                is_read |= any(not tensor.requires_grad for _, tensor in written)
        if names:
            self.state = names if is_read else self.state
            verb = "depends" if is_read else "may depend"
            self._note(Structure(None, f"{verb} on what earlier calls have stored ({', '.join(names[:3])})", is_read))

    def _size_that_differs(self, setting: Setting, pair: Any, few: _Traced, many: _Traced) -> int | None:
        """Return a real size at which the loss is computed in another way; note if a single sample is such a size."""
        samples = Sampled.of_rows(pair, SIZES[0])
        is_comparable = few.calls and few.is_repeatable and not few.has_read and are_alike(few.calls, many.calls)
        if samples is None or not self.real_sizes or not is_comparable:
            return None
        smaller = (math.ceil(self.real_sizes[0] / parts) for parts in range(2, 17))
        sizes = [size for size in dict.fromkeys([*self.real_sizes, *smaller]) if size > SIZES[1]]

        def calls_on(rows: Sequence[int]) -> list[Call] | None:
            trace = LossTrace(self.libraries, falsifies=False)
            self._prepare(trial, setting)
            try:
                with seeded(setting.seed), torch.no_grad(), OnMeta():
                    part = samples.part(rows)
                    given = self.on_device(self.as_input(part, part, 1.0))
                    with Watch(setting):
                        return trace.calls_behind(self._call(trace, given)[0])
            except Exception as error:
                logger.debug("the loss fails on %d samples on the meta device: %r", len(rows), error)
                return None

        def is_as_predicted(size: int) -> bool | None:
            calls = calls_on([0, 1, *[0] * (size - 2)])  # with one repeated sample, selections grow evenly
            return None if calls is None else are_continued(few.calls, many.calls, calls, size)

        # A difference counts only if a small trace on the meta device shows that the device is not its cause.
        with clearing_caches(), self._opened(setting, self._conditions, self.code()) as trial:
            may_differ = few.reads_sizes or any(call.name.startswith("squeeze") for call in few.calls)
            single = calls_on([0]) or [] if may_differ and self._fewest_samples == 1 else few.calls
            if not are_alike(few.calls, single) and not are_alike(calls_on([0, 0]) or single, single):
                self._fewest_samples = 2
            traced = sizes[: (2 if few.reads_sizes else 1) + TRACED_OPERATORS // few.operators]
            differing = next((size for size in traced if is_as_predicted(size) is False), None)
            return differing if differing and is_as_predicted(SIZES[1]) else None

    # --- the values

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
        self._watch = Watch(setting, fixes_draws=loss_function is None and not self.is_known)

        def watched_loss(model: nn.Module, batch: Any) -> Any:
            with self._watch, model.register_forward_hook(self._note_router_loss):
                return (loss_function or self._loss)(model, batch)

        with self._opened(setting, conditions, self.code() if loss_function else {"loss": self._loss}) as trial:
            for _ in range(setting.runs):
                self._prepare(trial, setting)
                if batch is None:
                    return math.nan
                with seeded(setting.seed):
                    loss = loss_and_metrics(run_trial(trial, watched_loss, self.on_device(batch)))[0]
            return float(loss.detach())

    @contextmanager
    def _opened(self, setting: Setting, conditions: Conditions, code: Mapping[str, Any]) -> Iterator[Trial]:
        probe = Probe(self._model, conditions.device, code)
        probe.in_float32 = setting.in_float32
        probe.change_trained = partial(perturb, strength=setting.perturbation)
        with self.context(setting), probe.open(), seeded(setting.seed):
            self._trial = DrawingTrial(probe, conditions)
            yield self._trial

    def _prepare(self, trial: Trial, setting: Setting) -> None:
        """Give the model its original state, and the modes and seeds of a setting."""
        trial.reset(training=setting.is_training and self.keeps_modes)
        if setting.is_training:
            trial.set_mode(True)
            self._has_training_batch_norm = any(map(uses_batch_statistics, self._model.modules()))
        trial.reseed(setting.seed)
        if setting.is_late:
            self._model.training = True  # the model only, not its layers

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


def _has_own_values(tensor: Tensor) -> bool:
    """Whether a tensor in a probe keeps its values between two uses, unlike a weight or a large buffer."""
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.is_nested
    return is_plain and (tensor.numel() <= 1 or any(tensor.stride()))


def is_stock_model(model: nn.Module) -> bool:
    """Whether a model is one of transformers, with no module or hook of the program's own."""
    libraries = {type(part).__module__.partition(".")[0] for part in model.modules()}
    tables = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
    hooks = [hook for part in model.modules() for table in tables for hook in vars(part)[table].values()]
    has_known_hooks = all(is_known_code(hook, (*KNOWN_LIBRARIES, "trl")) for hook in hooks)
    return transformers_model(model) is not None and libraries <= {"torch", *KNOWN_LIBRARIES} and has_known_hooks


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


def difference(value: float, reference: float) -> float:
    """Return the relative difference of two losses; infinite if `value` is not finite."""
    if not math.isfinite(value):
        return math.inf
    return abs(value - reference) / (max(abs(value), abs(reference)) or 1.0)


def _may_convert_to_float32(model: nn.Module) -> bool:
    """Whether no weight is quantised or without values."""
    return all(type(parameter) is nn.Parameter and not parameter.is_meta for parameter in model.parameters())
