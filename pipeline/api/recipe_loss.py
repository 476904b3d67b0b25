"""The tasks of the scripts for `--model` with an ordinary `nn.Module`, and for `--loss FILE.py:NAME`.

A loss is a function (model, (input, label)) -> loss. A cut model runs the loss unchanged. Blocks have no whole model,
so their last stage passes the loss a stand-in that returns the outputs which the pipeline has computed.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.core.plugins import is_plugin, load_object
from pipeline.datasets.base import Split, Splits
from pipeline.errors import UserError
from pipeline.frontend.cut import cut
from pipeline.frontend.loss.mean import Finding, Mean, MeanTest, Sampled
from pipeline.frontend.loss.weighting import find_in_cut_model, log_replicas_as_in_ddp, spread_indices, with_finding
from pipeline.loading.counting import LabelCount
from pipeline.loading.damaged import readable_samples
from pipeline.loading.loader import Batch, Key, Samples, is_read_with_inputs, sample_of
from pipeline.loading.own_split import read_example
from pipeline.loading.pairs import REPEATED_SAMPLES
from pipeline.models.boundary import caller, from_inputs
from pipeline.models.criterion import BertPretraining, Criterion, TensorSums
from pipeline.models.global_rng import seeded
from pipeline.models.layered import LayeredModel, Tensors, as_tuple
from pipeline.models.min_batch_size import BATCH_NORM, normalises_batches
from pipeline.models.replay.batch import Loss, loss_and_metrics
from pipeline.models.replay.criterion import WeightedMean
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.trial import CPU, ON_CPU
from pipeline.settings import Settings
from pipeline.train import plan
from pipeline.train.plan import Task

BERT_INPUTS = ("input_ids", "token_type_ids", "attention_mask")  # transformers' names of the data set's columns


def task_with_module(module: nn.Module, splits: Splits, criterion: Criterion, settings: Settings) -> Task:
    """Cut `module`. Its loss is --loss, or else `criterion`, a mean over the counted labels."""
    if splits.train.places:
        raise UserError("this data set needs a stateful LSTM as a LayeredModel; for an nn.Module, use --dataset wiki")
    given_loss = settings.loss
    loss: Loss
    if given_loss is None:
        loss = partial(_criterion_loss, criterion)
    else:
        loss = _load_loss(given_loss)
    example_inputs = _stacked(splits.train.inputs)
    example_targets = _stacked(splits.train.targets)
    model = cut(module, _batch(example_inputs, example_targets), loss=loss)
    counter = _Counter(criterion if given_loss is None and criterion.uneven else None)

    def with_labels(split: Split) -> Split:
        inputs = _Joined(split.inputs, split.targets, split.size)
        return replace(split, inputs=inputs, targets=_Weights(split.targets, split.size, counter))

    return Task(
        model=model,
        criterion=WeightedMean(model.recipe.plan.metrics, uneven=counter.is_uneven),
        train=with_labels(splits.train),
        val=splits.val and with_labels(splits.val),
        has_count=given_loss is None,
        loss_test=_loss_test(splits.train, None if given_loss is None else loss, counter, settings),
    )


def task_with_blocks(model: LayeredModel, splits: Splits, criterion: Criterion, settings: Settings) -> Task:
    """Return the task of a model of blocks. Its loss is --loss, or else `criterion`."""
    task = Task(model=model, criterion=criterion, train=splits.train, val=splits.val)
    counter = _Counter()
    loss = None if settings.loss is None else _load_loss(settings.loss)
    if loss is not None:
        task = _with_loss(task, loss, counter)
    return replace(task, loss_test=_loss_test(splits.train, loss, counter, settings))


def _with_loss(task: Task, loss: Loss, counter: _Counter) -> Task:
    """Replace the criterion of a model of blocks by --loss, which is given the inputs too."""
    train = task.training_data
    inputs = _stacked(train.inputs)
    targets = _stacked(train.targets)
    # A trial run gives the names of the metrics that the loss returns.
    with torch.no_grad(), torch.random.fork_rng(devices=()):
        outputs = as_tuple(_run_blocks(task.model, inputs, training=False))
        _, metrics = loss_and_metrics(loss(_Computed(inputs, outputs), _batch(inputs, targets)))

    def with_inputs(split: plan.Split) -> Split:
        targets = _Joined(split.targets, split.inputs, split.size)
        if isinstance(split, Split):
            return replace(split, targets=targets)
        return Split(inputs=split.inputs, targets=targets, size=split.size)

    criterion = _LossOfBlocks(loss, list(metrics), counter, labels=len(targets))
    return replace(task, criterion=criterion, train=with_inputs(train), val=task.val and with_inputs(task.val))


def _run_blocks(model: LayeredModel, inputs: Tensors, *, training: bool) -> Tensor | Tensors:
    """Run a trial forward on the CPU, with one block at a time."""
    value: Tensor | Tensors = from_inputs(inputs)
    with model.scratch(CPU) as modules:
        for block, module in zip(model.blocks, modules, strict=True):
            module.train(training)
            value = caller(module, sequential=block.sequential)(value)
    return value


@dataclass
class _Counter:
    """What a script's loss is a mean over: what `criterion` counts, what the test has `found`, or else the samples."""

    criterion: Criterion | None = None
    found: LabelCount | None = None

    @property
    def is_uneven(self) -> bool:
        return self.criterion is not None or self.found is not None

    def __call__(self, labels: Tensors) -> Tensor:
        if self.criterion is not None:
            return self.criterion.count(labels)[0]
        if self.found is not None:
            return self.found.of_each(labels[0]).sum().float()
        return torch.full((), float(len(labels[0])), device=labels[0].device)


class _WholeBlocks(nn.Module):
    """A model of blocks as one module for the test of the loss. It holds no block, and its child holds their mode."""

    def __init__(self, model: LayeredModel) -> None:
        super().__init__()
        self.layers = nn.Identity()
        self._model = model

    @override
    def forward(self, *inputs: Tensor) -> Tensor | Tensors:
        with torch.no_grad():
            return _run_blocks(self._model, inputs, training=self.layers.training)


@dataclass(frozen=True)
class _ScriptLossTest:
    """The `LossTest` of the scripts. Without --loss, it only finds out whether the model couples samples."""

    samples: Sequence[tuple[Batch, Batch]] = field(repr=False)  # the inputs and the labels of each
    loss: Loss | None
    counter: _Counter

    def run(self, task: Task, settings: Settings) -> Any:
        model = task.model
        if isinstance(model, CutModel):
            size = settings.nominal_batch_size
            found = find_in_cut_model(
                model.recipe,
                self._samples,
                batch_size=size,
                microbatches=settings.num_microbatches,
                is_built_in=self.loss is None,
            )
        else:
            loss = self.loss or partial(_summed_criterion, task.criterion)
            test = MeanTest(_WholeBlocks(model), loss, ON_CPU)
            test.is_known = self.loss is None
            test.real_sizes = (settings.nominal_batch_size,)
            found = test.find(self._samples)
        if found.mean in (Mean.UNTESTED, Mean.RANDOM) and normalises_batches(model):
            found = replace(found, coupling_layer=BATCH_NORM.reason)
        if (
            found.mean.is_mean and found.count is not None and (found.count.key, found.count.mask) != (1, None)
        ):  # only labels can be counted
            found = replace(found, mean=Mean.NONE)
        return found.to_values()

    def _samples(self) -> Sampled:
        def part(rows: Sequence[int]) -> Any:
            inputs, labels = zip(*(self.samples[row] for row in rows), strict=True)
            return _batch(_stack(inputs), _stack(labels))

        return Sampled(len(self.samples), part)

    def apply(self, task: Task, values: Any, settings: Settings, *, pipeline: int, pipelines: int) -> Task:
        found = Finding.from_values(values)
        if self.loss is None:
            log_replicas_as_in_ddp(replace(found, mean=Mean.COUNTED), pipelines=pipelines)
            return replace(task, coupling=found.coupling)
        is_mixed = settings.mixup_alpha or settings.cutmix_alpha  # the labels are then probabilities
        if found.mean.is_mean and not is_mixed:
            self.counter.found = found.count
        uneven = self.counter.is_uneven
        task = with_finding(task, found, settings, uneven=uneven, logs=uneven, pipeline=pipeline, pipelines=pipelines)
        if found.coupling.reason == BATCH_NORM.reason and not is_plugin(
            settings.model
        ):  # built-in models have a rule of their own
            return replace(task, coupling=None)
        return task


def _loss_test(train: Split, loss: Loss | None, counter: _Counter, settings: Settings) -> _ScriptLossTest | None:
    """Return the test of --loss, or of a user's model whose batches start-up may split."""
    may_couple = is_plugin(settings.model) and settings.has_script_batch_to_cut and not train.places
    if loss is None and not may_couple:
        return None
    indices = range(min(train.size, REPEATED_SAMPLES)) if plan.is_stream(train) else spread_indices(train.size)
    inputs = read_example(partial(_readable, indices), train.inputs)
    labels = read_example(partial(_readable, indices), train.targets)
    return _ScriptLossTest([(inputs[index], labels[index]) for index in inputs if index in labels], loss, counter)


def _readable(indices: Sequence[int], samples: Samples) -> dict[int, Batch]:
    readable = {}
    for index in indices:
        with suppress(Exception), seeded(index):  # the loader reports the sample when training reaches it
            readable[index] = samples[index]
    return readable


def _summed_criterion(criterion: Criterion, model: Callable[..., Any], batch: Any) -> Tensor:
    """Return the criterion's loss before it is divided by its counts: a sum, unless the model couples samples."""
    inputs, targets = map(as_tuple, batch)
    ones = tuple(map(torch.ones_like, criterion.count(targets)))
    return criterion(as_tuple(model(*inputs)), targets, ones)[0]


def _load_loss(given: str) -> Loss:
    function = load_object(given, option="--loss")
    if isinstance(function, type | nn.Module) or not callable(function):
        raise UserError(f"--loss {given}: expected a function (model, batch) -> loss, but got {function!r:.60}")

    def checked(model: Any, batch: Any) -> Any:
        try:
            return function(model, batch)
        except (TypeError, AttributeError) as error:
            raise UserError(
                f"--loss {given}: {type(error).__name__}: {error}; it is called as loss(model, (input, label))"
            ) from error

    return checked


def _criterion_loss(criterion: Criterion, model: Callable[..., Any], batch: Any) -> tuple[Tensor, TensorSums]:
    inputs, targets = map(as_tuple, batch)
    if isinstance(criterion, BertPretraining) and hasattr(model, "config"):  # a model of transformers
        output = model(**dict(zip(BERT_INPUTS, inputs, strict=True)))
    else:
        output = model(*inputs)
    parts = output.values() if isinstance(output, Mapping) else as_tuple(output)
    counts = criterion.count(targets)
    output_tensors = tuple(part for part in parts if isinstance(part, Tensor))
    loss, sums = criterion(output_tensors, targets, counts)

    accuracies = {}
    for name, value in sums.items():
        if name.startswith("correct"):
            num_labels = sums.get("masked", sums["samples"]).clamp(min=1)
            accuracies[name.replace("correct", "acc")] = value / num_labels
    return loss, accuracies


def _stacked(samples: Samples) -> Tensors:
    """Return the first two samples as a batch. If the data set has one sample, the batch holds it twice."""
    return _stack(readable_samples(samples, 2))


def _stack(samples: Sequence[Batch]) -> Tensors:
    return tuple(torch.stack(column) for column in zip(*samples, strict=True))


def _batch(inputs: Tensors, targets: Tensors) -> tuple[Tensor | Tensors, Tensor | Tensors]:
    """Return the (input, label) that a loss is given. A single column is a tensor, and several are a tuple."""
    model_input = inputs[0] if len(inputs) == 1 else inputs
    label = targets[0] if len(targets) == 1 else targets
    return model_input, label


@dataclass(frozen=True, eq=False)
class _Joined:
    """The columns of two data sets side by side."""

    first: Samples
    second: Samples
    size: int
    read_with_inputs = True  # when used as targets, these columns hold the inputs

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, key: Key) -> Batch:
        return (*sample_of(self.first, key), *sample_of(self.second, key))

    def viewed(self) -> tuple[Samples, ...]:
        return self.first, self.second


@dataclass(frozen=True, eq=False)
class _Weights:
    """The weight of each sample: the number of its labels that `counter` counts, or 1."""

    targets: Samples
    size: int
    counter: _Counter

    def __len__(self) -> int:
        return self.size

    @property
    def read_with_inputs(self) -> bool:
        return self.counter.is_uneven and is_read_with_inputs(self.targets)

    def __getitem__(self, key: Key) -> Batch:
        if not self.counter.is_uneven:
            return (torch.ones(()),)
        batch_of_one = tuple(column[None] for column in sample_of(self.targets, key))
        return (self.counter(batch_of_one),)

    def compared(self, index: int) -> Batch:
        """Return the labels, which ranks compare at the start."""
        return self.targets[0, index]

    def viewed(self) -> tuple[Samples, ...]:
        return (self.targets,)


class _Computed:
    """Stands in for a model of blocks: returns the outputs that the pipeline has computed for these inputs."""

    def __init__(self, inputs: Tensors, outputs: Tensors) -> None:
        self._inputs = inputs
        self._outputs = outputs
        self._called = False
        # A change in place increases a tensor's version. Inference tensors have no version.
        self._versions = [tensor._version for tensor in inputs if not tensor.is_inference()]

    def __call__(self, *inputs: Any, **keywords: Any) -> Tensor | Tensors:
        versions = [tensor._version for tensor in self._inputs if not tensor.is_inference()]
        are_same_tensors = list(map(id, inputs)) == list(map(id, self._inputs))
        if self._called or keywords or versions != self._versions or not are_same_tensors:
            raise UserError(_only_the_outputs("calls the model twice, or on an input other than the batch's"))
        self._called = True
        return self._outputs[0] if len(self._outputs) == 1 else self._outputs

    def __getattr__(self, name: str) -> Any:
        raise UserError(_only_the_outputs(f"reads model.{name}"))


def _only_the_outputs(what: str) -> str:
    return (
        f"--loss {what}, but a built-in model, a list or a plain nn.Sequential supports only a single model(input) "
        "call; use --model torchvision:NAME or an nn.Module with a custom forward method, or use heturun.fit"
    )


class _LossOfBlocks(WeightedMean):
    """The criterion of --loss for blocks. Its targets are the label's `labels` columns, followed by the inputs."""

    def __init__(self, loss: Loss, metrics: Sequence[str], counter: _Counter, *, labels: int) -> None:
        super().__init__(metrics, uneven=False)
        self._loss = loss
        self._metrics = metrics
        self._counter = counter
        self._labels = labels

    @override
    def count(self, targets: Tensors) -> Tensors:
        return (self._counter(targets[: self._labels]),)

    @override
    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        labels = targets[: self._labels]
        inputs = targets[self._labels :]
        half_dtypes = (torch.float16, torch.bfloat16)
        outputs = tuple(output.float() if output.dtype in half_dtypes else output for output in outputs)
        stand_in = _Computed(inputs, outputs)
        loss, metrics = loss_and_metrics(self._loss(stand_in, _batch(inputs, labels)))
        metric_values = [metrics[name] for name in self._metrics]
        return super().__call__((loss, *metric_values), targets, counts)
