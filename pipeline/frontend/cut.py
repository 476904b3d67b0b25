"""Cut an unchanged model: `heturun.cut`, which makes a copy, and the cut that `fit` and `Pipeline` make in place."""

import os
import socket
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from pipeline.checkpointing.pretrained import Source, find_initial_weights, open_source
from pipeline.cluster.exit_handler import control_channel
from pipeline.cluster.rank_info import identify
from pipeline.cluster.rendezvous import share_progress
from pipeline.cluster.world import World
from pipeline.core.frame_stack import with_room_for_callees
from pipeline.core.io.hf_hub import is_hub_model_id
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import UserError, attempt
from pipeline.models.dtypes import dtype_name
from pipeline.models.origins import Origin, StoredTensor
from pipeline.models.quantised import VALUE
from pipeline.models.replay import cut as replay
from pipeline.models.replay.batch import BatchFormat, Loss
from pipeline.models.replay.meta import Stored, check_has_values, fill_buffers
from pipeline.models.replay.trial import CPU, Conditions
from pipeline.models.replay.units import check_is_module, named_state
from pipeline.replan.findings import reuse_plan
from pipeline.settings import Settings
from pipeline.train.choices.chunked_loss import max_logit_bytes
from pipeline.train.plan import AMP, microbatch_size

logger = get_logger(__name__, rank_zero_only=True)


def cut(
    model: nn.Module, example: Any, *, loss: Loss | None = None, check: bool = True, init: str | Path | None = None
) -> replay.CutModel:
    """Cut a copy of a model into blocks that a pipeline can train. Parameters keep their names.

    The copy is traced on the current GPU if the script has used one, and otherwise on the CPU.

    Args:
        example: a small batch: a dict of tensors, (input, label), or whatever `loss` takes.
        loss: (model, batch) -> a scalar mean, or (mean, {name: mean}). By default `model(**batch).loss` for a dict,
            and the cross-entropy for (input, label).
        check: on rank 0, compare the cut model with the whole one.
        init: initial weights, as a hub name, a directory or a file. The model may then be on the meta device: each rank
            reads only the parameters of its own stage, and the check runs on random stand-ins for them.

    Raises:
        UserError: the model cannot be cut.
    """
    identity = identify(os.environ, hostname=socket.gethostname())
    share_progress(identity, control_channel())
    check_is_module(model)
    device = CPU
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        device = torch.device("cuda", torch.cuda.current_device())
    options = replay.CutOptions(
        check=check, checks_now=identity.rank == 0, threads=identity.threads, conditions=Conditions(device)
    )
    with logging_rank(identity.rank):
        stored = None if init is None else stored_weights(model, init)
        return replay.cut(model, example, loss=loss, stored=stored, options=options)


@with_room_for_callees
def cut_for_run(
    model: nn.Module,
    batches: BatchFormat,
    settings: Settings,
    world: World,
    *,
    loss: Loss | None,
    evaluates: bool,
    check: bool,
    stored: Stored | None = None,
) -> replay.CutModel:
    """Return the model as this run's blocks: a single block, unless the run has several stages or measures blocks.

    Args:
        stored: the result of `prepare_for_trials`. The blocks read it themselves; the worker must not load it again.

    Raises:
        UserError: the model cannot be cut.
    """
    if not isinstance(check, bool):
        raise UserError(f"check={check!r:.60}: expected True or False")
    stages = max(world.placement.depths) * settings.num_stages_per_worker
    threads = world.identity.threads
    options = replay.CutOptions(
        in_place=not threads,
        split=stages > 1 or bool(settings.measure or (settings.dry_run and settings.profile)),
        splits_later=settings.attempt is not None,
        evaluates=evaluates,
        check=check,
        partition_unknown=False,
        threads=threads,
        conditions=trial_conditions(settings, world),
        microbatch_size=microbatch_size(settings),
        max_logit_bytes=max_logit_bytes(settings, world.device),
        find_plan=reuse_plan,
    )
    return replay.cut(model, batches, loss=loss, stored=stored, options=options)


def prepare_for_trials(model: nn.Module, settings: Settings) -> Stored | None:
    """Give a model on the meta device its buffers, so that trial forwards run it like any other.

    Returns:
        The readers of the model's stored weights; None for a model that already has weights.

    Raises:
        UserError: `settings.init` does not provide what the model lacks.
    """
    if is_on_meta(model) and (settings.dry_run or settings.measure) and not _is_at_hand(settings.init):
        stored = _without_weights(model)
    elif is_on_meta(model) and settings.init is not None:
        stored = stored_weights(model, settings.init, partial=settings.init_partial)
    else:
        check_has_values(model)
        return None
    fill_buffers(model, stored)
    return stored


def trial_conditions(settings: Settings, world: World) -> Conditions:
    """Return the device and precision of this rank's trial forwards, which are the same as in training."""
    return Conditions(world.device, AMP[settings.amp])


def is_on_meta(model: object) -> bool:
    """Return whether any of a module's weights are on the meta device."""
    return isinstance(model, nn.Module) and any(tensor.is_meta for _, tensor in named_state(model))


def _is_at_hand(init: str | None) -> bool:
    """Whether a run that needs no weights can check `init` without downloading it; if not, logs the reason."""
    if init is None:
        return False
    if is_hub_model_id(init):
        reason = "it is not on this host"
    else:
        source = attempt(lambda: open_source(init))
        if isinstance(source, Source):
            return True
        reason = str(source)
    logger.warning(f"warning: init={init!r} was not checked ({reason}); it must be available for training")
    return False


def _without_weights(model: nn.Module) -> Stored:
    """Return readers of zeros in place of stored tensors; tracing and measuring read only the buffers."""

    def zeros(tensor: torch.Tensor, name: str) -> torch.Tensor:
        return torch.zeros(tensor.shape, dtype=tensor.dtype, device="cpu")

    return {
        name: StoredTensor(Origin("", {VALUE: name}, dtype_name(tensor.dtype)), partial(zeros, tensor))
        for name, tensor in named_state(model)
        if tensor.is_meta
    }


def stored_weights(model: nn.Module, init: str | Path, *, partial: bool = False) -> Stored:
    """Return a reader for each of the model's tensors that `init` has, and log them; see `find_initial_weights`."""
    stored, line = find_initial_weights(model, open_source(init), partial=partial)
    logger.info(line)
    return stored
