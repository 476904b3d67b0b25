"""`heturun.cut`: cut an unchanged model, checking the result on one rank only."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Any

from torch import nn

from pipeline.api.stored_weights import stored_weights
from pipeline.cluster.exit_handler import control_channel
from pipeline.cluster.rank_info import identify
from pipeline.cluster.rendezvous import share_progress
from pipeline.core.log import logging_rank
from pipeline.errors import UserError
from pipeline.models.replay import cut as replay
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.units import check_is_cuttable


def cut(
    model: nn.Module, example: Any, *, loss: Loss | None = None, check: bool = True, init: str | Path | None = None
) -> replay.CutModel:
    """Cut a model into blocks that a pipeline can train, without changing it. Parameters keep their names.

    Args:
        example: a small batch: a dict of tensors, (input, label), or whatever `loss` takes.
        loss: (model, batch) -> a scalar mean, or (that, {name: mean}). By default `model(**batch).loss` for a dict,
            and the cross-entropy for (input, label).
        check: on rank 0, compare the loss and the gradients of the cut model with those of the whole one.
        init: initial weights, as a hub name, a directory or a file. The model may then be on the meta device: each rank
            reads only the parameters of its own stage, and the check runs on random stand-ins for them.

    Raises:
        UserError: the model cannot be cut.
    """
    me = identify(os.environ, hostname=socket.gethostname())
    rank = me.rank
    share_progress(me, control_channel())
    check_is_cuttable(model)
    if loss is not None and (isinstance(loss, type) or not callable(loss)):
        raise UserError(f"loss is a {type(loss).__name__}; expected a function (model, batch) -> mean loss")
    with logging_rank(rank):
        stored = None if init is None else stored_weights(model, init)
    checks_here = check and rank == 0
    return replay.cut(model, example, loss=loss, check=checks_here, stored=stored)
