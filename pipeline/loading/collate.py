"""Collate a user's samples into a batch of tensors: by stacking them, or by the user's own function."""

from __future__ import annotations

import copy
import inspect
from collections import UserDict
from collections.abc import Callable, Mapping, Sequence
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.loader import check_same_shapes

logger = get_logger(__name__, rank_zero_only=True)

Collate = Callable[[list[Any]], Any]

_READ_BY_COLLATORS = frozenset({"label", "labels", "label_ids", "special_tokens_mask", "offset_mapping", "chinese_ref"})
_PASSED_ON = frozenset({"shift_labels", "token_type_ids", "position_ids"})  # read by transformers' models from **kwargs


class Collator:
    """Turns samples into a batch.

    Text columns cannot be stacked. They are left out, unless the user's own function may need them. A collator of
    transformers also does not get the columns that `model` does not take, as under Trainer.

    Args:
        collate: the user's function; None stacks the samples and never pads them.
        model: a model that computes its own loss. If it takes `labels`, a column `label` is passed under that name.
        label_names: further columns to keep.
    """

    def __init__(
        self, collate: Collate | None, model: nn.Module | None = None, label_names: Sequence[str] | None = None
    ) -> None:
        if collate is not None and not callable(collate):
            raise UserError(f"collate is {collate!r:.60}; give a function from a list of samples to a batch")
        of_transformers = (getattr(collate, "__module__", None) or "").startswith("transformers.")
        self._model, self._columns = model, _columns_taken(model) if of_transformers and model is not None else None
        self._label_names, self._has_named_columns = label_names or (), False
        self._drops_text = collate is None or of_transformers
        self._collate = _with_global_generator(collate) if of_transformers else collate
        parameters = () if model is None else inspect.signature(model.forward).parameters
        self._renames_label = "labels" in parameters and "label" not in parameters

    def with_function(self, collate: Collate | None) -> Collator:
        """Return the collator for a data set that may have a function of its own."""
        return self if collate is None else Collator(collate, self._model, self._label_names)

    def __call__(self, samples: Sequence[Any], indices: Sequence[int]) -> Any:
        """Return the batch of `samples`, whose `indices` in the data set are named in errors."""
        rows = [self._row(sample) for sample in samples]
        return self.finish(stack_samples(rows, indices) if self._collate is None else self._collate(rows))

    def finish(self, batch: Any) -> Any:
        """Return a collated batch as the loss takes it: with tensors for NumPy arrays, and the model's label key."""
        batch = _with_tensors(batch)
        if self._renames_label and isinstance(batch, Mapping) and "label" in batch and "labels" not in batch:
            return _mapping_like(batch, {"labels" if key == "label" else key: value for key, value in batch.items()})
        return batch

    def _row(self, sample: Any) -> Any:
        if not isinstance(sample, Mapping):
            return sample
        if not self._drops_text or all(map(_is_text, sample.values())):
            return copy.copy(sample)  # collators pop keys
        row = {key: value for key, value in sample.items() if not _is_text(value)}
        if self._columns is None or not row.keys() & self._columns - _READ_BY_COLLATORS:
            return row
        if (
            unused := [key for key in row if key not in self._columns and key not in self._label_names]
        ) and not self._has_named_columns:
            self._has_named_columns = True
            logger.info(
                f"columns that {type(self._model).__name__} does not take are left out: {', '.join(map(str, unused))}"
            )
        return {key: value for key, value in row.items() if key not in unused}


def _columns_taken(model: Any) -> frozenset[str] | None:
    """Return the columns that a model or its collator reads; None if its forward may pass any on to another."""
    model = getattr(model, "_orig_mod", model)  # of torch.compile
    model = model.get_base_model() if hasattr(type(model), "get_base_model") else model  # of peft
    parameters = inspect.signature(model.forward).parameters
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    if takes_any and not type(model).forward.__module__.startswith("transformers."):
        return None
    return _READ_BY_COLLATORS.union(parameters, _PASSED_ON if takes_any else ())


def _with_global_generator(collate: Any) -> Any:
    """Return a collator of transformers without its own generator, whose state would differ between the stages."""
    if getattr(collate, "seed", None) is None or not hasattr(collate, "generator"):
        return collate
    twin = copy.copy(collate)
    twin.seed = twin.generator = None
    return twin


def _is_text(value: Any) -> bool:
    return isinstance(value, str) or (isinstance(value, list) and bool(value) and _is_text(value[0]))


def _with_tensors(batch: Any) -> Any:
    """Convert the NumPy arrays in a batch's mappings, lists and tuples to tensors."""
    if isinstance(batch, Mapping):
        items = {key: _with_tensors(value) for key, value in batch.items()}
        return batch if all(items[key] is batch[key] for key in items) else _mapping_like(batch, items)
    if isinstance(batch, tuple | list):
        values = [_with_tensors(each) for each in batch]
        if all(new is old for new, old in zip(values, batch, strict=True)):
            return batch
        return values if isinstance(batch, list) else _sequence_like(batch, values)
    return torch.as_tensor(batch) if isinstance(batch, np.ndarray) and batch.dtype.kind in "biufc" else batch


def _mapping_like(original: Mapping[Any, Any], items: dict[Any, Any]) -> Any:
    if not isinstance(original, dict | UserDict):
        return items
    made = copy.copy(original)
    made.clear()
    for key, value in items.items():
        made[key] = value
    return made


def _sequence_like(original: Any, items: list[Any]) -> Any:
    return type(original)(*items) if hasattr(original, "_make") else tuple(items)


def stack_samples(samples: Sequence[Any], indices: Sequence[int], where: str = "") -> Any:
    """Stack samples as torch's `default_collate` does, except that a list of numbers is one tensor.

    Raises:
        UserError: the samples differ in keys or shapes, or hold something other than numbers.
    """
    first = samples[0]
    for index, sample in zip(indices, samples, strict=True):
        if _outline(sample) != _outline(first):
            raise UserError(
                f"sample {indices[0]}{where} is {_outline(first)}, but sample {index}{where} is {_outline(sample)}; "
                "give samples of one form, or collate=, a function from a list of samples to a batch"
            )
    if first is None:
        return None
    if isinstance(first, Mapping):
        return {key: stack_samples([each[key] for each in samples], indices, f"{where}[{key!r}]") for key in first}
    if isinstance(first, tuple | list) and not is_numbers(first):
        parts = [stack_samples([each[n] for each in samples], indices, f"{where}[{n}]") for n in range(len(first))]
        return _sequence_like(first, parts)
    tensors = [_as_tensor(sample, f"sample {index}{where}") for index, sample in zip(indices, samples, strict=True)]
    check_same_shapes(tensors, indices, where)
    return torch.stack(tensors)


def _outline(value: Any) -> str:
    if isinstance(value, Mapping):
        return f"a dict of {', '.join(sorted(map(str, value)))}"
    if isinstance(value, tuple | list) and not is_numbers(value):
        return f"a sequence of {len(value)}"
    return "None" if value is None else "a value"


def is_numbers(value: Any) -> bool:
    """Whether this is a list of numbers, or of such lists, as Hugging Face's data sets return a tensor."""
    return isinstance(value, list) and all(
        isinstance(each, Number) or is_numbers(each) for each in value[:1] + value[-1:]
    )


def _as_tensor(value: Any, name: str) -> Tensor:
    try:
        return torch.as_tensor(value)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UserError(
            f"{name} is a {type(value).__name__} that cannot become a tensor ({value!r:.40}); convert it in the data "
            "set, or give collate=, a function from a list of samples to a batch of tensors"
        ) from error
