"""How a Trainer takes the model from the script for a call, and gives it back whole.

After a merge or `end()`, each rank evaluates the model alone, and `train` cuts it anew. --init is not read again for a
model that an earlier Trainer has trained in stages.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from pipeline.cluster.exit_handler import before_refusal
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.export.adapter_files import is_peft_model
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer.jobs import Jobs
from pipeline.hf_trainer.whole.rescue import Rescue

logger = get_logger(__name__)

_saving_patches = ExitStack()  # patches on the libraries' classes; a process has one set, from its latest Trainer


class Handover:
    """Splits the model for `train`, an evaluation or a checkpoint, unless an outer call has done so."""

    def __init__(self, trainer: Any, jobs: Jobs) -> None:
        self._trainer = trainer
        self._jobs = jobs
        self._has_model = False  # whether a call has taken the model from the script

    @property
    def _is_whole(self) -> bool:
        """Whether the script has the model of a job that is still open."""
        return self._jobs.is_started and self._jobs.running.is_whole

    @contextmanager
    def taking_model_to_train(self) -> Iterator[None]:
        """Take the model for the training in the body, which must call `end_training`."""
        if self._is_whole and self._trainer.model_init is None:
            job = self._jobs.running
            if job.fits_the_stages():
                job.state.split(for_training=True)
            else:
                job.close()  # the next job cuts the model anew
        _saving_patches.close()
        self._attach_loss_weights()
        with replaced(self, _has_model=True):
            yield

    def _attach_loss_weights(self) -> None:
        if self._jobs.is_started and not self._jobs.running.is_closed:
            self._jobs.running.state.loss_weights.attach()

    def end_training(self, *, is_saved: bool) -> None:
        """Give the trained model back, and ensure that a refusal does not lose its weights."""
        job = self._jobs.running
        self._has_model = False
        job.note_training()
        self._give_model_back()

        job.saving.has_saved = is_saved
        rescue = Rescue(job, self._trainer.args.output_dir)
        before_refusal(rescue.save)
        if not job.is_whole and is_peft_model(self._trainer.model):  # merging would remove the adapter before a refusal
            note = rescue.save()
            if note is not None and job.is_main:
                logger.info(note)

    def needs_no_stages(self) -> bool:
        """Return whether this is a whole model that the stages of the Trainer's job can no longer run."""
        trainer = self._trainer
        job = self._jobs.latest
        if self._has_model or job is None or not (job.is_split and job.is_whole):
            return False
        if job.model is not trainer.model:  # as after `trainer.model = trainer.model.merge_and_unload()`
            return getattr(trainer.optimizer, "optimizer", trainer.optimizer) is job.optimizer
        return job.is_closed or not job.fits_the_stages()

    def check_fits_optimizer(self) -> None:
        """Raise `UserError` if the script has left the model so that no checkpoint can be taken."""
        if self._is_whole and not self._jobs.running.fits_the_stages():
            raise UserError(
                "cannot save a checkpoint, since the model's parameters no longer match the optimiser's state; "
                "use save_model to save only the weights"
            )

    @contextmanager
    def taking_model(self) -> Iterator[None]:
        """Run the body, which must make no update, on the split model."""
        if self._has_model:
            yield
            return
        was_whole = self._is_whole
        self._attach_loss_weights()
        if was_whole:
            self._jobs.running.state.split()
        _saving_patches.close()
        try:
            with replaced(self, _has_model=True):
                yield
        except BaseException:
            if was_whole:
                self._jobs.running.state.undo_split()
                self._jobs.running.state.loss_weights.detach()
                self._take_over_saving()
            raise
        self._give_model_back()

    def _give_model_back(self) -> None:
        self._jobs.running.make_whole()
        self._jobs.running.state.loss_weights.detach()
        self._jobs.follow_main()
        self._take_over_saving()

    def _take_over_saving(self) -> None:
        job = self._jobs.running
        job.saving.begin_period(job.state.job_token, is_main=job.is_main)
        if job.is_whole and job.world.size > 1:
            _saving_patches.enter_context(job.saving.for_all_models())
