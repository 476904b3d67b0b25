"""How `heturun.Trainer` saves and loads checkpoints, and takes snapshots under --replan."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.serialization import config as serialization_config
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME, TRAINING_ARGS_NAME
from transformers.utils import SAFE_WEIGHTS_NAME
from typing_extensions import override

from pipeline.api.model_files import learns_prompts, load_exported
from pipeline.checkpointing.directory import TRAINER_STATE_DIRECTORY
from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.hf_trainer import checks, resuming
from pipeline.hf_trainer.base import TrainerBase
from pipeline.hf_trainer.snapshots import TrainerSnapshots
from pipeline.replan.export_for_hosts import export_for_hosts, wanted_directory
from pipeline.train.attempts.attempt_settings import trains_once

logger = get_logger(__name__)

LAST_CHECKPOINT = "last checkpoint"  # the key under which the launcher learns of one


class CheckpointMixin(TrainerBase):
    """The overrides for saving and resuming."""

    def __init__(self, *more: Any, **named: Any) -> None:
        self._has_trained = False  # whether `train` was called
        self._saves = 0  # the calls of `_save`
        self._has_ended = False  # whether an earlier attempt has made the last step
        self._snapshots: TrainerSnapshots | None = None  # under --replan
        super().__init__(*more, **named)

    # --- saving

    @override
    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Let every caller wait for the files; earlier versions of transformers call `_save` on the main rank only."""
        saves_before = self._saves
        is_inherited = type(self)._save is CheckpointMixin._save  # an override may rely on being the only writer
        may_read_weights = self._is_started and not is_inherited
        with self._running.state.weights_on_demand() if may_read_weights else nullcontext():
            super().save_model(output_dir, _internal_call)
        if self._saves == saves_before and is_inherited and (self._is_started or self._has_replaced_model):
            self._save(output_dir)

    @override
    def _save(self, output_dir: str | None = None, state_dict: Any = None) -> None:
        directory = Path(self.args.output_dir if output_dir is None else output_dir)
        self._saves += 1
        if self._has_replaced_model:
            return self._running.saving.write_files(directory, partial(self._save_as_stock, state_dict))
        if state_dict is not None or not self._is_started:
            return super()._save(output_dir, state_dict)
        path = directory if hasattr(self.model, "save_pretrained") else directory / SAFE_WEIGHTS_NAME
        job = self._running
        if job.state.is_whole:
            job.saving.export(self.model, path, more_files=self._save_beside_weights)
        else:
            job.export(path, processing_class=False)
            self._follow_main()
            if self.args.should_save:
                self._save_beside_weights(directory)

    def _save_as_stock(self, state_dict: Any, directory: Path) -> None:
        with patches.AS_PROCESS_ZERO.applied(self.args.distributed_state, process_index=0):
            super()._save(str(directory), state_dict)

    def _save_beside_weights(self, directory: Path) -> None:
        processor = self.processing_class or getattr(self.data_collator, "tokenizer", None)
        if processor is not None:
            processor.save_pretrained(directory)
        torch.save(self.args, directory / TRAINING_ARGS_NAME)

    @override
    def _save_checkpoint(self, model: nn.Module, trial: Any) -> None:
        if not self.args.save_only_model:  # a signal or a callback may ask for one that the arguments do not
            checks.check_overrides(type(self), ["_save_optimizer_and_scheduler"])
        job = self._ensure_started()
        job.synchronise()
        self._follow_main()
        self._share_output_dir()
        directory = Path(self.args.output_dir, f"checkpoint-{self.state.global_step}")
        if self.args.should_save:  # of an earlier run, which this one replaces as Trainer does
            for name in (TRAINER_STATE_NAME, OPTIMIZER_NAME):
                (directory / name).unlink(missing_ok=True)
            shutil.rmtree(directory / TRAINER_STATE_DIRECTORY, ignore_errors=True)
        super()._save_checkpoint(model, trial)
        job.vote()
        self._share_best_checkpoint()
        if self.args.should_save and self._world.control is not None and self._shares_output_dir:
            self._world.control.publish(LAST_CHECKPOINT, str(directory))

    def _share_output_dir(self) -> None:
        """Adopt the main rank's `output_dir` if each rank has made up its own, as from the time of day."""
        if self._attempt is not None:  # under --replan each host may have its own
            return
        main_path = self._running.peers.of_main(os.fspath(self.args.output_dir))
        if os.path.isdir(main_path) and os.path.realpath(main_path) != os.path.realpath(self.args.output_dir):
            logger.info(f"rank {self._world.rank} saves to the main rank's {main_path}, not {self.args.output_dir}")
            self.args.output_dir = main_path

    def _share_best_checkpoint(self) -> None:
        """Adopt the main rank's best checkpoint. Each rank has looked for its directory, perhaps before it existed."""
        own_path = self.state.best_model_checkpoint
        main_path = self._running.peers.of_main(own_path and str(own_path))
        if main_path is not None and Path(main_path).name != Path(own_path or "").name:
            self.state.best_model_checkpoint = os.path.join(self.args.output_dir, Path(main_path).name)

    @override
    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        self._running.save(Path(output_dir, TRAINER_STATE_DIRECTORY))
        if self.args.should_save:
            torch.save(self.lr_scheduler.state_dict(), Path(output_dir, SCHEDULER_NAME))
            if self._attempt is not None and self._shares_output_dir:
                resuming.mark(output_dir, self._attempt, has_ended=self.control.should_training_stop)

    @override
    def _save_rng_state(self, output_dir: str) -> None:
        if self.args.should_save:
            super()._save_rng_state(output_dir)

    # --- loading

    def _checkpoint_to_resume(self, given: Any) -> Any:
        if self._attempt is not None and self._has_trained:
            raise trains_once()
        snapshot = None if self._snapshots is None else self._snapshots.resumed
        checkpoint = resuming.checkpoint_to_resume(given, self.args.output_dir, snapshot)
        self._has_trained = True
        self._has_ended = resuming.has_ended(checkpoint)
        return checkpoint

    @override
    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: nn.Module | None = None) -> None:
        if self._snapshots is not None and resume_from_checkpoint == self._snapshots.resumed:
            return None  # the weights are loaded with the optimiser's state
        if self._is_started:
            return self._load_weights(resume_from_checkpoint)
        warn = self._issue_warnings_after_load

        def load_renamed_weights(load_result: Any, *more: Any, **named: Any) -> None:
            """Load what `save_pretrained` has renamed or converted, such as ViT's layers; Trainer leaves that out."""
            if not (load_result.missing_keys and load_result.unexpected_keys):
                return warn(load_result, *more, **named)
            try:
                load_exported(self.model if model is None else model, Path(resume_from_checkpoint))
            except UserError:  # the checkpoint does lack weights, which Trainer accepts
                warn(load_result, *more, **named)

        with patches.RENAMED_WEIGHTS.applied(self, _issue_warnings_after_load=load_renamed_weights):
            super()._load_from_checkpoint(resume_from_checkpoint, model)

    @override
    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint is not None and Path(checkpoint, TRAINER_STATE_DIRECTORY).is_dir():
            self._running.load(Path(checkpoint, TRAINER_STATE_DIRECTORY))
            if self._snapshots is not None and checkpoint == self._snapshots.resumed:
                self._snapshots.restore_scheduler(self.lr_scheduler)
            else:
                self.lr_scheduler.load_state_dict(torch.load(Path(checkpoint, SCHEDULER_NAME), weights_only=True))
            if self._attempt is not None:
                self._relocate_best_checkpoint()
            if self._has_ended:  # no step will start the job, whose stages the script goes on to use
                self._ensure_started()
        elif self._running.is_split and checkpoint is not None and Path(checkpoint, OPTIMIZER_NAME).exists():
            raise UserError(f"{checkpoint} is of transformers' own Trainer; resume from it before any evaluation")
        else:
            # The stock class's file has the state of all stages, of which each rank then reads only its own.
            with serialization_config.patch("load.mmap", self._world.num_stages > 1):  # type: ignore[attr-defined]
                super()._load_optimizer_and_scheduler(checkpoint)

    def _relocate_best_checkpoint(self) -> None:
        """Replace the path of the best checkpoint, which may be another host's, and let it name nothing else."""
        name = f"checkpoint-{self.state.best_global_step}"
        if re.fullmatch(r"checkpoint-\d+", name) and Path(self.args.output_dir, name).is_dir():
            self.state.best_model_checkpoint = str(Path(self.args.output_dir, name))
        elif not re.fullmatch(r"checkpoint-\d+", Path(self.state.best_model_checkpoint or "").name):
            self.state.best_model_checkpoint = None

    @override
    def _load_rng_state(self, checkpoint: str | None) -> None:
        if checkpoint is not None and self._snapshots is not None and checkpoint == self._snapshots.resumed:
            self._snapshots.restore_random_state()
        else:
            super()._load_rng_state(checkpoint)

    @override
    def _load_best_model(self) -> None:
        job = self._ensure_started()
        job.synchronise()
        self._load_weights(self.state.best_model_checkpoint)

    def _load_weights(self, checkpoint: str) -> None:
        path = Path(checkpoint)
        if learns_prompts(self.model) and (path / TRAINER_STATE_DIRECTORY).is_dir():
            path /= TRAINER_STATE_DIRECTORY
        self._running.load_weights(path)

    # --- snapshots

    @property
    def _shares_output_dir(self) -> bool:
        return self._snapshots is None or self._snapshots.snapshots.is_shared

    def _snapshot(self, *, background: bool) -> None:
        """Take a snapshot, except after the last step: a Trainer that resumes there may make another."""
        if self._snapshots is not None and not self.control.should_training_stop:
            self._snapshots.take(self._running, self._save_small_files, self.lr_scheduler, background=background)

    def _save_small_files(self, output_dir: str) -> Path:
        """Write on this rank a checkpoint without weights, optimiser and scheduler, and return it."""
        with (
            patches.SMALL_CHECKPOINT.applied(
                self.args, output_dir=output_dir, save_only_model=False, push_to_hub=False
            ),
            patches.AS_PROCESS_ZERO.applied(self.args.distributed_state, process_index=0),
            patches.SMALL_CHECKPOINT.applied(
                self, save_model=lambda *_, **__: None, _save_optimizer_and_scheduler=os.makedirs
            ),
        ):
            super()._save_checkpoint(self.model, None)
        return Path(output_dir, f"checkpoint-{self.state.global_step}")

    def _finish_snapshots(self) -> None:
        """Let the hosts delete the snapshots when the job ends, once a checkpoint has the final weights."""
        if self._snapshots is not None:
            if self.args.save_strategy == "no":
                self._save_checkpoint(self.model, None)
            job = self._running
            with job.call():
                directory = job.peers.of_main(wanted_directory())
            export_for_hosts(directory, partial(CheckpointMixin._save, self), is_main=job.is_main)
            self._snapshots.snapshots.finish()
