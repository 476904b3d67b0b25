"""The arguments of `fit` and `Pipeline` that concern evaluation: metrics, named data sets, and data without labels."""

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.batch_source import BatchSource
from pipeline.loading.columns import text_labels_remedy
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.split import Split
from pipeline.loading.startup_process import StartupProcess
from pipeline.loading.streams import is_stream
from pipeline.loading.user_batches import EXAMPLE_SAMPLES, UserData
from pipeline.loading.user_data import startup_options
from pipeline.models.replay.batch import BatchFormat, Loss, default_loss, loss_and_metrics
from pipeline.models.replay.outputs import Labels, stand_in_loss
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import Conditions, trial_of
from pipeline.train.evaluation.callbacks import checked_callbacks
from pipeline.train.plan import Evaluation

logger = get_logger(__name__)


def make_evaluation(compute_metrics: Any, preprocess: Any, label_names: Any, callbacks: Any = None) -> Evaluation:
    """Return these arguments as an `Evaluation`, or raise `UserError` if an argument is of the wrong kind."""
    for name, value, expected in (
        ("compute_metrics", compute_metrics, "(EvalPrediction) -> {name: number}"),
        ("preprocess_logits_for_metrics", preprocess, "(logits, labels) -> logits"),
    ):
        if value is not None and not callable(value):
            raise UserError(f"{name} is a {type(value).__name__}; pass one function {expected}")
    if label_names is not None and not isinstance(label_names, list | tuple):
        raise UserError(f"label_names={label_names!r:.60}: expected a list of keys, as in ['labels']")
    return Evaluation(
        compute_metrics=compute_metrics,
        preprocess_logits_for_metrics=preprocess,
        label_names=label_names,
        callbacks=checked_callbacks(callbacks),
    )


def named_sets(val: Any, train: Any, options: LoaderOptions = IN_PROCESS) -> dict[str, Any]:
    """Return name -> data set; a single data set, which may be a dict of columns, has the name "".

    A sample of `train` may have to be read, under the `options` of its loader processes.

    >>> train = [{"x": 1.0, "label": 0}]
    >>> list(named_sets({"x": [1.0], "label": [0]}, train)), list(named_sets({"a": train, "b": train}, train))
    ([''], ['a', 'b'])
    """
    if val is None:
        return {}
    if not isinstance(val, Mapping) or not val or _are_columns(val, train, options):
        return {"": val}
    if not all(isinstance(name, str) and name for name in val):
        raise UserError(f"the validation sets have the names {list(val)!r:.80}; each name must be a non-empty string")
    return dict(val)


def _are_columns(val: Mapping[Any, Any], train: Any, options: LoaderOptions) -> bool:
    """Return whether a dict holds the columns of one data set, rather than several data sets by name."""
    if any(isinstance(value, Tensor | np.ndarray) for value in val.values()):
        return True
    if any(isinstance(value, Dataset | DataLoader) for value in val.values()):
        return False
    train_columns = _columns_of(train, options)
    if train_columns is not None:
        if not train_columns:
            return False
        if not set(val).isdisjoint(train_columns):
            return True

    # The training data do not settle it. A data set's items are dicts or tuples, and a column's are plain values.
    first_items = (value[0] for value in val.values() if isinstance(value, list) and value)
    return any(not isinstance(item, Mapping | tuple) for item in first_items)


def _columns_of(data: Any, options: LoaderOptions) -> list[Any] | None:
    """Return the keys of a data set's samples, if they are dicts; None for a stream, or if no sample can be read."""
    if isinstance(data, Mapping):
        return list(data)
    if data is None or is_stream(data):
        return None
    options = startup_options(replace(options, dataset=data), data)
    try:
        with closing(StartupProcess(options, [data])) as process:
            return process.call(_keys_of_first_sample, data)
    except Exception as error:  # training reports or skips a damaged sample
        logger.debug("the training data have no first sample to infer their format from: %r", error)
        return None


def _keys_of_first_sample(data: Any) -> list[Any]:
    sample = data[0]
    return list(sample) if isinstance(sample, Mapping) else []


def as_batch(batch: Any, batches: BatchFormat | None) -> Any:
    """Wrap a bare tensor, an input without its label, in a tuple, unless the model's batches are bare tensors."""
    takes_bare_tensors = batches is not None and isinstance(batches.unflatten(batches.example), Tensor)
    if isinstance(batch, Tensor) and not takes_bare_tensors:
        return (batch,)
    return batch


def first_batch(source: BatchSource) -> Any:
    """Return a small batch of a data set."""
    with suppress(UserError):  # samples that cannot be stacked may run one by one
        num_samples = min(EXAMPLE_SAMPLES, len(source))
        return source.batch([(0, index) for index in range(num_samples)])
    return source.batch([(0, 0)])


def labels_of(data: UserData, label_names: Sequence[str] | None) -> Labels:
    """Return where the labels are; raises `UserError` if `label_names` are not keys of the example batch."""
    example = data.example
    for name in label_names or ():
        if not isinstance(example, Mapping):
            problem = "is not a dict"
        elif name not in example:
            problem = f"has {', '.join(map(str, example))}"
        else:
            continue
        raise UserError(
            f"label_names= has {name!r}, but a batch {problem}; pass keys that the batch has, or remove the argument"
        )
    return Labels(example, label_names)


def for_outputs(data: UserData, batch: Any, label_names: Sequence[str] | None) -> UserData:
    """Return a copy of `data` for recording the outputs of batches like this one.

    Every sample needs its output, so a batch with no label to count is not replaced by another batch.
    """
    if labels_of(data, label_names).are_missing(batch):
        return replace(data, countable=(), count=None, early_copies=None)
    return data.without_replacing()


def output_split(data: UserData, source: BatchSource, label_names: Sequence[str] | None) -> Split:
    """Return the split of a data set whose outputs are recorded. The data set need not have labels.

    Raises:
        UserError: the data set's batches do not fit the model.
    """
    batch = first_batch(source)
    if as_batch(batch, data.batches) is not batch:
        source = source.in_tuples()
    batch = first_batch(source)
    data.batches.flatten(batch)  # raises if the batch does not fit
    return for_outputs(data, batch, label_names).split(source)


def validation_split(data: UserData, source: BatchSource, given: Evaluation, *, called: str, remedy: str) -> Split:
    """Return the split of a validation set.

    Raises:
        UserError: the set lacks needed labels. The message names the set by `called`, and ends with `remedy`.
    """
    labels = labels_of(data, given.label_names)
    has_metrics = given.compute_metrics is not None
    needs_labels = has_metrics or data.count is not None
    if labels.names and needs_labels and labels.are_missing(first_batch(source)):
        if not {"label", *labels.names}.isdisjoint(source.text_columns):
            remedy = text_labels_remedy(source.text_columns)
        raise UserError(f"{called} has no {' and '.join(labels.names)}; {remedy}")
    if has_metrics:
        return output_split(data, source, given.label_names)
    return data.split(source)


def loss_without_labels(model: nn.Module, loss: Loss | None, batch: Any, conditions: Conditions) -> Loss | None:
    """Return a loss on which to cut the model for prediction, if `loss` cannot be computed for this batch."""
    loss = loss or default_loss
    if isinstance(batch, Mapping):
        if Labels(batch).names or _needs_no_labels(model, loss, batch, conditions):
            return None
    elif not isinstance(batch, tuple | list) or len(batch) > 1:
        return None
    return partial(stand_in_loss, loss)


def _needs_no_labels(model: nn.Module, loss: Loss, batch: Any, conditions: Conditions) -> bool:
    """Return whether a trial computes the loss of this batch, which has no labels."""
    try:
        with trial_of(model, loss, conditions) as trial:
            batches = BatchFormat(batch)
            example = batches.unflatten(trial.on_device(batches.example))
            loss_and_metrics(run_trial(trial, loss, example))
    except Exception as error:  # if the model itself fails, it does so again when it is cut
        logger.debug("the loss fails on a batch without labels: %r", error)
        return False
    return True
