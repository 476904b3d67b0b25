"""The reference log-probabilities of TRL's `DPOTrainer`, where the trained model itself is the reference.

Under an adapter, TRL's loss calls the model a second time, and the last stage would need all layers for that. So the
reference gets a forward pass of its own before each update, and the loss finds its results in the micro-batch, as it
does with `precompute_ref_log_probs`.

Under prompt tuning, or if a subclass changes the inputs of TRL's loss or overrides `_compute_loss` or
`compute_ref_log_probs`, the loss computes the reference itself, and the last stage holds all layers.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.hf_trainer.forward_passes import ForwardPasses, NotInStages
from pipeline.hf_trainer.precision import in_stock_precision
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.models.global_rng import seeded
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import Conditions, trial_of

COLUMNS = ("ref_chosen_logps", "ref_rejected_logps")
NOT_FOR_THE_MODEL = ("completion_mask", *COLUMNS)
STAND_IN_FACTOR = 0.99  # a reference that equalled the model would give every pair the same loss


def reference_of(trainer: Any) -> Reference | None:
    """Return the `Reference` of a DPO trainer; None for other trainers, or if the loss must compute the reference."""
    library_class = trl_class(trainer)
    if library_class is None or library_class.__name__ != "DPOTrainer":
        return None
    if trainer.args.precompute_ref_log_probs:
        return Reference(trainer)

    methods = ("_compute_loss", "compute_ref_log_probs")
    is_stock = all(getattr(type(trainer), name, None) is getattr(library_class, name, False) for name in methods)
    adapter = getattr(trainer.model, "active_peft_config", None)
    if is_stock and trainer.ref_model is None and adapter is not None and not adapter.is_prompt_learning:
        return Reference(trainer)
    return None


@contextmanager
def keeping_checkpointing(trainer: Any) -> Iterator[None]:
    """In the `with` block, TRL's loss leaves activation checkpointing on around its reference pass.

    It switches that off only to silence a warning of torch's. The switch assigns an attribute of every layer after the
    forward, which would join all layers in one block.
    """
    modules = {sys.modules[kind.__module__] for kind in type(trainer).__mro__ if kind.__module__.startswith("trl.")}
    with ExitStack() as stack:
        for module in modules:
            if hasattr(module, "disable_gradient_checkpointing"):
                unswitched = patches.DPO_REFERENCE.applied(module, disable_gradient_checkpointing=_do_nothing)
                stack.enter_context(unswitched)
        yield


def _do_nothing(*arguments: Any) -> nullcontext[None]:
    return nullcontext()


class Reference:
    """Computes the `COLUMNS` of batches with TRL's own code.

    Attributes:
        is_precomputed: whether the data sets get the columns before the first update; see `dpo_precompute.py`.
    """

    def __init__(self, trainer: Any) -> None:
        self.is_precomputed = bool(trainer.args.precompute_ref_log_probs)
        self._trainer = trainer

    def complete(self, passes: ForwardPasses, microbatches: Sequence[dict[str, Any]]) -> None:
        """Add the columns to each `microbatch` of an update; all stages of a pipeline call it.

        Raises:
            UserError: the columns should have been precomputed, and are missing; or `in_stages` fails.
        """
        if not self.is_precomputed:
            # Only the first stage's micro-batches run. Another stage may have more or fewer, if its data differ.
            for part, columns in zip(microbatches, self.in_stages(passes, microbatches), strict=False):
                part["inputs"] = {**part["inputs"], **columns}
        elif any(COLUMNS[0] not in part["inputs"] for part in microbatches):
            raise UserError(
                f"precompute_ref_log_probs=True, but a batch has no {COLUMNS[0]}; "
                "make the collator keep that column, and pass the training data to the trainer's constructor"
            )

    def in_stages(self, passes: ForwardPasses, microbatches: Sequence[Mapping[str, Any]]) -> list[dict[str, Tensor]]:
        """Return the columns of each `microbatch`; all stages of a pipeline call it.

        Raises:
            UserError: the pass has failed.
        """
        try:
            with self._switched_on():
                return passes.run(
                    lambda model, part: self.columns(model, part["inputs"]), microbatches, needs_outputs=False
                )
        except NotInStages as error:
            raise UserError(f"DPO's reference pass cannot run, since {error}") from error

    @contextmanager
    def _switched_on(self) -> Iterator[None]:
        """Make the model its own reference in the `with` block. TRL would switch all layers for every micro-batch."""
        from trl.trainer import dpo_trainer

        trainer = self._trainer
        model = trainer.model
        switch_checkpointing = patches.DPO_REFERENCE.original(dpo_trainer, "disable_gradient_checkpointing")
        use_adapter = patches.DPO_REFERENCE.original(dpo_trainer, "use_adapter")
        with ExitStack() as stack:
            stack.enter_context(switch_checkpointing(model, trainer.args.gradient_checkpointing_kwargs))
            if hasattr(model, "active_peft_config"):
                stack.enter_context(use_adapter(model, "ref" if "ref" in model.peft_config else None))
            stack.enter_context(patches.DPO_REFERENCE.applied(trainer, ref_model=model))
            yield

    def columns(self, model: nn.Module, inputs: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the columns of a batch, from the trainer's `ref_model` if it has one."""
        trainer = self._trainer
        reference = model if trainer.ref_model is None else trainer.ref_model
        with in_stock_precision(model, trainer.args):
            return dict(zip(COLUMNS, trainer.compute_ref_log_probs(reference, dict(inputs)), strict=True))

    @contextmanager
    def supplying(self, model: nn.Module, inputs: dict[str, Any]) -> Iterator[None]:
        """In the `with` block, let the loss read the columns of `inputs`. Only start-up's trials lack the columns."""
        if self.is_precomputed and COLUMNS[0] not in inputs:
            for name, values in self.columns(model, inputs).items():
                inputs[name] = STAND_IN_FACTOR * values
        if self.is_precomputed or COLUMNS[0] not in inputs:
            yield
            return

        trainer = self._trainer
        columns = {name: inputs.pop(name) for name in COLUMNS}
        original_inputs = dict(inputs)
        original_versions = _versions(inputs)
        library_loss = patches.DPO_REFERENCE.original(trainer, "_compute_loss")

        def compute_loss(model: nn.Module, inputs: Mapping[str, Any], *more: Any, **named: Any) -> Any:
            # If a subclass has changed the inputs, the columns no longer match them, and TRL calls the model again.
            is_same = inputs.keys() == original_inputs.keys() and _versions(inputs) == original_versions
            if not is_same or any(inputs[name] is not original_inputs[name] for name in inputs):
                return library_loss(model, inputs, *more, **named)
            with patches.DPO_REFERENCE.applied(trainer, precompute_ref_logps=True):
                return library_loss(model, {**inputs, **columns}, *more, **named)

        with patches.DPO_REFERENCE.applied(trainer, _compute_loss=compute_loss):
            yield

    def for_example(self, inputs: Mapping[str, Any], device: torch.device) -> dict[str, Any]:
        """Return a batch with its columns, while the model is still whole; one layer at a time is on `device`."""
        with trial_of(self._trainer.model, self.columns, Conditions(device)) as trial, seeded(0):
            trial.reset(training=False)
            columns = run_trial(trial, self.columns, send_to_device(dict(inputs), device))
        return {**inputs, **columns}

    @staticmethod
    def for_measuring(inputs: Mapping[str, Any]) -> dict[str, Any]:
        """Return a batch with placeholder columns: zeros of the right shape."""
        pairs = len(inputs["input_ids"]) // 2
        return {**inputs, **{name: torch.zeros(pairs) for name in COLUMNS}}


def _versions(inputs: Mapping[str, Any]) -> dict[str, int]:
    """Return each tensor's version counter, which every in-place write increases."""
    return {name: value._version for name, value in inputs.items() if isinstance(value, Tensor)}
