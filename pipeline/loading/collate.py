"""Collate a user's samples into a batch of tensors: by padding and stacking them, or by the user's own function."""

import copy
from collections import OrderedDict, UserDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import is_dataclass
from numbers import Number
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import get_worker_info

from pipeline.core.log import get_logger
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.loading.columns import (
    READ_BY_COLLATORS,
    check_classes,
    class_count,
    columns_taken,
    is_text,
    not_encoded,
    transformers_model,
)
from pipeline.loading.loader import check_same_shapes
from pipeline.loading.padding import Padding, tokenizer_of
from pipeline.models.python_state import GENERATORS, Reachable

logger = get_logger(__name__, rank_zero_only=True)

Collate = Callable[[list[Any]], Any]

COPIED_BYTES = 16 << 20  # largest array that is copied in a trial's sample; a larger one may be a mapped file
_LET_HETURUN_PAD = (
    "pass processing_class=tokenizer instead of collate=, so that heturun pads the encoded texts and their labels"
)


class Collator:
    """Turns samples into a batch.

    Text columns cannot be stacked. They are left out, unless the user's own function may need them. A collator of
    transformers also does not get the columns that `model` does not take, as under Trainer.

    Args:
        collate: the user's function; None stacks the samples.
        model: a model that computes its own loss. If it takes `labels`, a column `label` is passed under that name.
        label_names: further columns to keep.
        processing_class: a tokenizer or a processor. With a tokenizer, encoded texts are padded before stacking.
        is_final: whether batches must fit the model as they are; a user's loop may still change them.

    Attributes:
        text_columns, unused_columns: the columns of each kind that have been left out so far.
    """

    _padding: Padding | None

    def __init__(
        self,
        collate: Collate | None,
        model: nn.Module | None = None,
        label_names: Sequence[str] | None = None,
        *,
        processing_class: Any = None,
        is_final: bool = False,
    ) -> None:
        self._use(collate)
        self._model_name = type(model).__name__  # keep no model: a loader process may get this collator as a pickle
        self._label_names = label_names or ()
        self._is_final = is_final
        self._classes = class_count(model) if is_final else None

        parameters = () if model is None else signature_of(model.forward).parameters
        self._renames_label = "labels" in parameters and "label" not in parameters
        self._columns = None if model is None else columns_taken(model)
        self._takes_tokens = getattr(transformers_model(model), "main_input_name", None) == "input_ids"

        tokenizer = tokenizer_of(processing_class)
        if collate is None and tokenizer is not None:
            self._padding = Padding(tokenizer, model, self._label_names)

    def _use(self, collate: Collate | None) -> None:
        if collate is not None and not callable(collate):
            raise UserError(f"collate={collate!r:.60} is not callable; pass a function that batches a list of samples")
        self._is_of_transformers = (getattr(collate, "__module__", None) or "").startswith("transformers.")
        if self._is_of_transformers and tokenizer_of(collate) is collate:
            raise UserError(f"collate is a tokenizer, which expects texts rather than samples; {_LET_HETURUN_PAD}")
        self._collate = _with_global_generator(collate) if self._is_of_transformers else collate
        self._padding = None
        self.text_columns: list[str] = []
        self.unused_columns: list[str] = []

    @property
    def has_function(self) -> bool:
        """Whether the user has given a `collate`."""
        return self._collate is not None

    @property
    def has_users_function(self) -> bool:
        """Whether that function is not one of transformers', which pad and mask each sample by itself."""
        return self.has_function and not self._is_of_transformers

    def own_generators(self) -> dict[str, Any]:
        """Return, by name, the random generators that the user's function refers to."""
        holders = Reachable(None, {"collate": self._collate}).holders
        return {name: holder for name, holder in holders.items() if isinstance(holder, GENERATORS)}

    def with_function(self, collate: Collate | None) -> Collator:
        """Return the collator for a data set that may have a function of its own."""
        if collate is None:
            return self
        twin = copy.copy(self)
        twin._use(collate)
        return twin

    def without_padding(self) -> Collator:
        """Return a collator that refuses the samples that this collator would pad."""
        twin = copy.copy(self)
        twin._padding = None
        return twin

    def __call__(self, samples: Sequence[Any], indices: Sequence[int]) -> Any:
        """Return the batch of `samples`, whose `indices` in the data set are named in errors."""
        rows = [self._row(sample) for sample in samples]
        if self._collate is None:
            batch = self._stack(rows, indices)
        elif self._is_of_transformers:
            batch = _call_transformers_collator(self._collate, rows)
        else:
            batch = self._collate(rows)
        return self._checked(batch)

    def of_whole(self, batch: Any) -> Any:
        """Return the batch, given what a data set's `__getitems__` has returned in place of a list of samples."""
        return self._checked(batch if self._collate is None else self._collate(batch))

    def _checked(self, batch: Any) -> Any:
        batch = self.finish(batch)
        if self._classes is not None:
            check_classes(batch, self._classes)
        return batch

    def finish(self, batch: Any) -> Any:
        """Return a collated batch as the loss takes it: with tensors for NumPy arrays, and the model's label key."""
        batch = _with_tensors(batch)
        if self._renames_label and isinstance(batch, Mapping) and "label" in batch and "labels" not in batch:
            return mapping_like(batch, {"labels" if key == "label" else key: value for key, value in batch.items()})
        return batch

    def _stack(self, rows: Sequence[Any], indices: Sequence[int]) -> Any:
        have_same_keys = all(isinstance(row, Mapping) and row.keys() == rows[0].keys() for row in rows)
        if self._padding is None or not have_same_keys:
            return stack_samples(rows, indices)
        rows = self._padding(rows)
        unused = self._unused_columns(rows[0])
        batch = {}
        for key in rows[0]:
            try:
                batch[key] = stack_samples([row[key] for row in rows], indices, f"[{key!r}]")
            except UserError:
                # Encoded data often keep their source, such as chat messages or a tag per word.
                if key not in unused and key != "offset_mapping":
                    raise
                self.note_left_out(unused=[key])
        return batch

    def _row(self, sample: Any) -> Any:
        """Return a copy of a sample, since collators pop keys, without the columns that are left out."""
        if not isinstance(sample, Mapping):
            return sample
        if self._collate is not None and not self._is_of_transformers:
            return copy.copy(sample)

        text_columns = [str(key) for key, value in sample.items() if is_text(value)]
        row = {key: value for key, value in sample.items() if not is_text(value)}
        if text_columns and self._takes_tokens and not self._has_inputs(row):
            has_only_labels = row.keys() <= READ_BY_COLLATORS
            if self._is_final or has_only_labels:
                raise not_encoded(text_columns)
        if not row:
            return copy.copy(sample)
        if text_columns:
            self.note_left_out(text=text_columns)
        if not self._is_of_transformers:
            return row

        unused = self._unused_columns(row)
        self.note_left_out(unused=unused)
        return {key: value for key, value in row.items() if key not in unused}

    def _has_inputs(self, row: Mapping[str, Any]) -> bool:
        """Return whether the model is known to take a column by its name, other than the labels."""
        return self._columns is not None and not row.keys().isdisjoint(self._columns - READ_BY_COLLATORS)

    def _unused_columns(self, row: Mapping[str, Any]) -> list[str]:
        if self._columns is None or not self._has_inputs(row):
            return []
        return [key for key in row if key not in self._columns and key not in self._label_names]

    def note_left_out(self, *, text: Sequence[str] = (), unused: Sequence[str] = ()) -> None:
        """Record columns that have been left out, here or in a loader process, and log the first unused columns."""
        self.text_columns += [column for column in text if column not in self.text_columns]
        if unused and not self.unused_columns:
            self.unused_columns += map(str, unused)
            if get_worker_info() is None:
                names = ", ".join(self.unused_columns)
                logger.info(f"ignoring columns that {self._model_name} does not accept: {names}")


def copy_of_sample(value: Any) -> Any:
    """Copy the containers and arrays of a sample. `deepcopy` would copy a whole tensor for the sake of one row."""
    if isinstance(value, Tensor):
        return value.clone() if value.numel() * value.element_size() <= COPIED_BYTES else value
    if isinstance(value, np.ndarray):
        return value.copy() if value.nbytes <= COPIED_BYTES else value
    if type(value) in (dict, OrderedDict, defaultdict) or isinstance(value, UserDict):
        return mapping_like(value, {key: copy_of_sample(item) for key, item in value.items()})
    if type(value) is list:
        return [item if isinstance(item, int | float) else copy_of_sample(item) for item in value]
    if type(value) is tuple or (isinstance(value, tuple) and hasattr(value, "_make")):
        return _sequence_like(value, [copy_of_sample(item) for item in value])
    if isinstance(value, SimpleNamespace) or (is_dataclass(value) and type(getattr(value, "__dict__", None)) is dict):
        twin = copy.copy(value)
        vars(twin).update(copy_of_sample(vars(value)))
        return twin
    return value


def _call_transformers_collator(collate: Collate, rows: list[Any]) -> Any:
    """Return the collator's batch; raise `UserError` where it fails to pad."""
    try:
        return collate(rows)
    except ValueError as error:
        name = getattr(collate, "__name__", type(collate).__name__)
        tokenizer = tokenizer_of(collate)
        if tokenizer is not None and tokenizer.pad_token is None:
            raise UserError(
                f"collate={name}: its tokenizer has no pad token; set tokenizer.pad_token = tokenizer.eos_token"
            ) from error
        shapes = {np.shape(row.get("labels", row.get("label"))) for row in rows if isinstance(row, Mapping)}
        if len(shapes) > 1:
            raise UserError(f"collate={name} fails on labels that differ in length; {_LET_HETURUN_PAD}") from error
        raise


def _with_global_generator(collate: Any) -> Any:
    """Return a collator of transformers without its own generator, whose state would differ between the stages."""
    if getattr(collate, "seed", None) is None or not hasattr(collate, "generator"):
        return collate
    twin = copy.copy(collate)
    twin.seed = twin.generator = None
    return twin


def _with_tensors(batch: Any) -> Any:
    """Convert the NumPy arrays in a batch's mappings, lists and tuples to tensors."""
    if isinstance(batch, Mapping):
        items = {key: _with_tensors(value) for key, value in batch.items()}
        return batch if all(items[key] is batch[key] for key in items) else mapping_like(batch, items)
    if isinstance(batch, tuple | list):
        values = [_with_tensors(element) for element in batch]
        if all(new is old for new, old in zip(values, batch, strict=True)):
            return batch
        return values if isinstance(batch, list) else _sequence_like(batch, values)
    return torch.as_tensor(batch) if isinstance(batch, np.ndarray) and batch.dtype.kind in "biufc" else batch


def mapping_like(original: Mapping[Any, Any], items: dict[Any, Any]) -> Any:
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
                "use samples of the same structure, or pass collate=, a function from a list of samples to a batch"
            )
    if first is None:
        return None
    if isinstance(first, Mapping):
        return {key: stack_samples([row[key] for row in samples], indices, f"{where}[{key!r}]") for key in first}
    if isinstance(first, tuple | list) and not is_numbers(first):
        parts = [stack_samples([row[n] for row in samples], indices, f"{where}[{n}]") for n in range(len(first))]
        return _sequence_like(first, parts)
    tensors = [_as_tensor(sample, f"sample {index}{where}") for index, sample in zip(indices, samples, strict=True)]
    check_same_shapes(tensors, indices, where)
    return torch.stack(tensors)


def _outline(value: Any) -> str:
    if isinstance(value, Mapping):
        return f"a dict with the keys {sorted(map(str, value))}"
    if isinstance(value, tuple | list) and not is_numbers(value):
        return f"a sequence of length {len(value)}"
    return "None" if value is None else "a single value"


def is_numbers(value: Any) -> bool:
    """Whether this is a list of numbers, or of such lists, as Hugging Face's data sets return a tensor."""
    return isinstance(value, list) and all(
        isinstance(element, Number) or is_numbers(element) for element in value[:1] + value[-1:]
    )


def _as_tensor(value: Any, name: str) -> Tensor:
    if isinstance(value, str):
        raise UserError(
            f"{name} is text ({value!r:.40}), which cannot be converted to a tensor; encode texts with a tokenizer and "
            "classes as numbers, or pass collate=, a function from a list of samples to a batch of tensors"
        )
    try:
        return torch.as_tensor(value)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UserError(
            f"{name} is a {type(value).__name__} that cannot be converted to a tensor ({value!r:.40}); "
            "convert it in the data set, or pass collate=, a function from a list of samples to a batch of tensors"
        ) from error
