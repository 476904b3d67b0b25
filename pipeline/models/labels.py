"""Checks a user's labels against the model's scores, and converts them to what `F.cross_entropy` takes.

scores (n, classes, ...)    labels (n, ...) or (n, 1, ...), whole numbers of any dtype   -> class indices, int64
                            labels of the scores' shape, floating                        -> probabilities, float32
"""

from __future__ import annotations

from torch import Tensor

from pipeline.errors import UserError
from pipeline.models.dtypes import dtype_name
from pipeline.torch_internals import is_fake

IGNORE_INDEX = -100  # the default of F.cross_entropy
PREDICTED = 2  # a bit of BERT's input mask, beside 1 for attention: the position has a label
ROUNDING = 1e-2  # a probability may be outside [0, 1] by this much: bfloat16 has three digits
NO_REGRESSION = "the loss is cross entropy, which cannot fit a regression"


def first_positions(is_chosen: Tensor, count: int) -> Tensor:
    """Return each row's chosen positions in ascending order, filled up to `count` with others.

    The shapes are (batch, seq) -> (batch, count), whatever the values, so the host need not wait for a GPU.
    """
    return (~is_chosen).byte().argsort(dim=1, stable=True)[:, :count]


def as_targets(labels: Tensor, scores: Tensor, *, ignore_index: int | None, check_values: bool = True) -> Tensor:
    """Convert labels to class indices (int64) or probabilities (float32) that fit these scores.

    Args:
        check_values: also validate the labels' values, which synchronises with their device.

    Raises:
        UserError: the model has only one output, or the labels are neither class indices nor probabilities.
    """
    if scores.dim() < 2 or scores.shape[1] < 2:
        raise UserError(
            f"the model gives scores of shape {tuple(scores.shape)}, one output per sample; expected (batch, classes) "
            f"with 2 or more classes: give it one output per class (2 for yes or no); {NO_REGRESSION}"
        )
    check_values = check_values and labels.numel() > 0 and not any(map(_has_no_values, (labels, scores)))
    if labels.is_floating_point() and labels.shape == scores.shape:
        if check_values:
            _check_probabilities(labels)
        return labels.float()
    shape = (scores.shape[0], *scores.shape[2:])
    if labels.shape not in (shape, (shape[0], 1, *shape[1:])):
        raise UserError(_wrong_shape(labels, scores, shape))
    classes = labels.long()
    if check_values:
        _check_classes(labels, classes, scores.shape[1], ignore_index)
    return classes.reshape(shape)


def _has_no_values(tensor: Tensor) -> bool:
    """Return whether this is a meta or fake tensor, as used when memory is estimated."""
    return tensor.is_meta or (type(tensor) is not Tensor and is_fake(tensor))


def _wrong_shape(labels: Tensor, scores: Tensor, expected: tuple[int, ...]) -> str:
    remedy = "change the labels or the model's last layer"
    if labels.shape == scores.shape:
        remedy = "convert one-hot labels with .float()"
    elif labels.shape == scores.shape[:-1]:
        remedy = "classes belong in dimension 1 of the scores: end the model with .movedim(-1, 1)"
    return (
        f"labels of shape {tuple(labels.shape)} ({dtype_name(labels.dtype)}) do not fit scores of "
        f"shape {tuple(scores.shape)}; expected class numbers of shape {expected}, or floating probabilities of the "
        f"scores' shape; {remedy}"
    )


def _check_probabilities(labels: Tensor) -> None:
    valid = (labels >= -ROUNDING) & (labels <= 1 + ROUNDING)
    if not valid.all():
        raise UserError(
            f"a label has the value {labels[~valid][0].item():g}; floating labels of the scores' shape are "
            f"probabilities, from 0 to 1: give those, or class numbers; {NO_REGRESSION}"
        )


def _check_classes(labels: Tensor, classes: Tensor, count: int, ignore_index: int | None) -> None:
    if labels.is_floating_point():
        whole = labels.isfinite() & (labels == labels.round())
        if not whole.all():
            raise UserError(
                f"the label {labels[~whole][0].item():g} is not a whole number; give class numbers from 0 to "
                f"{count - 1}, or {count} probabilities for each; {NO_REGRESSION}"
            )
    outside = (classes < 0) | (classes >= count)
    if ignore_index is not None:
        outside &= classes != ignore_index
    if outside.any():
        ignored = "" if ignore_index is None else f", or {ignore_index} to ignore a label"
        raise UserError(
            f"the label {classes[outside][0].item()} is out of range: the model has {count} outputs; expected 0 to "
            f"{count - 1}{ignored}; renumber the labels, or give the model one output per class"
        )
