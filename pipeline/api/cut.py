"""`heturun.cut`: cut an unchanged model, checking the result on one rank only."""

from __future__ import annotations

import os
import socket
from typing import Any

from torch import nn

from pipeline.cluster.rank_info import identify
from pipeline.models.replay import cut as replay
from pipeline.models.replay.batch import Loss


def cut(model: nn.Module, example: Any, *, loss: Loss | None = None, check: bool = True) -> replay.CutModel:
    """Cut a model into blocks that a pipeline can train, without changing it. Parameters keep their names.

    Args:
        example: a small batch: a dict of tensors, (input, label), or whatever `loss` takes.
        loss: (model, batch) -> a scalar mean, or (that, {name: mean}). By default `model(**batch).loss` for a dict,
            and the cross-entropy for (input, label).
        check: on rank 0, compare the loss and the gradients of the cut model with those of the whole one.

    Raises:
        UserError: the model cannot be cut.
    """
    checks_here = check and identify(os.environ, hostname=socket.gethostname()).rank == 0
    return replay.cut(model, example, loss=loss, check=checks_here)
