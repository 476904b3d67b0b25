"""--chunked-loss: when a run computes its head and its loss in chunks."""

import math

import torch
from torch import nn

from pipeline.core.config.training import ComputeConfig
from pipeline.core.log import get_logger
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.profiling.memory_model import MemoryModel, device_memory

logger = get_logger(__name__, rank_zero_only=True)


def max_logit_bytes(settings: ComputeConfig, device: torch.device) -> float:
    """Return the logit bytes at which start-up chunks the loss, judged on its example before any memory estimate."""
    if settings.chunked_loss == "on":
        return 0
    if settings.chunked_loss == "auto":
        return device_memory(device) / 2
    return math.inf


def choose_chunked_loss(settings: ComputeConfig, model: LayeredModel, *, is_short: bool = False) -> bool:
    """Chunk the loss under `on`, or under `auto` if memory `is_short`; return whether the loss is chunked."""
    is_requested = settings.chunked_loss == "on"
    is_chunked_already = isinstance(model, CutModel) and model.recipe.head.path is not None
    is_needed = is_short and settings.chunked_loss == "auto" and _has_embeddings(model)
    if not (is_requested or is_chunked_already or is_needed):
        return False
    if isinstance(model, CutModel):
        obstacle = model.recipe.chunk_loss()
    else:
        obstacle = f"{model.name} is defined as a list of blocks"
    if obstacle is None:
        reason = "" if is_requested else ", since memory is tight"
        logger.info(f"the head and the loss are computed in chunks{reason}")
    elif is_requested:
        logger.warning(f"warning: --chunked-loss has no effect, and the full logits are materialised: {obstacle}")
    return obstacle is None


def chunk_loss_if_short(settings: Settings, memory: MemoryModel, collectives: Collectives | None) -> None:
    """Under `auto`, chunk the loss if estimated memory is short. All ranks call it; a dry run has no `collectives`."""
    model = memory.task.model
    if settings.chunked_loss != "auto" or not isinstance(model, CutModel) or not _has_embeddings(model):
        return
    is_short = memory.ask_leader(collectives, lambda: memory.is_short(settings))
    if is_short and model.recipe.head.path is None:
        with GENERATOR_LOCK:
            choose_chunked_loss(settings, model, is_short=True)
        memory.forget_sizes()


def _has_embeddings(model: LayeredModel) -> bool:
    """Whether this may be a language model; the logits of a classifier are too small to matter."""
    if not isinstance(model, CutModel):
        return False
    return any(isinstance(module, nn.Embedding) for module in model.recipe.template.modules())
