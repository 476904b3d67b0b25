"""The tasks of the scripts for `--model` with an ordinary `nn.Module`, and for `--loss FILE.py:NAME`.

A loss is a function (model, (input, label)) -> mean. A cut model runs it as it is. Blocks have no whole model, so their
last stage passes it a stand-in that returns the outputs which the pipeline has computed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from pipeline.api.cut import cut
from pipeline.core.plugins import load_object
from pipeline.data.loader import Batch, Key, Samples
from pipeline.datasets.base import Split, Splits
from pipeline.errors import UserError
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
        raise UserError("text streams need an LSTM as blocks, which carry its state; give --dataset wiki")
    loss = partial(_criterion_loss, criterion) if given_loss is None else _load_loss(given_loss)
    example = _stacked(splits.train.inputs, splits.train.size), _stacked(splits.train.targets, splits.train.size)
    model = cut(module, _batch(*example), loss=loss)
    counted = criterion if given_loss is None and criterion.uneven else None

    def with_labels(split: Split) -> Split:
        inputs = _Joined(split.inputs, split.targets, split.size)
        return replace(split, inputs=inputs, targets=_Weights(split.targets, split.size, counted))

    weighted = WeightedMean(model.recipe.plan.metrics, uneven=counted is not None)
    return Task(
        model=model, criterion=weighted, train=with_labels(splits.train), val=splits.val and with_labels(splits.val)
    )


def task_with_loss(task: Task, given: str) -> Task:
    """Replace the criterion of a model of blocks by --loss, a mean over samples, which is given the inputs too."""
    loss, train = _load_loss(given), task.train
    inputs, targets = _stacked(train.inputs, train.size), _stacked(train.targets, train.size)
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
        raise UserError(f"--loss {given} is {function!r:.60}; write a function (model, batch) -> loss")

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
    by_name = isinstance(criterion, BertPretraining) and hasattr(model, "config")
    output = model(**dict(zip(BERT_INPUTS, inputs, strict=True))) if by_name else model(*inputs)
    parts = output.values() if isinstance(output, Mapping) else as_tuple(output)
    counts = criterion.count(targets)
    loss, sums = criterion(tuple(each for each in parts if isinstance(each, Tensor)), targets, counts)
    hits = {name.replace("correct", "acc"): value for name, value in sums.items() if name.startswith("correct")}
    return loss, {name: value / sums.get("masked", sums["samples"]).clamp(min=1) for name, value in hits.items()}


def _stacked(samples: Samples, size: int) -> Tensors:
    return tuple(torch.stack(column) for column in zip(samples[0], samples[1 % size], strict=True))


def _batch(inputs: Tensors, targets: Tensors) -> tuple[Tensor | Tensors, Tensor | Tensors]:
    return inputs[0] if len(inputs) == 1 else inputs, targets[0] if len(targets) == 1 else targets


@dataclass(frozen=True, eq=False)
class _Joined:
    """The columns of two data sets side by side."""

    first: Samples
    second: Samples
    size: int

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, key: Key) -> Batch:
        return (*self.first[key], *self.second[key])


@dataclass(frozen=True, eq=False)
class _Weights:
    """The weight of each sample: its labels that `criterion` counts, or 1."""

    targets: Samples
    size: int
    criterion: Criterion | None

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, key: Key) -> Batch:
        if self.criterion is None:
            return (torch.ones(()),)
        return (self.criterion.count(tuple(each[None] for each in self.targets[key]))[0],)

    def compared(self, index: int) -> Batch:
        """Return the labels, which ranks compare at the start."""
        return self.targets[0, index]


class _Computed:
    """Stands in for a model of blocks: returns the outputs that the pipeline has computed for these inputs."""

    def __init__(self, inputs: Tensors, outputs: Tensors) -> None:
        self._inputs, self._outputs, self._called = inputs, outputs, False
        self._versions = [each._version for each in inputs if not each.is_inference()]

    def __call__(self, *inputs: Any, **keywords: Any) -> Tensor | Tensors:
        unchanged = self._versions == [each._version for each in self._inputs if not each.is_inference()]
        if self._called or keywords or not unchanged or list(map(id, inputs)) != list(map(id, self._inputs)):
            raise UserError(_only_the_outputs("calls the model twice, or on another input than the batch's"))
        self._called = True
        return self._outputs[0] if len(self._outputs) == 1 else self._outputs

    def __getattr__(self, name: str) -> Any:
        raise UserError(_only_the_outputs(f"reads model.{name}"))


def _only_the_outputs(what: str) -> str:
    return (
        f"--loss {what}, but a built-in model, a list or a plain nn.Sequential offers only model(input); give --model "
        "torchvision:NAME or an nn.Module with a forward of its own, or use heturun.fit"
    )


class _LossOfBlocks(WeightedMean):
    """The criterion of --loss for blocks. targets: the `labels` columns of the label, then the inputs."""

    def __init__(self, loss: Loss, metrics: Sequence[str], *, labels: int) -> None:
        super().__init__(metrics, uneven=False)
        self._loss, self._metrics, self._labels = loss, metrics, labels

    @override
    def count(self, targets: Tensors) -> Tensors:
        return (torch.full((), float(len(targets[0])), device=targets[0].device),)

    @override
    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        labels, inputs = targets[: self._labels], targets[self._labels :]
        outputs = tuple(each.float() if each.dtype in (torch.float16, torch.bfloat16) else each for each in outputs)
        loss, metrics = loss_and_metrics(self._loss(_Computed(inputs, outputs), _batch(inputs, labels)))
        return super().__call__((loss, *(metrics[name] for name in self._metrics)), targets, counts)
