"""A Trainer's snapshots under --replan: the stages' state, plus the Trainer's state, scheduler and random state.

A checkpoint stores the scheduler and the random state as pickles. A snapshot is sent between hosts, so it uses JSON.
"""

import random
import shutil
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from transformers.trainer import TRAINER_STATE_NAME

from pipeline.checkpointing.directory import TRAINER_STATE_DIRECTORY
from pipeline.errors import UserError
from pipeline.hf_trainer.job import TrainerJob
from pipeline.replan.snapshots import Snapshots
from pipeline.stage import json_state
from pipeline.stepped.job import LOOP_STATE

_VALUES = frozenset({"trainer_state", "scheduler", "random_state"})


class TrainerSnapshots:
    """The snapshots of one call of `train`.

    Attributes:
        resumed: the checkpoint directory that this rank has made from the attempt's snapshot, if any. It holds
            trainer_state.json and the stages' state.
    """

    def __init__(self, snapshots: Snapshots, rank: int) -> None:
        self.snapshots = snapshots
        self.resumed: str | None = None
        self._resumed_values: dict[str, Any] = {}
        directory = snapshots.resumed()
        if directory is not None:
            self._resumed_values = _read_values(directory)
            self.resumed = _as_checkpoint(directory, self._resumed_values["trainer_state"], rank)
        self._has_begun = False  # set before the first step

    def before_step(self, job: TrainerJob, output_dir: str, *, loads_best: bool) -> None:
        """Before the first step, find out whether the hosts share `output_dir`; called by all ranks.

        Raises:
            UserError: the hosts do not share `output_dir`, and the trainer loads the best model at the end.
        """
        if not self._has_begun:
            job.use_snapshots(self.snapshots, output_dir)
            if loads_best and not self.snapshots.is_shared:
                raise UserError(
                    f"load_best_model_at_end=True needs an output_dir that all hosts share, and {output_dir} is not "
                    "shared; use a shared directory, or remove the option"
                )
            self._has_begun = True

    def take(self, job: TrainerJob, write_files: Callable[[str], Path], scheduler: Any, *, background: bool) -> None:
        """Take a snapshot on all ranks. `write_files` writes Trainer's state below a directory and returns its path."""
        if not self._has_begun:
            return
        job.synchronise()
        with TemporaryDirectory(prefix="heturun-") as directory:
            checkpoint = write_files(directory)
            trainer_state = (checkpoint / TRAINER_STATE_NAME).read_text(encoding="utf-8")
        values = {
            "trainer_state": trainer_state,
            "scheduler": json_state.encode(scheduler.state_dict(), registered=True),
            "random_state": json_state.encode(_random_state()),
        }
        job.snapshot(values, background=background)

    def restore_scheduler(self, scheduler: Any) -> None:
        scheduler.load_state_dict(json_state.decode(self._resumed_values["scheduler"], like=scheduler.state_dict()))

    def restore_random_state(self) -> None:
        state = json_state.decode(self._resumed_values["random_state"])
        random.setstate(state["python"])
        np.random.set_state(state["numpy"])
        torch.set_rng_state(state["cpu"])
        if "cuda" in state and torch.cuda.is_available():  # the writer's host may have had other devices
            torch.cuda.set_rng_state(state["cuda"])


def _random_state() -> dict[str, Any]:
    """Return what Trainer keeps in rng_state.pth."""
    state = {"python": random.getstate(), "numpy": np.random.get_state(), "cpu": torch.get_rng_state()}
    if torch.cuda.is_available():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


def _read_values(snapshot: Path) -> dict[str, Any]:
    from pipeline.checkpointing import dcp  # slow to import

    values: dict[str, Any] = dcp.read_values(snapshot)["states"].get(LOOP_STATE, {})
    if not values.keys() >= _VALUES:
        raise UserError(
            f"the snapshot {snapshot} was not taken by a Trainer; restart the job with the script that started it"
        )
    return values


def _as_checkpoint(snapshot: Path, trainer_state: str, rank: int) -> str:
    checkpoint = snapshot / f"rank-{rank}"
    shutil.rmtree(checkpoint, ignore_errors=True)
    checkpoint.mkdir()
    (checkpoint / TRAINER_STATE_NAME).write_text(trainer_state, encoding="utf-8")
    (checkpoint / TRAINER_STATE_DIRECTORY).symlink_to(snapshot.absolute())
    return str(checkpoint)
