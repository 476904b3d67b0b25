"""Checks a user's labels against the model's scores, and converts them to what `F.cross_entropy` takes.

scores (n, classes, ...)    labels (n, ...) or (n, 1, ...), whole numbers of any dtype   -> class indices, int64
                            labels of the scores' shape, floating                        -> probabilities, float32

Labels on a GPU are checked on that GPU. While a program runs, the host reads the result later (`LateChecks`).
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.models.dtypes import dtype_name
from pipeline.torch_internals import is_fake

IGNORE_INDEX = -100  # the default of F.cross_entropy
PREDICTED = 2  # the bit of BERT's input mask that marks a position with a label; 1 marks attention
ROUNDING = 1e-2  # a probability may be outside [0, 1] by this much: bfloat16 has three digits
NO_REGRESSION = "the loss is cross entropy, which is not suitable for regression"

_thread = threading.local()  # `take_check`: the function that takes over this thread's checks


class LabelCheck(NamedTuple):
    """A check of labels on a GPU. If the scalar `has_failed` is true, `explain(labels)` raises."""

    has_failed: Tensor
    labels: Tensor
    explain: Callable[[Tensor], None]


class _PendingCheck(NamedTuple):
    """A check whose `has_failed` is in host memory once the event is complete."""

    event: Any
    check: LabelCheck


@contextmanager
def _taking_checks(take: Callable[[LabelCheck], None]) -> Iterator[None]:
    earlier = getattr(_thread, "take_check", None)
    _thread.take_check = take
    try:
        yield
    finally:
        _thread.take_check = earlier


@contextmanager
def listed_checks() -> Iterator[list[LabelCheck]]:
    """Only list this thread's checks on a GPU during the body, as the capture of a CUDA graph requires."""
    checks: list[LabelCheck] = []
    with _taking_checks(checks.append):
        yield checks


def submit_check(check: LabelCheck) -> None:
    """Hand a check to whatever has taken over this thread's; otherwise wait for its result."""
    take = getattr(_thread, "take_check", None)
    if take is not None:
        take(check)
    elif check.has_failed:
        check.explain(check.labels)


class LateChecks:
    """Checks of labels on a GPU, whose results the host reads when they are ready, in place of waiting for each.

    Args:
        wait: waits for a CUDA event.
    """

    def __init__(self, wait: Callable[[Any], object]) -> None:
        self._wait = wait
        self._pending: deque[_PendingCheck] = deque()

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Take over the checks of this thread during the body, and finish them at its end.

        Raises:
            UserError: a label is invalid; raised by a later check in the body, or at the body's end.
        """
        try:
            with _taking_checks(self.add):
                yield
            if self._pending and not self._pending[-1].event.query():
                self._wait(self._pending[-1].event)
            while self._pending:
                self._finish_oldest()
        finally:
            self._pending.clear()

    def add(self, check: LabelCheck) -> None:
        """Have a check finished later."""
        while self._pending and self._pending[0].event.query():
            self._finish_oldest()
        has_failed = torch.zeros((), dtype=torch.bool, device="cpu", pin_memory=True)
        has_failed.copy_(check.has_failed, non_blocking=True)
        event = torch.cuda.current_stream(check.labels.device).record_event()
        self._pending.append(_PendingCheck(event, check._replace(has_failed=has_failed)))

    def _finish_oldest(self) -> None:
        has_failed, labels, explain = self._pending.popleft().check
        if has_failed:
            explain(labels)


def first_positions(is_chosen: Tensor, count: int) -> Tensor:
    """Return each row's chosen positions in ascending order, padded to `count` with other positions.

    The shapes are (batch, seq) -> (batch, count), whatever the values, so the host need not wait for a GPU.
    """
    return (~is_chosen).byte().argsort(dim=1, stable=True)[:, :count]


def as_targets(labels: Tensor, scores: Tensor, *, ignore_index: int | None, check_values: bool = True) -> Tensor:
    """Convert labels to class indices (int64) or probabilities (float32) that fit these scores.

    Args:
        check_values: also validate the labels' values, which waits for their device outside `LateChecks`.

    Raises:
        UserError: the model has only one output, or the labels are neither class indices nor probabilities.
    """
    if scores.dim() < 2 or scores.shape[1] < 2:
        raise UserError(
            f"the model returns scores of shape {tuple(scores.shape)}, one output per sample; expected (batch, "
            f"classes), so give the model one output per class (2 for binary classification); {NO_REGRESSION}"
        )
    check_values = check_values and labels.numel() > 0 and not any(map(_has_no_values, (labels, scores)))
    is_late = check_values and labels.is_cuda and getattr(_thread, "take_check", None) is not None
    if labels.is_floating_point() and labels.shape == scores.shape:
        if is_late:
            submit_check(LabelCheck(~_is_probability(labels).all(), labels, _check_probabilities))
        elif check_values:
            _check_probabilities(labels)
        return labels.float()
    shape = (scores.shape[0], *scores.shape[2:])
    if labels.shape not in (shape, (shape[0], 1, *shape[1:])):
        raise UserError(_wrong_shape(labels, scores, shape))
    classes = labels.long()
    count = scores.shape[1]
    if is_late:
        is_invalid = _is_outside(classes, count, ignore_index)
        if labels.is_floating_point():
            is_invalid |= ~_is_whole(labels)
        submit_check(LabelCheck(is_invalid.any(), labels, partial(_check_classes, count, ignore_index)))
        classes = classes.masked_fill(is_invalid, 0)  # the loss's kernel would abort the process, and name no label
    elif check_values:
        _check_classes(count, ignore_index, labels)
    return classes.reshape(shape)


def _has_no_values(tensor: Tensor) -> bool:
    """Return whether this is a meta or fake tensor, as used when memory is estimated."""
    return tensor.is_meta or (type(tensor) is not Tensor and is_fake(tensor))


def _wrong_shape(labels: Tensor, scores: Tensor, expected: tuple[int, ...]) -> str:
    remedy = "change the labels or the model's last layer"
    if labels.shape == scores.shape:
        remedy = "convert one-hot labels with .float()"
    elif labels.shape == scores.shape[:-1]:
        remedy = (
            "classes belong in dimension 1 of the scores: end the model with .movedim(-1, 1); "
            "or, if the data set or stream yields whole batches, make it yield single samples"
        )
    return (
        f"labels of shape {tuple(labels.shape)} ({dtype_name(labels.dtype)}) do not match scores of shape "
        f"{tuple(scores.shape)}; expected class indices of shape {expected}, or floating-point probabilities with the "
        f"scores' shape; {remedy}"
    )


def _is_probability(labels: Tensor) -> Tensor:
    return (labels >= -ROUNDING) & (labels <= 1 + ROUNDING)


def _is_whole(labels: Tensor) -> Tensor:
    return labels.isfinite() & (labels == labels.round())


def _is_outside(classes: Tensor, count: int, ignore_index: int | None) -> Tensor:
    outside = (classes < 0) | (classes >= count)
    if ignore_index is not None:
        outside &= classes != ignore_index
    return outside


def _check_probabilities(labels: Tensor) -> None:
    valid = _is_probability(labels)
    if not valid.all():
        raise UserError(
            f"a label has the value {labels[~valid][0].item():g}, but floating-point labels with the scores' shape "
            f"must be probabilities, from 0 to 1; use probabilities or class indices; {NO_REGRESSION}"
        )


def _check_classes(count: int, ignore_index: int | None, labels: Tensor) -> None:
    if labels.is_floating_point():
        whole = _is_whole(labels)
        if not whole.all():
            raise UserError(
                f"the label {labels[~whole][0].item():g} is not a whole number; "
                f"use class indices from 0 to {count - 1}, or {count} probabilities per sample; {NO_REGRESSION}"
            )
    classes = labels.long()
    outside = _is_outside(classes, count, ignore_index)
    if outside.any():
        ignored = "" if ignore_index is None else f", or {ignore_index} to ignore a label"
        raise UserError(
            f"the label {classes[outside][0].item()} is out of range: the model has {count} outputs; expected 0 to "
            f"{count - 1}{ignored}; renumber the labels, or give the model one output per class"
        )
