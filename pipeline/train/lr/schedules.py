"""The optimiser factory of a run, and learning-rate schedules as pure functions of the update's number.

    lr_at = make_learning_rate(settings, updates_per_epoch=390)   # lr_at(0) = lr / W ... lr_at(W - 1) = lr
    optimizer = make_optimizer_factory(settings)(parameters)

The schedules have no state, so a resumed run only needs the update's number.
"""

import dataclasses
import math
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from types import MappingProxyType

from pipeline.core.config.optimizer import LearningRateConfig, OptimizerConfig
from pipeline.core.options.piecewise_lr import Piece, lr_at, parse_lr_pieces
from pipeline.core.plugins import is_plugin
from pipeline.errors import UserError
from pipeline.models.hidden_matrices import hidden_matrices
from pipeline.models.layered import LayeredModel
from pipeline.settings import Settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.stage.stage import OptimizerFactory
from pipeline.sync import make_synchroniser
from pipeline.sync.config import SyncConfig
from pipeline.sync.factory import momentum_before_compression
from pipeline.train.lr.large_batch import multipliers

LearningRate = Callable[[int], float]  # the number of an update, from 0 -> its learning rate

PHOTOS_DECAY = (0.2, 30)  # factor, epochs between decays
REFERENCE_DECAY = (0.1, 60)
STEP_FACTOR = 0.1
POLY_POWER = 2.0


def make_optimizer_factory(settings: SyncConfig, model: LayeredModel | None = None) -> OptimizerFactory:
    """Return the factory of the run's optimiser. If parameter servers update, the optimiser only stashes gradients.

    For a plugin, which `PluginOptimizer` builds, the result is AdamW: a stand-in for estimates of time and memory.

    Args:
        model: lets Muon find the hidden matrices by name, so the factory then needs named parameters. Without a model,
            every matrix counts as hidden.
    """
    if is_plugin(settings.optimizer):
        return make_optimizer("adamw", learning_rate=settings.learning_rate)
    if make_synchroniser(settings).server_side_optimizer:
        return GradientStash
    if momentum_before_compression(settings):
        return make_optimizer("sgd", learning_rate=settings.learning_rate, momentum=0.0)
    return make_optimizer(
        settings.optimizer,
        learning_rate=settings.learning_rate,
        weight_decay=settings.weight_decay,
        momentum=settings.momentum,
        nesterov=settings.nesterov,
        betas=settings.adam_betas,
        eps=settings.adam_eps,
        warmup_strategy=settings.warmup_strategy,
        hidden=None if model is None else muon_matrices(settings, model),
    )


def muon_matrices(settings: OptimizerConfig, model: LayeredModel) -> frozenset[str]:
    """Return the names of the weights that Muon updates; none under another optimiser.

    Raises:
        UserError: the optimiser is Muon, and the model has no hidden matrix.
    """
    if settings.optimizer != "muon":
        return frozenset()
    lock = nullcontext() if GENERATOR_LOCK.held_by_this_thread() else GENERATOR_LOCK
    with lock:  # building blocks draws random numbers
        names = hidden_matrices(model)
    if not names:
        raise UserError(
            f"--optimizer muon cannot train {model.name}: it has no 2-D weights other than embeddings, tied weights "
            "and the output head; choose --optimizer adamw"
        )
    return names


SCALES: Mapping[str, Callable[[float], float]] = MappingProxyType(
    {"none": lambda batches: 1.0, "linear": float, "sqrt": math.sqrt}
)


def with_scaled_lr(settings: Settings, *, pipelines: int) -> Settings:
    """Return the settings with the learning rate multiplied as --scale-lr says.

    One round is an update of K P batches (K: --accumulate, P: pipelines): directly under all-reduce, and otherwise as
    the mean of P replicas that each trained K batches (Goyal et al. 2017, section 2.1). Unequal batches count as
    fractions of the largest. A preset's rate refers to the preset's global batch, not to one batch.
    """
    samples_per_round = settings.accumulate * settings.global_batch_size(pipelines)
    factor = SCALES[settings.scale_lr](samples_per_round / (settings.rate_batch or settings.nominal_batch_size))
    return dataclasses.replace(settings, learning_rate=settings.learning_rate * factor)


def make_learning_rate(
    settings: LearningRateConfig,
    *,
    updates_per_epoch: int,
    batches_per_epoch: int | None = None,
    imagenet_style: bool = False,
    length: int | None = None,
) -> LearningRate:
    """Return the run's schedule: linear warm-up, then --lr-schedule; lbsgd has its own warm-up.

    Args:
        batches_per_epoch: needed if an epoch's last update has fewer than --accumulate batches.
        imagenet_style: as `Task.imagenet_style`.
        length: the schedule's updates; by default all --epochs, so a run that --max-steps cuts short keeps its curve.

    Raises:
        UserError: an epoch is too short for one update.
    """
    if updates_per_epoch < 1:
        raise UserError(
            f"--batch-size {settings.batch_size} with --accumulate {settings.accumulate}: "
            "an epoch has too few samples for one update; use a smaller batch"
        )
    lr = settings.learning_rate
    warmup = settings.warmup_updates(updates_per_epoch)
    total = settings.epochs * updates_per_epoch if length is None else length
    milestone_epochs = settings.lr_milestones or default_milestones(settings.epochs)
    milestones = [epoch * updates_per_epoch for epoch in milestone_epochs]
    if length is not None and not settings.lr_milestones:
        milestones = list(default_milestones(length))
    factor = STEP_FACTOR if settings.lr_factor is None else settings.lr_factor
    schedules: dict[str, Callable[[], LearningRate]] = {
        "reference": lambda: _sdpipe_schedule(settings, updates_per_epoch, imagenet_style=imagenet_style),
        "constant": lambda: constant(lr),
        "plateau": lambda: constant(lr),  # lowered by `pipeline.train.lr.scheduler`
        "step": lambda: step(lr, milestones=milestones, factor=factor),
        "poly": lambda: poly(lr, start=warmup, end=total, power=settings.lr_power or POLY_POWER),
        "linear": lambda: poly(lr, start=warmup, end=total, power=1.0),
        "cosine": lambda: cosine(lr, start=warmup, end=total),
        "pieces": lambda: piecewise(parse_lr_pieces(settings.lr_pieces or ""), updates_per_epoch=updates_per_epoch),
    }
    schedule = schedules[settings.lr_schedule]()
    if settings.optimizer != "lbsgd":
        # These options come from transformers' Trainer, whose warm-up has not risen yet at update 0.
        as_trainer = settings.lr_schedule == "linear" or settings.warmup_ratio is not None
        first = 0 if as_trainer else 1
        return warm_up(lr, updates=warmup, start=settings.warmup_from, then=schedule, first=first)
    if not batches_per_epoch:
        batches_per_epoch = updates_per_epoch * settings.accumulate
    growth = multipliers(settings, batches_per_epoch=batches_per_epoch)
    return lambda update: schedule(update) * growth(update)


def default_milestones(length: int) -> tuple[int, ...]:
    """Return where the "step" schedule decays by default: after a half and three quarters of the epochs or updates."""
    half = max(1, length // 2)
    three_quarters = max(1, 3 * length // 4)
    return tuple(sorted({half, three_quarters}))


def warm_up(lr: float, *, updates: int, then: LearningRate, start: float = 0.0, first: int = 1) -> LearningRate:
    """Rise linearly from `start` to `lr` over `updates` updates, and after that follow `then`.

    Args:
        first: by how many of the `updates` equal increments the rate has already risen at update 0.
    """

    def schedule(update: int) -> float:
        if update < updates:
            return start + (lr - start) * (update + first) / updates
        return then(update)

    return schedule


def constant(lr: float) -> LearningRate:
    """Return the constant schedule."""
    return lambda update: lr


def step(lr: float, *, milestones: Sequence[int], factor: float) -> LearningRate:
    """Multiply `lr` by `factor` at each milestone (in updates, ascending)."""
    return lambda update: lr * factor ** bisect_right(milestones, update)


def poly(lr: float, *, start: int, end: int, power: float = POLY_POWER) -> LearningRate:
    """Return the schedule lr (1 - t)^power, where t runs from 0 at update `start` to 1 at `end`."""
    return lambda update: lr * (1 - _progress(update, start, end)) ** power


def cosine(lr: float, *, start: int, end: int) -> LearningRate:
    """Return the schedule lr (1 + cos(pi t)) / 2, where t runs from 0 at update `start` to 1 at `end`."""
    return lambda update: lr * (1 + math.cos(math.pi * _progress(update, start, end))) / 2


def piecewise(pieces: Sequence[Piece], *, updates_per_epoch: int) -> LearningRate:
    """Return the schedule of --lr-pieces, which ignores --learning-rate."""
    return lambda update: lr_at(pieces, update / updates_per_epoch)


def decay_by_epoch(lr: float, *, factor: float, every: int, updates_per_epoch: int) -> LearningRate:
    """Return SDPipe's decay: after the epoch of index e the learning rate becomes lr factor^(e // every).

    The rate is set at the end of an epoch, so the first decay acts from epoch `every` + 1 (31 or 61) on.
    """

    def schedule(update: int) -> float:
        last_finished_epoch = max(0, update // updates_per_epoch - 1)
        return lr * factor ** (last_finished_epoch // every)

    return schedule


def _sdpipe_schedule(settings: OptimizerConfig, updates_per_epoch: int, *, imagenet_style: bool) -> LearningRate:
    if settings.task == "bert":
        return constant(settings.learning_rate)
    factor, every = PHOTOS_DECAY if imagenet_style else REFERENCE_DECAY
    return decay_by_epoch(settings.learning_rate, factor=factor, every=every, updates_per_epoch=updates_per_epoch)


def _progress(update: int, start: int, end: int) -> float:
    fraction = (update - start) / max(1, end - start)
    return min(1.0, max(0.0, fraction))
