"""Convert between a user's batch and the flat tensors that the first stage takes, and call the user's loss."""

import copy
import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline.core.host_data import is_host_data
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.models.boundary import Tensors, from_host_data, to_host_data
from pipeline.models.labels import IGNORE_INDEX, as_targets
from pipeline.models.nested import Node
from pipeline.models.replay.rows import LONGEST_SHAPE, Rows
from pipeline.models.replay.structure import Described, Known, rebuild

Loss = Callable[[Any, Any], Any]  # (model, batch) -> a scalar mean, or (loss, {name: mean})
_LABEL_KEYS = ("label", "labels")


class NoLoss(UserError):
    """The model returns no loss for a batch."""


class FlatBatch(NamedTuple):
    """A batch's structure, and the path and the value of each of its tensors; see `Described`."""

    tree: Node
    paths: list[str]
    tensors: Tensors


def _no_batch(size: int) -> None:
    return None


class BatchFormat:
    """Converts batches to flat tensors and back.

    A batch whose structure, such as the length of a list or a number, differs from the example's is followed by one
    more tensor, which describes it as host data.

    Attributes:
        example: the example's tensors.
    """

    def __init__(self, example: Any) -> None:
        self._known = Known()
        described = Described(example, self._known)
        self._known.learning = False
        if not described.tensors:
            raise UserError(
                f"the example {example!r:.60} has no tensors; pass a batch of tensors, such as a dict or (input, label)"
            )
        self.example: Tensors = tuple(tensor.detach().cpu() for tensor in described.tensors)
        self._tree = described.tree
        self._paths = described.paths
        self._text = json.dumps(described.tree)  # unlike the tree, the text distinguishes 1 from 1.0 and True
        self._read: Callable[[int], Any] = _no_batch
        self._singles: Callable[[], Iterable[Any]] = tuple
        self._samples: dict[int, Tensors] = {}
        self._longest: int | None = None

    def with_samples(self, read: Callable[[int], Any], singles: Callable[[], Iterable[Any]] = tuple) -> BatchFormat:
        """Return this format with sources of real batches.

        Args:
            read: size -> a batch for `sample`, or None if there is none of that size.
            singles: yields batches of one sample from all over the data, for `longest`.
        """
        twin = copy.copy(self)
        twin._read = read
        twin._singles = singles
        twin._samples = {}
        twin._longest = None
        return twin

    def without_samples(self) -> BatchFormat:
        """Return this format without a data set behind it."""
        return self.with_samples(_no_batch)

    @property
    def longest(self) -> int:
        """The number of elements in the longest probed sample, to which a micro-batch may be padded; 0 if unknown."""
        if self._longest is None:
            self._longest = 0
            with suppress(Exception):  # training reports what cannot be read, and `collate` may need several samples
                self._longest = max((count_elements(self.flatten(single)) for single in self._singles()), default=0)
        return self._longest

    def form(self) -> list[str]:
        """Return what batches of any size have in common: the path, dtype and number of dimensions of each tensor."""
        tensors = zip(self._paths, self.example, strict=True)
        return sorted({f"{path} {tensor.dtype} {tensor.dim()}" for path, tensor in tensors})

    def flatten(self, batch: Any, *, any_form: bool = False) -> Tensors:
        """Return a batch's tensors, and its structure unless that is the example's.

        Args:
            any_form: accept a batch that has no tensor where the example has one.

        Raises:
            UserError: the batch is of another kind than the example, or holds a value that cannot be described.
        """
        described = Described(batch, self._known)
        if json.dumps(described.tree) == self._text:
            return tuple(described.tensors)
        if not any_form and set(described.paths).isdisjoint(self._paths):
            raise UserError(
                f"a batch has {_shown(described.paths)}, but the first had {_shown(self._paths)}; "
                "all batches must have the same structure"
            )
        return (*described.tensors, to_host_data([described.tree, described.paths]))

    def unflatten(self, tensors: Tensors) -> Any:
        """The inverse of `flatten`."""
        flat = self.parse(tensors)
        return self.build(flat.tree, flat.tensors)

    def parse(self, tensors: Tensors) -> FlatBatch:
        """Separate a result of `flatten` into the batch's structure and its tensors."""
        if is_host_data(tensors[-1]):
            tree, paths = from_host_data(tensors[-1])
            return FlatBatch(tree, paths, tensors[:-1])
        return FlatBatch(self._tree, self._paths, tensors)

    def build(self, tree: Node, tensors: Tensors) -> Any:
        """Return the batch of this structure and these tensors."""
        return rebuild(tree, tensors.__getitem__, self._known)

    def sample(self, size: int) -> Tensors:
        """Return a flat batch of `size` samples on the CPU, the same at every call.

        Without real data, the example's samples are repeated; if they cannot be separated, the example is returned.
        """
        if size not in self._samples:
            real = self._read(size)
            flat = self._repeated(size) if real is None else self.flatten(real)
            self._samples[size] = tuple(tensor.detach().cpu() for tensor in flat)
        return tuple(tensor.clone() for tensor in self._samples[size])

    def _repeated(self, size: int) -> Tensors:
        rows = Rows(self.unflatten(self.example))
        samples = rows.samples()
        if samples is None or not samples.divisible or not samples.size:
            return self.example
        if samples.size > LONGEST_SHAPE and any(tensor.shape == (samples.size,) * 2 for tensor in self.example):
            return self.example  # the rows may be nodes, and the square tensor their adjacency matrix
        return self.flatten(rows.select(samples.size, [index % samples.size for index in range(size)]))


def count_elements(batch: Tensors) -> int:
    """Return the number of elements in a flat batch, without its description."""
    return sum(tensor.numel() for tensor in batch if not is_host_data(tensor))


def _shown(paths: list[str]) -> str:
    return f"tensors at {', '.join(f'batch{path}' for path in dict.fromkeys(paths)):.100}" if paths else "no tensors"


def input_and_label(model: nn.Module, batch: Any) -> tuple[Any, Any] | None:
    """Return (input, label) of a pair, or of a dict of one input and a label that the model does not take as keys."""
    if not isinstance(batch, Mapping):
        return (batch[0], batch[1]) if isinstance(batch, tuple | list) and len(batch) == 2 else None
    label = next((key for key in _LABEL_KEYS if key in batch), None)
    parameters = signature_of(model.forward).parameters
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    if len(batch) != 2 or label is None or label in parameters or (takes_any and label == "labels"):
        return None
    return next(value for key, value in batch.items() if key != label), batch[label]


def default_loss(model: nn.Module, batch: Any) -> Tensor:
    """Return `model(**batch).loss` for a dict, and the cross-entropy for (input, label)."""
    pair = input_and_label(model, batch)
    if pair is not None:
        output = model(pair[0])
        scores = output if isinstance(output, Tensor) else getattr(output, "logits", output)
        if not isinstance(scores, Tensor):
            raise UserError(
                f"the model returns a {type(output).__name__}, not logits; "
                "pass loss=, a function (model, batch) -> loss"
            )
        return F.cross_entropy(scores.float(), as_targets(pair[1], scores, ignore_index=IGNORE_INDEX))
    if not isinstance(batch, Mapping):
        raise UserError("a batch is neither a dict nor (input, label); pass loss=, a function (model, batch) -> loss")
    try:
        output = model(**batch)
    except ValueError as error:
        if "no padding token is defined" not in str(error):  # an error of transformers' decoders that classify texts
            raise
        raise UserError(
            "the model finds the end of each text using config.pad_token_id, which is None; set "
            "model.config.pad_token_id to tokenizer.pad_token_id (or eos_token_id if there is no pad token)"
        ) from error
    loss: Tensor | None = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    if loss is None:
        raise NoLoss(
            f"the model returns no `loss` for a batch with the keys {', '.join(batch)}; "
            "add `labels` to the batch, or pass loss=, a function (model, batch) -> loss"
        )
    return loss


def check_loss(loss: object) -> None:
    """Raise `UserError` unless `loss` is None or can be called as loss(model, batch)."""
    if loss is None:
        return
    expected = "expected a function (model, batch) -> mean loss"
    if isinstance(loss, type) or not callable(loss):
        raise UserError(f"loss is a {type(loss).__name__}; {expected}")
    function = loss.func if isinstance(loss, partial) else loss
    name = getattr(function, "__name__", type(function).__name__)
    if getattr(function, "__module__", None) in (F.__name__, nn.MSELoss.__module__):
        raise UserError(
            f"loss={name} takes (output, target); {expected}, such as lambda model, batch: "
            "criterion(model(batch[0]), batch[1])"
        )
    try:
        signature_of(loss, follow_wrapped=False).bind("model", "batch")
    except ValueError:  # a built-in function may have no signature
        return
    except TypeError as error:
        raise UserError(f"loss={name}: {error}; {expected}") from None


def loss_and_metrics(result: Any) -> tuple[Tensor, dict[str, Tensor]]:
    """Split the result of a loss function into the loss and its further values, all scalar tensors.

    Raises:
        UserError: the result has another form.
    """
    has_metrics = isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping)
    loss, metrics = result if has_metrics else (result, {})
    if not isinstance(loss, Tensor) or loss.numel() != 1 or not loss.is_floating_point():
        shown = f"a {loss.dtype} tensor of shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else f"{loss!r:.60}"
        raise UserError(f"the loss function returns {shown}; return a scalar mean, or (loss, {{name: mean}})")
    values = {name: torch.as_tensor(value, device=loss.device).detach().float() for name, value in metrics.items()}
    for name, value in values.items():
        if value.numel() != 1:
            raise UserError(f"the loss function's {name!r} has shape {tuple(value.shape)}; return a scalar mean")
    return loss.reshape(()), {name: value.reshape(()) for name, value in values.items()}
