"""Save the weights of a finished training before a refusal ends the script that has not saved them.

An adapter whose model stays split is written at once, unless the last step has a checkpoint.
"""

import weakref
from pathlib import Path
from typing import Any

from transformers.utils import SAFE_WEIGHTS_NAME

from pipeline.errors import first_line
from pipeline.export.adapter_files import is_peft_model
from pipeline.hf_trainer.job import TrainerJob

DIRECTORY = "_rescued"  # subdirectory of `output_dir`; Trainer uploads no name that starts with an underscore


class Rescue:
    """Saves one training's weights. Keeps neither the model nor the job alive: the next job may need their memory."""

    def __init__(self, job: TrainerJob, output_dir: str) -> None:
        self._model = weakref.ref(job.model)
        self._saving = job.saving
        self._path = Path(output_dir, DIRECTORY)
        if not hasattr(job.model, "save_pretrained"):
            self._path /= SAFE_WEIGHTS_NAME
        self._note: str | None = None

    def save(self) -> str | None:
        """Write the weights unless they are saved, on any of the ranks; return a clause that says where they are."""
        model = self._model()
        if self._note is not None or self._saving.has_saved or model is None:
            return self._note
        splitter = None
        if any(parameter.is_meta for parameter in model.parameters()):
            splitter = TrainerJob.running()
        if splitter is not None and splitter.is_mid_training:
            return None  # the next training has changed the weights, and other ranks may be in a step
        try:
            if splitter is not None:
                splitter.export(self._path, processing_class=False)
            else:
                self._saving.export(_with_the_training(model), self._path)
            self._note = f"the trained weights are saved in {self._path}"
        except Exception as error:  # the refusal itself must still be reported
            self._note = f"the trained weights could not be saved in {self._path} ({first_line(error)})"
        return self._note


def _with_the_training(model: Any) -> Any:
    """Return the model; or, for a peft model whose adapters have been merged and removed, its base model."""
    if not is_peft_model(model) or model.active_peft_config.is_prompt_learning:
        return model
    from peft.tuners.tuners_utils import BaseTunerLayer

    if any(isinstance(module, BaseTunerLayer) for module in model.modules()):
        return model
    return model.get_base_model()
