"""How `heturun.Trainer` saves and loads checkpoints, and takes snapshots under --replan.

Unlike the stock class, a resume and `load_best_model_at_end` also load the weights that `save_pretrained` renames or
converts. With peft's prompt learning they restore the whole prompt encoder from `heturun/`, where the stock class loads
the encoder's output into its embedding; `load_best_model_at_end` then does not work with `save_only_model`.
"""

import os
import re
import shutil
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.serialization import config as serialization_config
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME, TRAINING_ARGS_NAME
from transformers.utils import SAFE_WEIGHTS_NAME

from pipeline.checkpointing.directory import TRAINER_STATE_DIRECTORY, check_can_publish
from pipeline.checkpointing.last_save import check_visible, last_save_before_start, report_save
from pipeline.core import patches
from pipeline.core.attempt import current_attempt
from pipeline.core.io.file_status import exists, is_dir
from pipeline.core.log import get_logger
from pipeline.core.resume_rule import Save
from pipeline.errors import UserError
from pipeline.export.model_files import learns_prompts, load_exported
from pipeline.hf_trainer import checks, disk_space, resuming
from pipeline.hf_trainer.jobs import Jobs
from pipeline.hf_trainer.loss_weights import without_loss_weights
from pipeline.hf_trainer.snapshots import TrainerSnapshots
from pipeline.hf_trainer.whole.handover import Handover
from pipeline.replan.export_for_hosts import export_for_hosts, wanted_directory
from pipeline.replan.snapshots import snapshots_for
from pipeline.settings import Settings
from pipeline.train.attempts.attempt_settings import trains_once
from pipeline.train.lr.user_scheduler import restore_scheduler

logger = get_logger(__name__)
rank_zero_logger = get_logger(__name__, rank_zero_only=True)


class Checkpoints:
    """A trainer's saving and resuming. A method without a docstring implements the trainer's method of that name.

    Args:
        stock: `super()` of `heturun.Trainer`, which gives the methods without heturun's overrides.

    Attributes:
        has_ended: whether an earlier attempt has made the last step.
        saved_step: the step of the last checkpoint in the current training.
    """

    def __init__(self, trainer: Any, stock: Any, jobs: Jobs, handover: Handover) -> None:
        self.has_ended = False
        self.saved_step: int | None = None
        self._trainer = trainer
        self._stock = stock
        self._jobs = jobs
        self._handover = handover
        self._attempt = current_attempt(os.environ)
        self._has_trained = False  # whether `train` was called
        self._has_checked_output_dir = False
        self._resumes = False  # whether `train` was asked to resume
        self._saves = 0  # number of calls of `save`
        self._snapshots: TrainerSnapshots | None = None  # set only under --replan

    def begin_training(self, settings: Settings) -> None:
        """Forget the last training's checkpoints, and find the attempt's snapshots."""
        self.saved_step = None
        snapshots = snapshots_for(settings)
        self._snapshots = None if snapshots is None else TrainerSnapshots(snapshots, self._jobs.world.rank)

    # --- saving

    def save_model(self, output_dir: str | None, _internal_call: bool, *, has_own_save: bool) -> None:
        """Let every caller wait for the files; another base class may call `_save` on the main rank only.

        Args:
            has_own_save: whether a subclass overrides `_save`, and so may rely on being the only writer.
        """
        saves_before = self._saves
        may_read_weights = self._jobs.is_started and has_own_save
        with self._jobs.running.state.weights_on_demand() if may_read_weights else nullcontext():
            self._stock.save_model(output_dir, _internal_call)
        has_job = self._jobs.is_started or self._jobs.has_replaced_model
        if has_job and self._saves == saves_before and not has_own_save:
            self._trainer._save(output_dir)

    def save(self, output_dir: str | None = None, state_dict: Any = None) -> None:
        trainer = self._trainer
        directory = Path(trainer.args.output_dir if output_dir is None else output_dir)
        self._saves += 1
        if self._jobs.has_replaced_model:
            self._jobs.running.saving.write_files(directory, partial(self._save_as_stock, state_dict))
            return
        if state_dict is not None or not self._jobs.is_started:
            self._stock._save(output_dir, state_dict)
            return
        path = directory if hasattr(trainer.model, "save_pretrained") else directory / SAFE_WEIGHTS_NAME
        job = self._jobs.running
        if job.is_whole:
            job.saving.export(trainer.model, path, more_files=self._save_beside_weights)
        else:
            job.export(path, processing_class=False)
            self._jobs.follow_main()
            if trainer.args.should_save:
                self._save_beside_weights(directory)

    def _save_as_stock(self, state_dict: Any, directory: Path) -> None:
        with patches.AS_PROCESS_ZERO.applied(self._trainer.args.distributed_state, process_index=0):
            self._stock._save(str(directory), state_dict)

    def _save_beside_weights(self, directory: Path) -> None:
        trainer = self._trainer
        processor = trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None)
        if processor is not None:
            processor.save_pretrained(directory)
        torch.save(trainer.args, directory / TRAINING_ARGS_NAME)

    def save_checkpoint(self, model: nn.Module, trial: Any) -> None:
        self._handover.check_fits_optimizer()
        with self._handover.taking_model():
            self._write_checkpoint(model, trial)
        self.saved_step = self._trainer.state.global_step

    def _write_checkpoint(self, model: nn.Module, trial: Any) -> None:
        trainer = self._trainer
        if not trainer.args.save_only_model:  # a signal or callback may force a save despite the arguments
            checks.check_overrides(type(trainer), ["_save_optimizer_and_scheduler"])
        job = self._jobs.ensure_started()
        job.synchronise()
        self._jobs.follow_main()
        self._share_output_dir()
        directory = Path(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")
        if trainer.args.should_save:  # replace an earlier run's checkpoint of this step, as Trainer does
            for name in (TRAINER_STATE_NAME, OPTIMIZER_NAME):
                (directory / name).unlink(missing_ok=True)
            shutil.rmtree(directory / TRAINER_STATE_DIRECTORY, ignore_errors=True)
            best = trainer.state.best_model_checkpoint
            disk_space.make_room(directory, limit=trainer.args.save_total_limit, best=best)
            with suppress(OSError):  # the save reports it
                directory.mkdir(exist_ok=True)
        job.peers.of_main(None)  # NFS would remember that the directory was missing when another rank looked for it
        self._stock._save_checkpoint(model, trial)
        if trainer.args.should_save and self.saved_step is None:
            disk_space.check_limit_fits(directory, limit=trainer.args.save_total_limit)
        job.vote()
        self._share_best_checkpoint()
        if trainer.args.should_save and self.shares_output_dir:
            report_save(self._jobs.world, Save(str(directory), trainer.state.global_step))

    def _share_output_dir(self) -> None:
        """Adopt the main rank's `output_dir` if each rank has generated its own, for example from the time of day."""
        trainer = self._trainer
        if self._attempt is not None:  # under --replan each host may have its own directory
            return
        main_path = self._jobs.running.peers.of_main(os.fspath(trainer.args.output_dir))
        if os.path.isdir(main_path) and os.path.realpath(main_path) != os.path.realpath(trainer.args.output_dir):
            logger.info(
                f"rank {self._jobs.world.rank} saves to the main rank's {main_path}, not {trainer.args.output_dir}"
            )
            trainer.args.output_dir = main_path

    def _share_best_checkpoint(self) -> None:
        """Adopt the main rank's best checkpoint: another rank may have looked for the directory before it existed."""
        trainer = self._trainer
        own_path = trainer.state.best_model_checkpoint
        main_path = self._jobs.running.peers.of_main(own_path and str(own_path))
        if main_path is not None and Path(main_path).name != Path(own_path or "").name:
            trainer.state.best_model_checkpoint = os.path.join(trainer.args.output_dir, Path(main_path).name)

    def save_optimizer_and_scheduler(self, output_dir: str) -> None:
        trainer = self._trainer
        self._jobs.running.save(Path(output_dir, TRAINER_STATE_DIRECTORY))
        if trainer.args.should_save:
            torch.save(trainer.lr_scheduler.state_dict(), Path(output_dir, SCHEDULER_NAME))
            if self._attempt is not None and self.shares_output_dir:
                resuming.mark(output_dir, self._attempt, has_ended=trainer.control.should_training_stop)

    def save_rng_state(self, output_dir: str) -> None:
        if self._trainer.args.should_save:
            self._stock._save_rng_state(output_dir)

    # --- loading

    def checkpoint_to_resume(self, asked_for: Any) -> Any:
        """Return the checkpoint that a training starts from, given its `resume_from_checkpoint`."""
        if self._attempt is not None and self._has_trained:
            raise trains_once()
        snapshot = None if self._snapshots is None else self._snapshots.resumed
        checkpoint = resuming.checkpoint_to_resume(asked_for, self._trainer.args.output_dir, snapshot)
        if snapshot is None:
            self._check_and_report(checkpoint)
        self._has_trained = True
        self._resumes = bool(asked_for or checkpoint)
        self.has_ended = resuming.has_ended(checkpoint)
        return checkpoint

    def _check_and_report(self, checkpoint: Any) -> None:
        """Refuse a restart that would lose a newer checkpoint which it cannot see, and report the resumed one."""
        world = self._jobs.world
        step = resuming.step_of(checkpoint)
        last_save = last_save_before_start(world)
        if last_save is not None and step < last_save.step:
            check_visible(last_save, world.host)
        if step and world.rank == 0:
            report_save(world, Save(os.fspath(checkpoint), step, is_resumed=True))

    def load_from_checkpoint(self, resume_from_checkpoint: str, model: nn.Module | None = None) -> None:
        trainer = self._trainer
        if self._snapshots is not None and resume_from_checkpoint == self._snapshots.resumed:
            return None  # the weights are loaded with the optimiser's state
        if self._jobs.is_started:
            return self._load_weights(resume_from_checkpoint)
        warn = trainer._issue_warnings_after_load

        def load_renamed_weights(load_result: Any, *more: Any, **named: Any) -> None:
            """Load the weights that `save_pretrained` has renamed or converted, as in ViT; Trainer skips them."""
            if not (load_result.missing_keys and load_result.unexpected_keys):
                warn(load_result, *more, **named)
                return
            try:
                with without_loss_weights(trainer.model):
                    load_exported(trainer.model if model is None else model, Path(resume_from_checkpoint))
            except UserError:  # the checkpoint does lack weights, which Trainer accepts
                warn(load_result, *more, **named)

        with patches.RENAMED_WEIGHTS.applied(trainer, _issue_warnings_after_load=load_renamed_weights):
            self._stock._load_from_checkpoint(resume_from_checkpoint, model)

    def load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        trainer = self._trainer
        if checkpoint is not None and is_dir(Path(checkpoint, TRAINER_STATE_DIRECTORY)):
            self._jobs.running.load(Path(checkpoint, TRAINER_STATE_DIRECTORY))
            if self._snapshots is not None and checkpoint == self._snapshots.resumed:
                self._snapshots.restore_scheduler(trainer.lr_scheduler)
            else:
                stored = torch.load(Path(checkpoint, SCHEDULER_NAME), weights_only=True)
                edits = restore_scheduler(trainer.lr_scheduler, stored)
                if edits:
                    rank_zero_logger.warning(
                        f"warning: the script builds its scheduler with {edits}, but the checkpoint's values take "
                        "precedence, as in torch; to use the script's values, set the scheduler's attributes in a "
                        "callback's on_train_begin"
                    )
            if self._attempt is not None:
                self._relocate_best_checkpoint()
            if self.has_ended:  # no step will start the job, but the script still uses its stages
                self._jobs.ensure_started()
        elif self._jobs.running.is_split and checkpoint is not None and exists(Path(checkpoint, OPTIMIZER_NAME)):
            raise UserError(
                f"{checkpoint} was written by transformers' stock Trainer, so it must be loaded before the model is "
                "split into stages; evaluation and training both split the model, so resume from the checkpoint first"
            )
        else:
            # The stock class's file has the state of all stages, of which each rank then reads only its own.
            with serialization_config.patch("load.mmap", self._jobs.world.num_stages > 1):  # type: ignore[attr-defined]
                self._stock._load_optimizer_and_scheduler(checkpoint)

    def _relocate_best_checkpoint(self) -> None:
        """Point the best checkpoint's path, perhaps another host's, to this host; clear a path to anything else."""
        trainer = self._trainer
        name = f"checkpoint-{trainer.state.best_global_step}"
        if re.fullmatch(r"checkpoint-\d+", name) and is_dir(Path(trainer.args.output_dir, name)):
            trainer.state.best_model_checkpoint = str(Path(trainer.args.output_dir, name))
        elif not re.fullmatch(r"checkpoint-\d+", Path(trainer.state.best_model_checkpoint or "").name):
            trainer.state.best_model_checkpoint = None

    def load_rng_state(self, checkpoint: str | None) -> None:
        if checkpoint is not None and self._snapshots is not None and checkpoint == self._snapshots.resumed:
            self._snapshots.restore_random_state()
        else:
            self._stock._load_rng_state(checkpoint)

    def load_best_model(self) -> None:
        job = self._jobs.ensure_started()
        job.synchronise()
        self._load_weights(self._trainer.state.best_model_checkpoint)

    def _load_weights(self, checkpoint: str) -> None:
        path = Path(checkpoint)
        if learns_prompts(self._trainer.model) and is_dir(path / TRAINER_STATE_DIRECTORY):
            path /= TRAINER_STATE_DIRECTORY
        self._jobs.running.load_weights(path)

    # --- snapshots

    @property
    def shares_output_dir(self) -> bool:
        """Whether all hosts see the same `output_dir`."""
        return self._snapshots is None or self._snapshots.snapshots.is_shared

    def before_step(self) -> None:
        """Before the first step, let the snapshots begin, and check that the `output_dir` can take checkpoints."""
        args = self._trainer.args
        if self._snapshots is not None:
            self._snapshots.before_step(self._jobs.running, args.output_dir, loads_best=args.load_best_model_at_end)
        if self._has_checked_output_dir or args.save_strategy == "no":
            return
        self._has_checked_output_dir = True
        if self._snapshots is None:
            self._jobs.running.peers.check_shared(
                os.fspath(args.output_dir),
                option="output_dir",
                resumes=self._resumes,
                stages_save=not args.save_only_model,
            )
        if self._jobs.world.rank == 0 and self.shares_output_dir and not args.save_only_model:
            check_can_publish(Path(args.output_dir), "output_dir")

    def snapshot(self, *, background: bool) -> None:
        """Take a snapshot, except after the last step: a Trainer that resumes there may make an extra step."""
        trainer = self._trainer
        if self._snapshots is not None and not trainer.control.should_training_stop:
            self._snapshots.take(
                self._jobs.running, self._save_small_files, trainer.lr_scheduler, background=background
            )

    def _save_small_files(self, output_dir: str) -> Path:
        """Write on this rank a checkpoint without weights, optimiser and scheduler, and return its path."""
        trainer = self._trainer
        with (
            patches.SMALL_CHECKPOINT.applied(
                trainer.args, output_dir=output_dir, save_only_model=False, push_to_hub=False
            ),
            patches.AS_PROCESS_ZERO.applied(trainer.args.distributed_state, process_index=0),
            patches.SMALL_CHECKPOINT.applied(
                trainer, save_model=lambda *_, **__: None, _save_optimizer_and_scheduler=os.makedirs
            ),
        ):
            self._stock._save_checkpoint(trainer.model, None)
        return Path(output_dir, f"checkpoint-{trainer.state.global_step}")

    def finish_snapshots(self) -> None:
        """Let the hosts delete the snapshots when the job ends, once a checkpoint has the final weights."""
        trainer = self._trainer
        if self._snapshots is not None:
            if trainer.args.save_strategy == "no":
                trainer._save_checkpoint(trainer.model, None)
            job = self._jobs.running
            with job.call():
                directory = job.peers.of_main(wanted_directory())
            export_for_hosts(directory, self.save, is_main=job.is_main)
            self._snapshots.snapshots.finish()
