"""What the parts of `heturun.Trainer` share: the rank's place in the job, and the job of the present model."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import transformers
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from typing_extensions import override

from pipeline.api.job import join_job
from pipeline.api.mapped_loading.moves import settle_models, take_model
from pipeline.api.options import resolve_options
from pipeline.cluster.world import World
from pipeline.core import patches
from pipeline.core.attempt import current_attempt
from pipeline.core.log import logging_rank
from pipeline.errors import UserError
from pipeline.hf_trainer import checks
from pipeline.hf_trainer.batches import GlobalBatch, KeepingCollator
from pipeline.hf_trainer.job import TrainerJob
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.models.global_rng import kept_generators
from pipeline.models.mapped.memory import trim_heap
from pipeline.models.mapped.store import host_store
from pipeline.train.attempts.attempt_settings import for_this_attempt
from pipeline.train.startup import set_up_device


class TrainerBase(transformers.Trainer):
    """Joins the job, and starts a `TrainerJob` when training, an evaluation or a checkpoint first needs one."""

    args: Any
    model: Any
    state: Any
    current_flos: Any
    lr_scheduler: Any
    preprocess_logits_for_metrics: Any
    _inherited: set[str]  # the attributes that no subclass has added
    _identify: Callable[[], None]  # under --replan, compares this host's script with the job

    def __init__(self, model: Any, args: Any, *more: Any, **named: Any) -> None:
        self._job: TrainerJob | None = None
        self._world = _join(args)
        self._attempt = current_attempt(os.environ)
        self._model_size: int | None = None  # its parameters without the embeddings
        with patches.NO_JIT_CHECKPOINT.applied(args, enable_jit_checkpoint=False):
            super().__init__(model, args, *more, **named)
        take_model(self.model, self._world.device, is_split=self._world.num_stages > 1)

    @property
    def _is_started(self) -> bool:
        job = self._job
        if job is None or job.model is not self.model:
            return False
        if job.is_closed:  # only a model that is whole can begin another job
            return job.is_split and not job.state.is_whole
        return job.is_started

    @property
    def _has_replaced_model(self) -> bool:
        """Whether the script has assigned another model, such as a merged one, while the first one's job runs."""
        job = self._job
        return job is not None and job.model is not self.model and job.loop.is_running and job.state.is_whole

    @property
    def _running(self) -> TrainerJob:
        assert self._job is not None
        return self._job

    def _current_job(self) -> TrainerJob:
        """Return the job of the present model and optimiser. One that has not started follows the arguments."""
        self._identify()
        if not self._is_started:
            if self._world.has_connected:  # for a job that has ended, or was refused
                self._world = _join(self.args)
            take_model(self.model, self._world.device, is_split=self._world.num_stages > 1)  # it may be a new one
            self.create_optimizer()
            loss = TrainerLoss(self, self._inherited)
            self._job = TrainerJob(self.model, _unwrapped(self.optimizer), loss, self._world, self.args)
            self._model_size = None
            self._follow_main()
        elif _unwrapped(self.optimizer) is not self._running.optimizer:
            raise UserError("the trainer's optimiser was replaced after its first step or evaluation; set it before")
        return self._running

    def _follow_main(self) -> None:
        """Make the job's main rank the process 0 of transformers; it changes if a pipeline is lost."""
        state = self.args.distributed_state
        if self._running.is_main:
            state.process_index = 0
        else:
            state.process_index = self._world.rank or self._world.size  # anything but 0
        self.accelerator.state.process_index = state.process_index

    def _count_parameters(self) -> None:
        """Note the size of a model of transformers while it is whole; once it is split, that cannot change."""
        if self._running.is_split:
            return
        count: Any = getattr(self.model, "num_parameters", None)
        if getattr(count, "__func__", None) is transformers.PreTrainedModel.num_parameters:
            self._model_size = count(exclude_embeddings=True)

    def _start(self, batch: GlobalBatch) -> None:
        self._count_parameters()
        settle_models(self.model, others=vars(self).values())
        self._running.start(batch, lambda inputs: self._get_num_items_in_batch([inputs], self.args.device))
        host_store().unlink_files()  # the ranks have met, so all have loaded their models
        trim_heap()  # of what the trials have freed

    def _ensure_started(self, loader: Any = None) -> TrainerJob:
        """Start the job outside a training step: on a batch of the training data, or else of `loader`."""
        job = self._job
        if job is None or not self.is_in_train:
            job = self._current_job()
        if not job.is_started:
            with kept_generators(self._world.device):
                if self.train_dataset is not None:
                    loader = self._global_loader(partial(type(self).get_train_dataloader, self))
                batch = self._global_batch(next(iter(loader)))
            labels = [batch.inputs.get(name) is not None for name in self.label_names] or [self.can_return_loss]
            job.loss.has_labels = self.train_dataset is not None or all(labels)
            self._start(batch)
        return job

    def _global_batch(self, inputs: Any) -> GlobalBatch:
        return GlobalBatch(inputs, self.data_collator, self._prepare_inputs)

    def _global_loader(self, make_loader: Any) -> Any:
        """Return the loader that a single process would have for the batches of all pipelines."""
        size = self._running.settings.global_batch_size(self._world.num_pipelines)
        with (
            patches.GLOBAL_LOADER.applied(self.args, per_device_train_batch_size=size),
            patches.AS_PROCESS_ZERO.applied(self.args.distributed_state, process_index=0),
            patches.GLOBAL_LOADER.applied(
                self, _train_batch_size=size, data_collator=KeepingCollator(self.data_collator)
            ),
        ):
            return make_loader()

    @override
    def _move_model_to_device(self, model: nn.Module, device: torch.device) -> None:
        """Leave the Trainer's own model to its stages. A subclass may give another, such as a teacher."""
        own_model = vars(self).get("model")  # the constructor may not have set it yet
        if own_model is not None and model is not own_model:
            super()._move_model_to_device(model, device)

    @override
    def floating_point_ops(self, inputs: dict[str, Any]) -> int:
        """Count the operations of the whole model, from the size that `_count_parameters` has noted."""
        if self._model_size is None:
            return super().floating_point_ops(inputs)
        with patches.MODEL_SIZE.applied(self.model, num_parameters=lambda **_: self._model_size):
            return super().floating_point_ops(inputs)

    @override
    def end(self) -> None:
        if self._job is not None:
            self._job.end()


def _join(args: Any) -> World:
    """Join the job, and make this rank's device that of the arguments."""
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
