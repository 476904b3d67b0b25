"""The last resort for trained weights that cannot be written where they belong: a temporary directory."""

import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from pipeline.checkpointing.safetensors_writer import save_tensors
from pipeline.errors import first_line


class Rescued(NamedTuple):
    """A clause that says where the weights are, or why they are not; and their directory, if they were written."""

    note: str
    folder: Path | None = None


def rescue(write: Callable[[Path], Path], what: str) -> Rescued:
    """Have `write` fill a new temporary directory; it returns the path to tell the user."""
    host = os.environ.get("HETURUN_HOST") or socket.gethostname()
    folder = None
    try:
        folder = Path(tempfile.mkdtemp(prefix="heturun-weights-"))
        return Rescued(f"the {what} are in {write(folder)} on {host}", folder)
    except Exception as error:  # the failure that has led here must still be reported
        if folder is not None:
            shutil.rmtree(folder, ignore_errors=True)
        return Rescued(f"the {what} could not be saved anywhere else on {host} either ({first_line(error)})")


def rescue_stage(
    state: Mapping[str, Tensor],
    ties: Mapping[str, str],
    *,
    stage: int,
    stages: int,
    metadata: Mapping[str, str],
    what: str = "weights",
) -> str:
    """Rescue a stage's weights as safetensors, and return the `Rescued.note`.

    Args:
        state: 'model.NAME' -> tensor.
        ties: name of a tied copy -> its owner's name; the stage that holds the owner writes both.
    """
    weights = {name.removeprefix("model."): tensor for name, tensor in state.items()}
    weights |= {alias: weights[owner] for alias, owner in ties.items() if owner in weights}

    def write(folder: Path) -> Path:
        path = folder / ("model.safetensors" if stages == 1 else f"model-stage-{stage}-of-{stages}.safetensors")
        save_tensors(weights, path, metadata)
        return path

    return rescue(write, f"{what} of stage {stage}").note
