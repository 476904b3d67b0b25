"""Record a model's outputs and the batch's labels while the loss function runs in an evaluation.

The outputs are the result of the loss function's first call of the model. For a batch without labels, the loss
function is abandoned as soon as that call returns. The conventions are those of transformers' Trainer.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import is_dataclass
from functools import partial
from numbers import Number
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.errors import UserError, one_line
from pipeline.models.boundary import Tensors, from_inputs
from pipeline.models.labels import IGNORE_INDEX
from pipeline.models.replay.batch import Loss
from pipeline.torch_internals import tree_flatten, tree_map_only, tree_unflatten

Preprocess = Callable[[Any, Any], Any]  # (logits, labels) -> what is kept of the logits
_NEVER_KEPT = ("loss", "cache", "past_key_values")
_OTHER_LABELS = ("start_positions", "end_positions", "y", "target", "targets")
_active: ContextVar[OutputRecorder | None] = ContextVar("output recorder", default=None)


class _Returned(BaseException):
    """Abandons a loss function whose call of the model has returned."""


class Labels:
    """Finds the labels in batches that are formed like `example`.

    Args:
        names: the labels' keys in a dict; by default the keys that contain "label", else `_OTHER_LABELS`. In a tuple
            the labels are the last item.
    """

    def __init__(self, example: Any, names: Sequence[str] | None = None) -> None:
        is_dict = isinstance(example, Mapping)
        self._keys = [key for key, value in example.items() if value is not None] if is_dict else []
        self._length = len(example) if isinstance(example, tuple | list) else 0
        label_keys = [key for key in self._keys if "label" in str(key) and key != "shift_labels"]
        self.names = list(names or label_keys or (key for key in _OTHER_LABELS if key in self._keys))

    def of(self, batch: Any) -> Any:
        """Return the labels of a batch that has them: one value, a tuple of several, or None if the loss needs none."""
        if isinstance(batch, Mapping):
            labels: Any = tuple(batch.get(name) for name in self.names)
            return from_inputs(labels) if labels else None
        return batch[-1] if self._length > 1 else None

    def are_missing(self, batch: Any) -> bool:
        """Return whether a batch lacks what the loss needs."""
        if isinstance(batch, Mapping):
            return (all if self.names else any)(batch.get(name) is None for name in self.names or self._keys)
        return isinstance(batch, tuple | list) and len(batch) < self._length

    def filled(self, batch: Any) -> Any:
        """Return a batch with None for its missing labels, so that the loss function can unpack it."""
        if isinstance(batch, MutableMapping):
            batch.update({name: batch.get(name) for name in self.names or self._keys})
            return batch
        return (*batch, *[None] * (self._length - len(batch))) if isinstance(batch, tuple | list) else batch


def active_recorder() -> OutputRecorder | None:
    """Return the recorder of the evaluation that this thread is running, if it has one."""
    return _active.get()


def outputs_are_needed() -> bool:
    """Return whether this thread runs an evaluation whose recorder `needs_outputs`."""
    recorder = active_recorder()
    return recorder is not None and recorder.needs_outputs


def with_recording(loss: Loss) -> Loss:
    """Return the function that a stage calls in place of `loss`."""
    recorder = active_recorder()
    return loss if recorder is None else partial(recorder.call, loss)


class OutputRecorder:
    """Collects the outputs and labels of micro-batches in host memory, on the last stage.

    Args:
        labels: None for hand-written blocks, whose outputs and labels are the arguments of the criterion.
        metrics: the names of the loss function's further values.
        ignored: keys of the model's result to leave out; by default its `config.keys_to_ignore_at_inference`.
        function: (model, batch) -> the outputs, to run in place of the loss function.
        keeps: false if only the loss is wanted, for batches that may have no labels.

    Attributes:
        has_loss: false once a batch had no labels.
        error: the first failure to record. It is kept and not raised, so that no stage is left waiting.
        needs_outputs: whether the last stage must have all that the model returns, and not only what the loss reads.
    """

    needs_outputs = True

    def __init__(
        self,
        labels: Labels | None,
        *,
        device: torch.device | str = "cpu",
        metrics: Sequence[str] = (),
        preprocess: Preprocess | None = None,
        ignored: Collection[str] | None = None,
        function: Loss | None = None,
        keeps: bool = True,
    ) -> None:
        self._labels = labels
        self._metrics = metrics
        self._preprocess = preprocess
        self._ignored = ignored
        self._function = function
        self._keeps = keeps
        self._newest: tuple[list[Any], Any] = [], None  # the outputs, if the model was called, and the labels
        self._device = device
        self._parts: list[tuple[Any, Any]] = []
        self.has_loss = True
        self.error: Exception | None = None

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the evaluation that this thread runs in the body; all stages do this."""
        token = _active.set(self)
        try:
            yield
        finally:
            _active.reset(token)

    def run_stage(self, run: Callable[[], Tensors], received: Tensors, *, is_last: bool) -> Tensors:
        """Return the result of a stage's forward, which has `received` these tensors from the stage before it."""
        return run()

    def call(self, loss: Loss, model: nn.Module, batch: Any) -> Any:
        """Run a loss function; return its result, or zeros if the batch has no labels."""
        assert self._labels is not None
        if self._function is not None:
            self._newest = [_plain(self._function(model, batch))], None
        elif self._labels.are_missing(batch):
            self._newest = [self._kept(model, unlabelled_output(loss, model, self._labels.filled(batch)))], None
        else:
            labels = self._labels.of(batch)  # read before the loss function, which may remove the labels
            with _first_output(model, stops=False) as outputs:
                result = loss(model, batch)
            self._newest = [self._kept(model, output) for output in outputs], labels
            return result
        self.has_loss = False
        return torch.zeros((), device=self._device), dict.fromkeys(self._metrics, 0.0)

    def _kept(self, model: nn.Module, output: Any) -> Any:
        """Return a model's result without its loss and its cache: one value, a tuple of several, or None."""
        output = _plain(output)
        ignored = self._ignored
        if ignored is None:
            ignored = getattr(getattr(model, "config", None), "keys_to_ignore_at_inference", None) or ()
        if isinstance(output, dict):
            values = [value for key, value in output.items() if key not in (*_NEVER_KEPT, *ignored)]
        else:
            values = list(output) if isinstance(output, tuple) else [output]
            values = values[1:] if values and isinstance(values[0], Tensor) and not values[0].dim() else values
        present = tuple(value for value in values if value is not None)
        return from_inputs(present) if present else None

    def end_microbatch(self, outputs: Tensors, targets: Tensors) -> None:
        """Keep the results of the forward that has just ended, given the arguments of the criterion."""
        predictions, labels = ([from_inputs(outputs)], from_inputs(targets)) if self._labels is None else self._newest
        self._newest = [], None
        if self.error is not None or not self._keeps:
            return
        try:
            if not predictions or predictions[0] is None:
                raise _no_outputs("returns only its loss" if predictions else "is never called by the loss function")
            logits = tree_map_only(Tensor, _widened, predictions[0])
            if self._preprocess is not None and self._function is None:
                logits = _plain(self._preprocess(logits, labels))
            part = tree_map_only(Tensor, lambda tensor: _widened(tensor).to("cpu", copy=True), (logits, _plain(labels)))
            self._parts.append(part if self._function else _with_tuples(part, len(targets[0])))
        except Exception as error:
            self.error = error

    def take(self) -> tuple[Any, Any] | None:
        """Return (outputs, labels) of all micro-batches; None if there were none, or if `error` is set."""
        parts = self._parts
        self._parts = []
        try:
            if parts and self.error is None:
                return parts[0] if self._function is not None else concatenated(parts)
        except UserError as error:
            self.error = error
        return None


def unlabelled_output(loss: Loss, model: nn.Module, batch: Any) -> Any:
    """Return the model's result for a batch without labels, by running the loss function until the model returns."""
    with _first_output(model, stops=True) as outputs:
        try:
            loss(model, batch)
        except _Returned:
            return outputs[0]
        except (AttributeError, IndexError, KeyError, TypeError, ValueError) as error:
            raise UserError(
                f"a batch has no labels, and the forward pass fails without them ({type(error).__name__}: "
                f"{one_line(error):.200}); make the loss function call the model before it uses the labels, or add "
                "dummy labels to the data"
            ) from error
    raise _no_outputs("is never called by the loss function")


def stand_in_loss(loss: Loss, model: nn.Module, batch: Any) -> Any:
    """Return a scalar that depends on all outputs of the model, for cutting it on a batch without labels."""
    output = unlabelled_output(loss, model, batch if isinstance(batch, Mapping) else (*batch, None))
    return sum(leaf.float().mean() for leaf in tree_flatten(_plain(output))[0] if isinstance(leaf, Tensor))


@contextmanager
def _first_output(model: nn.Module, *, stops: bool) -> Iterator[list[Any]]:
    outputs: list[Any] = []

    def keep(module: nn.Module, args: Any, output: Any) -> None:
        if not outputs:
            outputs.append(output)
        if stops:
            raise _Returned

    with nn.Module.register_forward_hook(model, keep):  # TorchScript hides this method, but calls the hooks
        yield outputs


def _no_outputs(why: str) -> UserError:
    return UserError(
        f"metrics and predictions need the model's outputs, but the model {why}; "
        "call model(...) in the loss function, and have the model return the logits"
    )


def _plain(value: Any) -> Any:
    """Return a result as dicts, tuples and lists of tensors and numbers; any other object becomes None."""
    if isinstance(value, Mapping) or is_dataclass(value):
        return {key: _plain(entry) for key, entry in (value if isinstance(value, Mapping) else vars(value)).items()}
    if isinstance(value, tuple | list):
        return (list if isinstance(value, list) else tuple)(map(_plain, value))
    if hasattr(value, "__array__") and not isinstance(value, Tensor):
        return torch.as_tensor(value)
    return value if isinstance(value, Tensor | Number | str) else None


def _widened(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.dtype in (torch.bfloat16, torch.float16) else tensor


def _with_tuples(value: Any, samples: int) -> Any:
    """Turn the lists of tensors that each have a row per sample into tuples; other lists have an entry per sample."""

    def converted(items: list[Any]) -> Any:
        has_rows = all(isinstance(item, Tensor) and item.shape[:1] == (samples,) for item in items)
        return tuple(items) if has_rows else items

    return tree_map_only(list, converted, value, is_leaf=_is_list)


def _is_list(value: Any) -> bool:
    return isinstance(value, list)


def concatenated(parts: Sequence[Any]) -> Any:
    """Join the results of several batches: tensors along their rows, padded with -100, and lists end to end.

    >>> concatenated([(torch.tensor([[1, 2]]), None), (torch.tensor([[3]]), None)])[0].tolist()
    [[1, 2], [3, -100]]

    Raises:
        UserError: the results differ in their structure, or in a tensor's number of dimensions.
    """
    flat = [tree_flatten(part, is_leaf=_is_list) for part in parts]
    if any(structure != flat[0][1] for _, structure in flat):
        raise _differ("structure")
    columns = zip(*(leaves for leaves, _ in flat), strict=True)
    return tree_unflatten([_joined(column) for column in columns], flat[0][1])


def _joined(values: Sequence[Any]) -> Any:
    if all(isinstance(value, list) for value in values):
        return [item for value in values for item in value]
    if all(value is None for value in values):
        return None
    if not all(isinstance(value, Tensor | Number) for value in values):
        raise _differ("structure")
    tensors = [tensor if tensor.dim() else tensor[None] for tensor in map(torch.as_tensor, values)]
    if len({tensor.dim() for tensor in tensors}) > 1:
        raise _differ("number of dimensions")
    if len({tensor.shape[1:] for tensor in tensors}) == 1:
        return torch.cat(tensors)
    shape = [max(sizes) for sizes in zip(*(tensor.shape[1:] for tensor in tensors), strict=True)]
    dtype = torch.promote_types(tensors[0].dtype, torch.int8)
    whole = tensors[0].new_full((sum(map(len, tensors)), *shape), IGNORE_INDEX, dtype=dtype)
    for rows, piece in zip(torch.split(whole, [len(tensor) for tensor in tensors]), tensors, strict=True):
        rows[tuple(map(slice, piece.shape))] = piece
    return whole


def _differ(what: str) -> UserError:
    return UserError(
        f"the outputs or labels of two batches differ in their {what}, so they cannot be joined; "
        "pass preprocess_logits_for_metrics=, a function (logits, labels) -> tensors with one row per sample"
    )
