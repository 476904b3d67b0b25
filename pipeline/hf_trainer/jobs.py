"""A Trainer's rank in the world, and the job of the Trainer's current model."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import transformers
from accelerate.optimizer import AcceleratedOptimizer
from torch.utils.data import IterableDataset

from pipeline.cluster.world import World
from pipeline.core import patches
from pipeline.core.log import logging_rank
from pipeline.errors import UserError
from pipeline.frontend.job import check_main_guard, join_job
from pipeline.frontend.options import resolve_options
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer import checks
from pipeline.hf_trainer.batches import Batch, KeepingCollator
from pipeline.hf_trainer.collator_findings import CollatorFindings
from pipeline.hf_trainer.identity import TrainerLoaders, describe_trainer
from pipeline.hf_trainer.job import TrainerJob
from pipeline.hf_trainer.kept_samples import copies_of
from pipeline.hf_trainer.loader_processes import hide_rank_in_loader
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.hf_trainer.loss_weights import add_loss_weights, remove_loss_weights, without_loss_weights
from pipeline.loading.collator_traits import collate_enough
from pipeline.models.global_rng import kept_generators
from pipeline.models.mapped.memory import trim_heap
from pipeline.models.mapped.store import host_store
from pipeline.train.attempts.attempt_settings import for_this_attempt
from pipeline.train.attempts.job_identity import identify_trainer
from pipeline.train.startup import set_up_device
from pipeline.unchanged.mapped_loading.moves import settle_models, take_model


class Jobs:
    """Joins the other ranks, and starts a `TrainerJob` when training, an evaluation or a checkpoint first needs one.

    Attributes:
        latest: the most recent job. It may belong to an earlier model, not have started yet, or have ended.
        identify: under --replan, compares this host's script with the job, once.
    """

    def __init__(self, trainer: Any, args: Any) -> None:
        self.world = _join(args)
        self.latest: TrainerJob | None = None
        self.model_size: int | None = None  # number of the model's parameters, without the embeddings
        self.identify: Callable[..., None]
        self._trainer = trainer
        self._is_making_loader = False  # whether the arguments show the global batch's size
        self._collator_findings = CollatorFindings(is_shared=False)  # of the latest training loader
        self._inherited: set[str]

    def begin_identifying(self, args: Any, inherited: set[str]) -> None:
        """Finish constructing the trainer. `inherited` names the attributes that no subclass has added."""
        self._inherited = inherited
        trainer = self._trainer
        self.identify = identify_trainer(
            lambda: resolve_options(checks.options_of(args), []).settings,
            trainer,
            self.world,
            lambda conditions: describe_trainer(trainer, TrainerLoss(trainer, inherited), conditions),
            TrainerLoaders(trainer),
        )

    @property
    def is_started(self) -> bool:
        """Whether the trainer's present model has a job that has started."""
        job = self.latest
        if job is None or job.model is not self._trainer.model:
            return False
        if job.is_closed:  # only a model that is whole can begin another job
            return job.is_split and not job.is_whole
        return job.is_started

    @property
    def has_replaced_model(self) -> bool:
        """Whether the script has assigned another model, such as a merged one, while the first model's job runs."""
        job = self.latest
        return job is not None and job.model is not self._trainer.model and job.is_running and job.is_whole

    @property
    def running(self) -> TrainerJob:
        assert self.latest is not None
        return self.latest

    def take_model(self) -> None:
        take_model(self._trainer.model, self.world.device, is_split=self.world.num_stages > 1)

    def current(self) -> TrainerJob:
        """Return the job of the current model and optimiser. Until a job starts, it is rebuilt from the arguments."""
        trainer = self._trainer
        if not self.is_started:
            check_main_guard()
        self.identify()
        if not self.is_started:
            if self.world.has_connected:  # the connection belongs to a job that has ended, or was refused
                self.world = _join(trainer.args)
            self.take_model()  # the script may have assigned a new model
            remove_loss_weights(trainer.model)
            trainer.create_optimizer()
            loss = TrainerLoss(trainer, self._inherited)
            code = {**loss.own_code(), "models": loss.other_models()}
            add_loss_weights(trainer.model, _unwrapped(trainer.optimizer), code)
            self.latest = TrainerJob(trainer.model, _unwrapped(trainer.optimizer), loss, self.world, trainer.args)
            self.model_size = None
            self.follow_main()
        elif _unwrapped(trainer.optimizer) is not self.running.optimizer:
            raise UserError("the trainer's optimiser was replaced after its first step or evaluation; set it earlier")
        return self.running

    def follow_main(self) -> None:
        """Make the job's main rank transformers' process 0. The main rank changes if a pipeline is lost."""
        state = self._trainer.args.distributed_state
        if self.running.is_main:
            state.process_index = 0
        else:
            state.process_index = self.world.rank or self.world.size  # anything but 0
        self._trainer.accelerator.state.process_index = state.process_index

    def count_parameters(self) -> None:
        """Record the size of a transformers model while it is whole; the size cannot change once it is split."""
        if self.running.is_split:
            return
        count: Any = getattr(self._trainer.model, "num_parameters", None)
        if getattr(count, "__func__", None) is transformers.PreTrainedModel.num_parameters:
            with without_loss_weights(self._trainer.model):
                self.model_size = count(exclude_embeddings=True)

    def start(self, batch: Batch) -> None:
        trainer = self._trainer
        self.count_parameters()
        settle_models(trainer.model, others=vars(trainer).values())
        self.running.start(
            batch,
            lambda inputs: trainer._get_num_items_in_batch([inputs], trainer.args.device),
            for_training=trainer.is_in_train,
            collator_needs_batch=self._collator_findings.traits.needs_batch,
        )
        host_store().unlink_files()  # all ranks have reached the start, so all have loaded their models
        trim_heap()  # release the memory that the trials have freed

    def ensure_started(self, loader: Any = None) -> TrainerJob:
        """Start the job outside a training step: on a batch of the training data, or else of `loader`."""
        trainer = self._trainer
        job = self.latest
        if job is None or not trainer.is_in_train:
            job = self.current()
        if not job.is_started:
            with kept_generators(self.world.device):
                if trainer.train_dataset is not None:
                    loader = self.global_loader(partial(type(trainer).get_train_dataloader, trainer))
                batch = self.batch_of(next(iter(loader)))
            labels = [batch.inputs.get(name) is not None for name in trainer.label_names] or [trainer.can_return_loss]
            job.loss.has_labels = trainer.train_dataset is not None or all(labels)
            self.start(batch)
        return job

    def batch_of(self, inputs: Any) -> Batch:
        """Return a batch to start on. The parts of its trials may be too small for the collator."""
        trainer = self._trainer
        size = trainer.args.per_device_train_batch_size

        def collate(samples: Sequence[Any]) -> Any:
            def of_positions(positions: Sequence[int]) -> Any:
                return trainer.data_collator(copies_of([samples[position] for position in positions]))

            return collate_enough(of_positions, len(samples), size, needs_rows=False)[0]

        needs_batch = self._collator_findings.traits.needs_batch
        return Batch(inputs, collate if needs_batch else trainer.data_collator, trainer._prepare_inputs)

    def global_loader(self, make_loader: Any) -> Any:
        """Return the loader that a single process would have for the batches of all pipelines."""
        trainer = self._trainer
        if self._is_making_loader:  # the program's `get_resumed_dataloader` has called `get_train_dataloader`
            return make_loader()
        size = self.running.settings.global_batch_size(self.world.num_pipelines)
        self._collator_findings = CollatorFindings(is_shared=trainer.args.dataloader_num_workers > 0)
        is_stream = isinstance(trainer.train_dataset, IterableDataset)
        collator = KeepingCollator(trainer.data_collator, seals=is_stream, findings=self._collator_findings)
        with (
            replaced(self, _is_making_loader=True),
            patches.GLOBAL_LOADER.applied(trainer.args, per_device_train_batch_size=size),
            patches.AS_PROCESS_ZERO.applied(trainer.args.distributed_state, process_index=0),
            patches.GLOBAL_LOADER.applied(trainer, _train_batch_size=size, data_collator=collator),
        ):
            loader = make_loader()
        hide_rank_in_loader(loader)
        return loader

    def samples_per_update(self, args: Any) -> int:
        """Return the number of samples in an update over all pipelines, even before there is a job."""
        if self._is_making_loader:
            return int(self._trainer._train_batch_size * args.gradient_accumulation_steps)
        settings = for_this_attempt(resolve_options(checks.options_of(args, self.world), []).settings, self.world)
        return int(settings.global_batch_size(self.world.num_pipelines) * args.gradient_accumulation_steps)

    def end(self) -> None:
        if self.latest is not None:
            self.latest.end()


def _join(args: Any) -> World:
    """Join the job, and set the device of `args` to this rank's device."""
    checks.check_arguments(args)
    options = resolve_options(checks.options_of(args), [])
    checks.check_options(options)
    world = join_job(options, amp_source="trainer")
    for_this_attempt(options.settings, world)  # refuses what --replan cannot do
    with logging_rank(world.rank):
        set_up_device(options.settings, world)
    patches.DEVICE_OF_ARGUMENTS.set(args, _setup_devices=world.device, _n_gpu=int(world.device.type == "cuda"))
    args.distributed_state.device = world.device
    return world


def _unwrapped(optimizer: Any) -> Any:
    return optimizer.optimizer if isinstance(optimizer, AcceleratedOptimizer) else optimizer
