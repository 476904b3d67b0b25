"""`heturun.Result`: what `fit` returns."""

import os
import socket
import weakref
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from pipeline.checkpointing.disk import SLOWEST_BYTES_PER_S
from pipeline.checkpointing.last_save import limited_export
from pipeline.cluster.exit_handler import before_refusal
from pipeline.core.io.atomic_write import WriteFailed
from pipeline.core.log import get_logger
from pipeline.core.progress import USERS_CODE_TIMEOUTS
from pipeline.errors import UserError, type_and_message
from pipeline.export.adapter_files import adapter_configs, exports_adapters_alone
from pipeline.export.final_weights import IS_NONE, ORIGIN, LeftOutWeights, with_wrappers
from pipeline.export.formats import export_model, export_path, whole_model
from pipeline.export.model_files import checked_processing_class
from pipeline.frontend.generation import Generation
from pipeline.frontend.kept_weights import KeptWeights
from pipeline.models.layered import LayeredModel, owner_of
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.units import named_state
from pipeline.models.shared import with_all_ties
from pipeline.settings import Settings
from pipeline.stage.state_dict import unpacked
from pipeline.train.run import deadline

logger = get_logger(__name__)


@dataclass(frozen=True, kw_only=True, eq=False)
class Result:
    """The outcome of `fit` on one rank.

    Attributes:
        steps: the number of optimiser steps of the run, including those before a resume.
        val_losses: the loss of every validation.
        metrics: the metrics of the last validation, or of the best validation if its weights were loaded, under their
            `eval_` names; and the metrics of `test`, if it has labels, under their `test_` names.
        predictions: the model's outputs for `test`, as in `EvalPrediction`.
        best_metric: the value of `metric_for_best_model` in the best validation.
        best_global_step: the step of the best validation.
        best_model_checkpoint: the checkpoint of the best validation, if it was kept.
        settings: all options of the run.
    """

    steps: int = 0
    val_losses: tuple[float, ...] = ()
    metrics: dict[str, Any] = field(default_factory=dict)
    predictions: Any = field(default=None, repr=False)
    best_metric: float | None = None
    best_global_step: int | None = None
    best_model_checkpoint: str | None = None
    settings: Settings = field(repr=False)
    _weights: Mapping[str, Any] | None = field(default=None, repr=False)
    _model: nn.Module | LayeredModel = field(repr=False)
    _generation: Generation | None = field(default=None, repr=False)
    _processing_class: Any = field(default=None, repr=False)
    _kept: KeptWeights = field(default_factory=KeptWeights, repr=False)
    _unset: dict[str, Any] = field(default_factory=dict, init=False, repr=False)
    _left_out: LeftOutWeights = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_left_out", LeftOutWeights(self._weights or {}, self.settings.init))
        if self._weights is not None:
            state = {}
            for name, value in self._weights.items():
                if name.endswith(IS_NONE):
                    self._unset[name] = value
                elif not name.endswith(ORIGIN):
                    state[name] = unpacked(value)
            object.__setattr__(self, "_weights", with_wrappers(self._model, state))

    @cached_property
    def weights(self) -> Mapping[str, Any] | None:
        """On the main rank, the final state dict. A tied weight is the same tensor under each of its names.

        Raises:
            UserError: the frozen weights of a peft model are read from `init` now, and have changed there.
        """
        if self._weights is None:
            return None
        self._kept.note_taken()
        return _with_tied_names(self._module, self._distinct_weights)

    @cached_property
    def _distinct_weights(self) -> dict[str, Any]:
        """The final state dict, with a tied weight under only one of its names."""
        frozen_weights = self._left_out.read(self._left_out.origins)
        return frozen_weights | dict(self._weights or {})

    @property
    def is_main(self) -> bool:
        """Whether this is the one process that has all weights, the lowest live rank on the chief's host."""
        return self._weights is not None

    @property
    def val_loss(self) -> float | None:
        """The loss of the last validation, if there was one."""
        return self.val_losses[-1] if self.val_losses else None

    @cached_property
    def model(self) -> nn.Module | None:
        """On the main rank, the whole trained model in host memory and evaluation mode; None on the others.

        The model is built on first use, without the other ranks.
        """
        if self._weights is None:
            return None
        self._kept.note_taken()
        return whole_model(self._model, {**self._distinct_weights, **self._unset})

    def generate(self, *args: Any, **kwargs: Any) -> Any:
        """Return the result of the trained model's `generate` in evaluation mode, on all ranks of this pipeline.

        These ranks call it with the same arguments, and each computes its own stage. Other pipelines need not call it.

        Raises:
            UserError: another rank of the pipeline does not make the same call, or the model has no `generate`.
        """
        generation = self._generation or Generation(self._model)
        return generation(args, kwargs)

    def export(self, path: str | os.PathLike[str], *, processing_class: Any = None, merge: bool = False) -> Path | None:
        """Write the final weights atomically on the main rank, and return where. Other ranks return None at once.

        A model of transformers or diffusers becomes a `save_pretrained` directory, or its adapter if it has one, and
        any other model a safetensors file. Files of the same names are replaced; another model's are set aside.

        Args:
            processing_class: the tokenizer or processor to save in a directory; overrides the one given to `fit`.
            merge: write the whole model, with its active adapters merged into its weights.

        Raises:
            UserError: the path cannot be written, the weights are NaN, or an adapter cannot be merged. That adapter is
                then exported unmerged, next to the path. If nothing can be written there, the message names a copy in
                a temporary directory.
        """
        processor = checked_processing_class(processing_class)
        if self._weights is None:
            return None
        target = export_path(path)
        try:
            written = self._export(target, processor, merge=merge)
        except WriteFailed as error:
            raise UserError(f"{error}; {self._rescue()}") from None
        self._kept.note_export()
        return written

    def _export(self, target: str | Path, processor: Any = None, *, merge: bool = False) -> Path:
        write = self._write_merged if merge else self._write
        with limited_export(self._export_s * (USERS_CODE_TIMEOUTS if merge else 1)):
            written = write(Path(target), self._processing_class if processor is None else processor)
        logger.info("exported %s on %s", written, os.environ.get("HETURUN_HOST") or socket.gethostname())
        return written

    @property
    def _export_s(self) -> float:
        """How long writing the model may take on a slow disk."""
        tensors = self._module.parameters() if isinstance(self._module, nn.Module) else (self._weights or {}).values()
        size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors if isinstance(tensor, Tensor))
        return 2 * deadline(self.settings) + size_bytes / SLOWEST_BYTES_PER_S

    def _rescue(self) -> str:
        processor = False if self._processing_class is None else self._processing_class
        return self._kept.rescue(partial(self._write, processor=processor))

    def _rescue_before_refusal(self) -> None:
        """Rescue the weights if a `UserError` ends the script before they are saved. This keeps no memory alive."""
        reference = weakref.ref(self)

        def rescue() -> str | None:
            result = reference()
            return None if result is None or result._kept.are_saved else result._rescue()

        before_refusal(rescue)

    @property
    def _module(self) -> nn.Module | LayeredModel:
        return self._model.recipe.template if isinstance(self._model, CutModel) else self._model

    def _write(self, target: Path, processor: Any) -> Path:
        if self._left_out.origins and target.suffix != ".safetensors" and exports_adapters_alone(self._module):
            # Only the frozen weights that are saved with an adapter need to be read.
            frozen_weights = self._left_out.read(self._left_out.part_of_adapters(self._module))
            weights = {**frozen_weights, **(self._weights or {}), **self._unset}
        else:
            weights = {**self._distinct_weights, **self._unset}
        return export_model(self._model, weights, target, init=self.settings.init, processing_class=processor)

    def _write_merged(self, target: Path, processor: Any) -> Path:
        module = self._module
        if not isinstance(module, nn.Module) or not any(map(adapter_configs, module.modules())):
            logger.info("the model has no peft adapter to merge, so it is exported unchanged")
            return self._write(target, processor)
        from pipeline.export.merge.trained import merge_trained  # imports peft

        weights = self._weights or {}
        init = self.settings.init
        try:
            return merge_trained(module, weights, self._left_out, target, init=init, processing_class=processor)
        except Exception as error:  # the error ends the script, which may hold the only copy of the weights
            reason = str(error) if isinstance(error, UserError) else f"merging failed ({type_and_message(error)})"
            unmerged = self._write(_unmerged_path(target), processor)
            self._kept.are_saved = True
            raise UserError(f"{reason}; the result is exported unmerged, to {unmerged}") from error


def _with_tied_names(model: nn.Module | LayeredModel, weights: Mapping[str, Any]) -> dict[str, Any]:
    """Return `weights` with each tied weight under all its names."""
    if isinstance(model, LayeredModel):
        tied = with_all_ties(model)
        return {**weights, **{name: weights[owner_of(tied, name)] for name in tied.ties}}
    state = dict(named_state(model))
    values = {id(tensor): weights[name] for name, tensor in state.items() if name in weights}
    return {**weights, **{name: values[id(tensor)] for name, tensor in state.items() if id(tensor) in values}}


def _unmerged_path(target: Path) -> Path:
    """Return an unused path next to `target`."""
    stem = f"{os.path.abspath(target).removesuffix('.safetensors')}-unmerged"
    path = Path(stem)
    numbers = count(2)
    while path.exists():
        path = Path(f"{stem}-{next(numbers)}")
    return path
