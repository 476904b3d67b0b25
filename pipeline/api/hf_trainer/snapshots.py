"""A Trainer's snapshots under --replan: the stages' state, with the small files of its checkpoint among the values."""

from __future__ import annotations

import shutil
from base64 import b64decode, b64encode
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from transformers.trainer import SCHEDULER_NAME, TRAINER_STATE_NAME

from pipeline.api.hf_trainer.job import TrainerJob
from pipeline.errors import UserError
from pipeline.replan.snapshots import Snapshots
from pipeline.train.loop.session import LOOP_STATE

STATE_DIRECTORY = "heturun"  # in checkpoint-N: the stages' weights and optimiser state
_FILES = (TRAINER_STATE_NAME, SCHEDULER_NAME, "rng_state.pth")


class TrainerSnapshots:
    """The snapshots of one call of `train`.

    Attributes:
        resumed: the checkpoint, without an exported model, that this rank has made of the attempt's snapshot, if any.
    """

    def __init__(self, snapshots: Snapshots, rank: int) -> None:
        self.snapshots = snapshots
        directory = snapshots.resumed()
        self.resumed = None if directory is None else _unpack(directory, rank)
        self._has_begun = False  # until the first step

    def before_step(self, job: TrainerJob, output_dir: str, *, loads_best: bool) -> None:
        """Before the first step, find out whether the hosts share `output_dir`; called by all ranks.

        Raises:
            UserError: they do not, and the trainer `loads_best` model at the end.
        """
        if not self._has_begun:
            job.use_snapshots(self.snapshots, output_dir)
            if loads_best and not self.snapshots.is_shared:
                raise UserError(
                    f"load_best_model_at_end=True needs an output_dir that all hosts share, and {output_dir} is none; "
                    "give one, or leave it out"
                )
            self._has_begun = True

    def take(self, job: TrainerJob, write_files: Callable[[str], Path], *, background: bool) -> None:
        """Take a snapshot, on all ranks; `write_files` writes the small files below a directory, and returns where."""
        if not self._has_begun:
            return
        job.synchronise()
        with TemporaryDirectory(prefix="heturun-") as directory:
            checkpoint = write_files(directory)
            files = {name: b64encode((checkpoint / name).read_bytes()).decode() for name in _FILES}
        job.snapshot(files, background=background)


def _unpack(snapshot: Path, rank: int) -> str:
    from pipeline.checkpointing import dcp  # slow to import

    files = dcp.read_values(snapshot)["states"].get(LOOP_STATE, {})
    checkpoint = snapshot / f"rank-{rank}"
    if not files.keys() >= set(_FILES):
        raise UserError(f"the snapshot {snapshot} was not taken by a Trainer; start the job again with its own script")
    shutil.rmtree(checkpoint, ignore_errors=True)
    checkpoint.mkdir()
    for name in _FILES:
        (checkpoint / name).write_bytes(b64decode(files[name]))
    (checkpoint / STATE_DIRECTORY).symlink_to(snapshot.absolute())
    return str(checkpoint)
