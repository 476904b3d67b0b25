"""--chunked-loss: when a run computes its head and its loss in chunks."""

from __future__ import annotations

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
    """Return the size from which the logits of the start-up's example are chunked, before memory is estimated."""
    if settings.chunked_loss != "auto":
        return 0 if settings.chunked_loss == "on" else math.inf
    return device_memory(device) / 2


def choose_chunked_loss(settings: ComputeConfig, model: LayeredModel, *, is_short: bool = False) -> bool:
    """Chunk the loss if the option says so, or leaves it open and memory `is_short`; return whether it is chunked."""
    is_given = settings.chunked_loss == "on"
    has_begun = isinstance(model, CutModel) and model.recipe.head.path is not None
    is_needed = is_short and settings.chunked_loss == "auto" and _has_embeddings(model)
    if not (is_given or has_begun or is_needed):
        return False
    obstacle = model.recipe.chunk_loss() if isinstance(model, CutModel) else f"{model.name} is given as blocks"
    if obstacle is None:
        logger.info("the head and the loss are computed in chunks" + ("" if is_given else ", since memory is short"))
    elif is_given:
        logger.warning(f"warning: --chunked-loss has no effect, and the logits stay whole: {obstacle}")
    return obstacle is None


def chunk_loss_if_short(settings: Settings, memory: MemoryModel, collectives: Collectives | None) -> None:
    """Under `auto`, chunk the loss if the estimate demands it. All ranks call it; a dry run has no `collectives`."""
    model = memory.task.model
    if settings.chunked_loss != "auto" or not isinstance(model, CutModel) or not _has_embeddings(model):
        return
    if memory.ask_leader(collectives, lambda: memory.is_short(settings)) and model.recipe.head.path is None:
        with GENERATOR_LOCK:
            choose_chunked_loss(settings, model, is_short=True)
        memory.forget_sizes()


def _has_embeddings(model: LayeredModel) -> bool:
    """Whether this may be a language model; the logits of a classifier are too small to matter."""
    modules = model.recipe.template.modules() if isinstance(model, CutModel) else ()
    return any(isinstance(each, nn.Embedding) for each in modules)
