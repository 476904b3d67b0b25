"""Convert between a user's batch and the flat tensors that the first stage takes, and call the user's loss."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.boundary import Tensors
from pipeline.models.labels import IGNORE_INDEX, as_targets

Loss = Callable[[Any, Any], Any]  # (model, batch) -> a scalar mean, or (that, {name: mean})
_TENSOR = object()
_LABEL_KEYS = ("label", "labels")


class BatchFormat:
    """The structure of the example batch: nested dicts, tuples and lists of tensors and constants.

    Attributes:
        example: the example's tensors.
    """

    def __init__(self, example: Any) -> None:
        found: list[Tensor] = []
        self._structure = _structure_of(example, found)
        if not found:
            raise UserError(
                f"the example is {example!r:.60}; give a batch of tensors, such as a dict or (input, label)"
            )
        self.example: Tensors = tuple(tensor.detach().cpu() for tensor in found)

    def flatten(self, batch: Any) -> Tensors:
        """Return a batch's tensors in the order of the example's.

        Raises:
            UserError: it has other keys or constants than the example.
        """
        found: list[Tensor] = []
        structure = _structure_of(batch, found)
        if structure != self._structure:
            raise UserError(
                f"a batch is {_shown(structure)}, but the first was {_shown(self._structure)}; give `collate` a "
                "function that returns the same keys every time, with tensors for all values that change"
            )
        return tuple(found)

    def unflatten(self, tensors: Tensors) -> Any:
        """Return the batch of these tensors."""
        return _filled(self._structure, iter(tensors))

    def sample(self, size: int) -> Tensors:
        """Return the example with its samples repeated to `size`, or to a multiple of it if it cannot be split."""
        sizes = [len(tensor) for tensor in self.example if tensor.dim()]
        if len(set(sizes)) == 1:
            rows = [index % sizes[0] for index in range(size)]
            return tuple(tensor[rows] if tensor.dim() else tensor.clone() for tensor in self.example)
        times = -(-size // min(sizes, default=1))  # for example the flattened patches of all images
        return tuple(torch.cat([tensor] * times) if tensor.dim() else tensor.clone() for tensor in self.example)


def _structure_of(value: Any, found: list[Tensor]) -> Any:
    if isinstance(value, Tensor):
        found.append(value)
        return _TENSOR
    if isinstance(value, Mapping):
        sorted_items = {key: _structure_of(value[key], found) for key in sorted(value, key=str)}
        return {key: sorted_items[key] for key in value}
    if isinstance(value, tuple | list):
        items = [_structure_of(each, found) for each in value]
        return type(value)(*items) if hasattr(value, "_make") else tuple(items)
    return value


def _filled(structure: Any, tensors: Iterator[Tensor]) -> Any:
    if isinstance(structure, dict):
        sorted_items = {key: _filled(structure[key], tensors) for key in sorted(structure, key=str)}
        return {key: sorted_items[key] for key in structure}
    if isinstance(structure, tuple):
        items = [_filled(each, tensors) for each in structure]
        return type(structure)(*items) if hasattr(structure, "_make") else tuple(items)
    return next(tensors) if structure is _TENSOR else structure


def _shown(structure: Any) -> str:
    return repr(structure).replace(repr(_TENSOR), "tensor")[:200]


def input_and_label(model: nn.Module, batch: Any) -> tuple[Any, Any] | None:
    """Return (input, label) of a pair, or of a dict of one input and a label that the model does not take as keys."""
    if not isinstance(batch, Mapping):
        return (batch[0], batch[1]) if isinstance(batch, tuple | list) and len(batch) == 2 else None
    label = next((key for key in _LABEL_KEYS if key in batch), None)
    parameters = inspect.signature(model.forward).parameters
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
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
                f"the model returns a {type(output).__name__}, not scores; give loss=(model, batch) -> loss"
            )
        return F.cross_entropy(scores.float(), as_targets(pair[1], scores, ignore_index=IGNORE_INDEX))
    if not isinstance(batch, Mapping):
        raise UserError("a batch is neither a dict nor (input, label); give loss=, a function (model, batch) -> loss")
    output = model(**batch)
    loss: Tensor | None = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    if loss is None:
        raise UserError(
            f"the model returns no `loss` for a batch of {', '.join(batch)}; add `labels` to the batch, or give loss=, "
            "a function (model, batch) -> loss"
        )
    return loss


def loss_and_metrics(result: Any) -> tuple[Tensor, dict[str, Tensor]]:
    """Split the result of a loss function into the loss and its further values, all scalar tensors.

    Raises:
        UserError: it is something else.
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
