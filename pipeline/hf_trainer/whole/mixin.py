"""The overrides by which `heturun.Trainer` takes the model for a call, and gives it back whole."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import transformers
from torch import nn
from typing_extensions import override

from pipeline.api.adapter_files import is_peft_model
from pipeline.api.own_module import replaced
from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.hf_trainer.batches import GlobalBatch
from pipeline.hf_trainer.training import TrainingMixin
from pipeline.hf_trainer.whole.rescue import Rescue
from pipeline.stepped.calls import JobCall

logger = get_logger(__name__)

_saving_patches = ExitStack()  # of the libraries' classes, so a process has one set, from its latest Trainer


class WholeModelMixin(TrainingMixin):
    """Splits the model for `train`, an evaluation or a checkpoint, unless an outer call has done so."""

    def __init__(self, *more: Any, **named: Any) -> None:
        self._has_model = False  # whether a call has taken the model from the script
        self._checkpointed_step: int | None = None  # in the present training
        super().__init__(*more, **named)

    @override
    def _start(self, batch: GlobalBatch) -> None:
        self._running.state.is_training = self.is_in_train
        super()._start(batch)

    # --- the calls

    @override
    def train(self, resume_from_checkpoint: Any = None, *more: Any, **named: Any) -> Any:
        if self._is_whole and self.model_init is None:
            if self._fits_the_stages():
                self._running.state.split(for_training=True)
            else:
                self._running.close()  # the next job cuts the model anew
        _saving_patches.close()
        self._checkpointed_step = None
        tell_callbacks = self.callback_handler.on_train_end

        def on_train_end(*arguments: Any, **keywords: Any) -> Any:
            if self._is_started:
                self._end_training()
            return tell_callbacks(*arguments, **keywords)

        with (
            replaced(self, _has_model=True),
            patches.TRAIN_END.applied(self.callback_handler, on_train_end=on_train_end),
        ):
            return super().train(resume_from_checkpoint, *more, **named)

    def _end_training(self) -> None:
        job = self._running
        job.synchronise()
        self._finish_snapshots()
        self._has_model = False
        job.note_training()
        self._give_model_back()

        job.saving.has_saved = self._checkpointed_step == self.state.global_step
        rescue = Rescue(job, self.args.output_dir)
        rescue.arm()
        if not job.state.is_whole and is_peft_model(self.model):  # merging would remove the adapter before a refusal
            note = rescue.save()
            if note is not None and job.is_main:
                logger.info(note)

    @override
    def evaluation_loop(self, dataloader: Any, *more: Any, **named: Any) -> Any:
        if self._needs_no_stages():
            self._running.methods.notify("the model has changed or its job has ended, so each rank evaluates it alone")
            self._evaluation_loops += 1
            with self._running.methods.in_training_precision(self.model):
                return transformers.Trainer.evaluation_loop(self, dataloader, *more, **named)
        with self._taking_model():
            return super().evaluation_loop(dataloader, *more, **named)

    def _needs_no_stages(self) -> bool:
        """Return whether this is a whole model that the stages of the Trainer's job can no longer run."""
        job = self._job
        if self._has_model or job is None or not (job.is_split and job.state.is_whole):
            return False
        if job.model is not self.model:  # as after `trainer.model = trainer.model.merge_and_unload()`
            return getattr(self.optimizer, "optimizer", self.optimizer) is job.optimizer
        return job.is_closed or not self._fits_the_stages()

    @override
    def _save_checkpoint(self, model: nn.Module, trial: Any) -> None:
        if self._is_whole and not self._fits_the_stages():
            raise UserError("the model's parameters are no longer those of the optimiser's state; use save_model")
        with self._taking_model():
            super()._save_checkpoint(model, trial)
        self._checkpointed_step = self.state.global_step

    # --- taking the model, and giving it back

    @property
    def _is_whole(self) -> bool:
        """Whether the script has the model of a job that is still open."""
        return self._is_started and self._running.state.is_whole

    def _fits_the_stages(self) -> bool:
        """Return whether the stages can run the whole model as the script has left it; all ranks call it.

        Raises:
            UserError: they would run a mixture of different models.
        """
        job = self._running
        if not job.is_split:
            return True
        with job.call():
            job.loop.agree(JobCall.COMPARE_MODELS)
            changes = job.state.compare_changes()
        if changes.is_as_cut is None or None in changes.parameters.values():
            raise UserError(
                "the model's weights or adapters were changed on some ranks only, so the stages would run a mixture; "
                "change or merge them on all ranks, or do that on a copy"
            )
        if None in changes.values.values():  # a GPU and a CPU may only have rounded differently
            job.peers.warn_once(
                "the ranks have changed the model to different values; each stage keeps those of its own layers"
            )
        return changes.is_as_cut

    @contextmanager
    def _taking_model(self) -> Iterator[None]:
        """Run a body that makes no update on the split model."""
        if self._has_model:
            yield
            return
        was_whole = self._is_whole
        if was_whole:
            self._running.state.split()
        _saving_patches.close()
        try:
            with replaced(self, _has_model=True):
                yield
        except BaseException:
            if was_whole:
                self._running.state.undo_split()
                self._take_over_saving()
            raise
        self._give_model_back()

    def _give_model_back(self) -> None:
        job = self._running
        job.make_whole()
        self._follow_main()
        self._take_over_saving()

    def _take_over_saving(self) -> None:
        job = self._running
        job.saving.begin_period(job.state.job_token, is_main=job.is_main)
        if job.state.is_whole and job.world.size > 1:
            _saving_patches.enter_context(job.saving.for_all_models())
