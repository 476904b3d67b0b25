"""The tasks of the scripts for `--model` with an ordinary `nn.Module`, and for `--loss FILE.py:NAME`.

A loss is a function (model, (input, label)) -> mean. A cut model runs the loss unchanged. Blocks have no whole model,
so their last stage passes the loss a stand-in that returns the outputs which the pipeline has computed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from pipeline.core.plugins import load_object
from pipeline.datasets.base import Split, Splits
from pipeline.errors import UserError
from pipeline.frontend.cut import cut
from pipeline.loading.damaged import readable_samples
from pipeline.loading.loader import Batch, Key, Samples, is_read_with_inputs, sample_of
from pipeline.models.boundary import caller, from_inputs
from pipeline.models.criterion import BertPretraining, Criterion, TensorSums
from pipeline.models.layered import Tensors, as_tuple
from pipeline.models.replay.batch import Loss, loss_and_metrics
from pipeline.models.replay.criterion import WeightedMean
from pipeline.train import plan
from pipeline.train.plan import Task

BERT_INPUTS = ("input_ids", "token_type_ids", "attention_mask")  # transformers' names of the data set's columns


def task_with_module(module: nn.Module, splits: Splits, criterion: Criterion, given_loss: str | None) -> Task:
    """Cut `module`. Its loss is --loss, a mean over samples, or else `criterion`, a mean over the counted labels."""
    if splits.train.places:
        raise UserError("this data set needs a stateful LSTM as a LayeredModel; for an nn.Module, use --dataset wiki")
    loss: Loss
    if given_loss is None:
        loss = partial(_criterion_loss, criterion)
    else:
        loss = _load_loss(given_loss)
    example_inputs = _stacked(splits.train.inputs)
    example_targets = _stacked(splits.train.targets)
    model = cut(module, _batch(example_inputs, example_targets), loss=loss)
    counts_labels = given_loss is None and criterion.uneven

    def with_labels(split: Split) -> Split:
        inputs = _Joined(split.inputs, split.targets, split.size)
        sample_weights = _Weights(split.targets, split.size, criterion if counts_labels else None)
        return replace(split, inputs=inputs, targets=sample_weights)

    weighted_mean = WeightedMean(model.recipe.plan.metrics, uneven=counts_labels)
    return Task(
        model=model,
        criterion=weighted_mean,
        train=with_labels(splits.train),
        val=splits.val and with_labels(splits.val),
    )


def task_with_loss(task: Task, given: str) -> Task:
    """Replace the criterion of a model of blocks by --loss, a mean over samples, which is given the inputs too."""
    loss = _load_loss(given)
    train = task.training_data
    inputs = _stacked(train.inputs)
    targets = _stacked(train.targets)
    # A trial run gives the names of the metrics that the loss returns.
    with torch.no_grad(), torch.random.fork_rng(devices=()), task.model.scratch(torch.device("cpu")) as blocks:
        value = from_inputs(inputs)
        for block, module in zip(task.model.blocks, blocks, strict=True):
            value = caller(module.eval(), sequential=block.sequential)(value)
        outputs = as_tuple(value)
        _, metrics = loss_and_metrics(loss(_Computed(inputs, outputs), _batch(inputs, targets)))

    def with_inputs(split: plan.Split) -> Split:
        targets = _Joined(split.targets, split.inputs, split.size)
        if isinstance(split, Split):
            return replace(split, targets=targets)
        return Split(inputs=split.inputs, targets=targets, size=split.size)

    criterion = _LossOfBlocks(loss, list(metrics), labels=len(targets))
    return replace(task, criterion=criterion, train=with_inputs(train), val=task.val and with_inputs(task.val))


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
    return tuple(torch.stack(column) for column in zip(*readable_samples(samples, 2), strict=True))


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
    """The weight of each sample: the number of its labels that `criterion` counts, or 1."""

    targets: Samples
    size: int
    criterion: Criterion | None

    def __len__(self) -> int:
        return self.size

    @property
    def read_with_inputs(self) -> bool:
        return self.criterion is not None and is_read_with_inputs(self.targets)

    def __getitem__(self, key: Key) -> Batch:
        if self.criterion is None:
            return (torch.ones(()),)
        batch_of_one = tuple(column[None] for column in sample_of(self.targets, key))
        return (self.criterion.count(batch_of_one)[0],)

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

    def __init__(self, loss: Loss, metrics: Sequence[str], *, labels: int) -> None:
        super().__init__(metrics, uneven=False)
        self._loss = loss
        self._metrics = metrics
        self._labels = labels

    @override
    def count(self, targets: Tensors) -> Tensors:
        num_samples = len(targets[0])
        return (torch.full((), float(num_samples), device=targets[0].device),)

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
