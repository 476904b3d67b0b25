"""A Trainer's `compute_loss` as the loss of a pipeline, and the values that it records for the log.

Only the last stage runs it to its end, once per micro-batch, and start-up runs it several times. So what it leaves in
the trainer's attributes would be wrong, and is undone. Those of TRL's `SFTTrainer` are computed from the whole step.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.api.own_module import replaced
from pipeline.models.snapshot import Reachable, Snapshot
from pipeline.models.tensor_access import tensors_in

_SFT_STATE = frozenset({"_metrics", "_total_train_tokens"})
_SFT_MEANS = ("entropy", "mean_token_accuracy", "aux_loss")


class TrainerLoss:
    """The loss function; it takes the result of `batches.microbatch`.

    Args:
        inherited: the attributes that transformers' own class has.

    Attributes:
        left_out: the attributes, and "log" for calls of that method, in which `compute_loss` has recorded values.
        has_labels: false if the model is cut on a batch for prediction, whose outputs then stand in for a loss.
    """

    def __init__(self, trainer: Any, inherited: Collection[str]) -> None:
        self._trainer, self._inherited = trainer, inherited
        self._is_sft = any(
            each.__name__ == "SFTTrainer" and each.__module__.startswith("trl.") for each in type(trainer).__mro__
        )
        self.left_out: set[str] = set()
        self.has_labels = True

    def __call__(self, model: nn.Module, batch: Mapping[str, Any]) -> tuple[Tensor, dict[str, float]]:
        trainer, inputs = self._trainer, dict(batch["inputs"])
        if not self.has_labels:
            if getattr(getattr(model, "config", None), "is_encoder_decoder", False) and "input_ids" in inputs:
                inputs.setdefault("decoder_input_ids", inputs["input_ids"])
            return next(each for each in tensors_in(model(**inputs)) if each.is_floating_point()).mean(), {}
        with trainer.compute_loss_context_manager():
            loss = trainer.compute_loss(model, inputs, num_items_in_batch=batch.get("items"))
        recorded = trainer._metrics["train" if model.training else "eval"] if self._is_sft else {}
        if model.training and set(recorded) - {*_SFT_MEANS, "num_tokens"}:  # those of a further subclass
            self.left_out.add("_metrics")
        return loss * batch["scale"], {name: recorded[name][-1] for name in _SFT_MEANS if name in recorded}

    @contextmanager
    def undoing_records(self) -> Iterator[None]:
        """Restore the attributes of the trainer's subclass after the body, and keep it from logging."""
        attributes, logged = vars(self._trainer), list[Any]()
        own = {
            name: value for name, value in attributes.items() if name not in self._inherited and not _is_model(value)
        }
        reached = Reachable(None, own, functions=False)
        tensors = [
            (name, each, each._version, each.detach().clone())
            for name, each in reached.tensors.values()
            if each.numel() == 1
        ]
        before = Snapshot({"": attributes, **reached.holders})
        try:
            with replaced(self._trainer, log=lambda *args, **kwargs: logged.append(args)):
                yield
        finally:
            changed = [*before.changes(), *["log"][: len(logged)]]
            before.restore()
            for name, tensor, version, value in tensors:
                if tensor._version != version:
                    changed.append(name)
                    tensor.detach().copy_(value)
            self.left_out |= {re.split(r"\W", name)[0] for name in changed} - (_SFT_STATE if self._is_sft else set())

    def record(self, means: Mapping[str, float], batches: Sequence[Mapping[str, Any]]) -> None:
        """Leave in an `SFTTrainer` what its `compute_loss` would have, given a step's means and global batches."""
        if not self._is_sft:
            return
        trainer, recorded = self._trainer, self._trainer._metrics["train"]
        for batch in batches:
            tokens = batch["attention_mask"] if "attention_mask" in batch else torch.ones_like(batch["position_ids"])
            trainer._total_train_tokens += int(tokens.sum())
            for name in (name for name in _SFT_MEANS if name in means):
                recorded[name].append(means[name])
        recorded["num_tokens"] = [trainer._total_train_tokens]


def _is_model(value: Any) -> bool:
    return isinstance(value, nn.Module) and next(value.parameters(), None) is not None
