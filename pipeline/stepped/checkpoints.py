"""The checkpoints of `heturun.Pipeline`: `fit`'s checkpoints, with the state of the user's scheduler added.

The model may not be cut yet when a checkpoint is loaded. So what the user's code can see (the counters, the scheduler
and the optimiser's groups) is restored at once, and the tensors follow when the stage exists.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from pipeline.checkpointing.directory import TRAINER_STATE_DIRECTORY, checkpoints, find_latest
from pipeline.checkpointing.last_save import report_own_loop
from pipeline.checkpointing.resume import (
    ResumeState,
    find_resume_state,
    global_batch_warning,
    stored_global_batch,
)
from pipeline.checkpointing.visibility import is_listed
from pipeline.core.log import get_logger
from pipeline.errors import UserError, attempt
from pipeline.loading.stream_passes import EpochStart
from pipeline.loading.streams import StreamReader
from pipeline.loading.user_sampler import SHARED_INDICES
from pipeline.settings import Settings
from pipeline.stage.json_state import decode, encode
from pipeline.stage.optim.bound import MEMBER_LISTS
from pipeline.stage.optim.user import UserOptimizer
from pipeline.train.checks.data import StoredFingerprint, check_resumed_data, stored_fingerprint
from pipeline.train.loop.session import LOOP_STATE
from pipeline.train.loop.stepped import SteppedWorker
from pipeline.train.lr.user_scheduler import restore_scheduler
from pipeline.train.plan import Split
from pipeline.train.saving.stream_state import STREAM_START, epoch_start
from pipeline.train.saving.user_optimizer import UserOptimizerState, check_same_optimizer

logger = get_logger(__name__, rank_zero_only=True)

ORDER_SEED = "order_seed"  # key in a loop's stored values: the seed that has shuffled the epoch, if not the run's


class _LoadedBatch(NamedTuple):
    """The global batch of a checkpoint that was loaded.

    Attributes:
        is_recorded: whether the checkpoint records `size`. If not, `size` follows from the stored options, which do not
            describe a loop's own batches.
        has_schedule: whether a scheduler that counts steps was restored.
    """

    folder: str
    size: int
    is_recorded: bool
    has_schedule: bool


class LoopCheckpoints:
    """Saves and reads one loop's checkpoints, and keeps the loop from writing among another run's checkpoints."""

    def __init__(self, optimizer: UserOptimizer, settings: Settings) -> None:
        self._optimizer = optimizer
        self._settings = settings
        self._own: set[Path] = set()  # the directories that this loop has saved to or loaded from
        self._data: StoredFingerprint | None = None  # training data's fingerprint; only first stages have it
        self._stream: StreamReader | None = None  # reader of the training data, if they are a stream
        # A loaded checkpoint's directory and data fingerprint, until they are compared with the training data.
        self._loaded: tuple[str, StoredFingerprint | None] = "", None
        self._loaded_batch: _LoadedBatch | None = None  # global batch of a loaded checkpoint, until the next step
        self._begun_with: dict[int, int] = {}  # the epoch within which a checkpoint was loaded -> its seed
        self._global_batch = 0  # largest global batch since the start or last load; an epoch's last may be short

    def note_step(self, worker: SteppedWorker, global_batch: int) -> None:
        """Record a step's global batch for checkpoints, and warn if a checkpoint just loaded had a different one."""
        if global_batch > self._global_batch:
            self._global_batch = global_batch
            worker.plan = replace(worker.plan, global_batch=global_batch)
        loaded = self._loaded_batch
        self._loaded_batch = None
        if loaded is not None:
            self._warn_of_other_seed(worker)
        follows_options = global_batch == worker.plan.batch.global_size
        if loaded is None or not (loaded.is_recorded or follows_options):
            return
        warning = global_batch_warning(loaded.size, global_batch, folder=loaded.folder)
        if warning:
            logger.warning(warning)
            if loaded.has_schedule:
                logger.warning(
                    "warning: pipe.load: the scheduler keeps its stored schedule length and step count, although an "
                    "epoch now has a different number of steps; to change the length, load without scheduler= and "
                    "advance the scheduler to the current step"
                )

    def note_data(self, worker: SteppedWorker, train: Split) -> None:
        """Take the fingerprint of new training data, and warn if a checkpoint just loaded had different data."""
        self._data = stored_fingerprint(train) if worker.world.stage == 0 else None
        self._stream = getattr(train, "reader", None)
        directory, stored = self._loaded
        self._loaded = "", None
        if directory and worker.world.rank == 0:
            check_resumed_data(stored, self._data, directory=directory, run="")

    def order_seed(self, worker: SteppedWorker) -> int:
        """Return the seed that shuffles the present epoch; a resumed epoch keeps the order in which it began."""
        return self._begun_with.get(worker.position.epoch, worker.settings.seed)

    def _warn_of_other_seed(self, worker: SteppedWorker) -> None:
        """Warn if the seed decides a resumed epoch's samples in a way that the checkpoint does not keep."""
        seed = self.order_seed(worker)
        settings = worker.settings
        order = worker.sample_order()
        has_unstored_order = order is not None and order.size > SHARED_INDICES
        depends_on_seed = has_unstored_order or self._stream is not None or settings.partition_data != "random"
        if seed != settings.seed and depends_on_seed:
            logger.warning(
                f"warning: pipe.load: the epoch began with seed={seed}, but this run has {settings.seed}, so the rest "
                f"of that epoch may repeat samples and miss others; use seed={seed}"
            )

    def save(self, worker: SteppedWorker, directory: Path, scheduler: LRScheduler | None) -> None:
        """Write a checkpoint; all ranks call it.

        Raises:
            UserError: on all ranks, if the directory has another run's checkpoints or cannot be written.
        """
        problem = None
        if worker.collectives.is_leader or is_listed(directory):  # NFS remembers a name that was missing
            problem = attempt(lambda: self._check_writable(directory))
        worker.session.raise_on_all(problem)
        values: dict[str, Any] = {}
        if scheduler is not None:
            values = {"class": type(scheduler).__name__, "state": encode(scheduler.state_dict())}
        if self._stream is not None:
            values[STREAM_START] = epoch_start(self._stream, worker.data_position(worker.steps))
        seed = self.order_seed(worker)
        if seed != worker.settings.seed:
            values[ORDER_SEED] = seed
        worker.session.save_to(directory, worker.steps, values, fingerprint=self._data)
        self._loaded = "", None
        self._own.add(directory.resolve())
        if directory.name != TRAINER_STATE_DIRECTORY:  # a Trainer reports the end of its loop
            report_own_loop(worker.world)

    def _check_writable(self, directory: Path) -> None:
        if directory.exists() and not directory.is_dir():
            raise UserError(f"pipe.save: {directory} is a file; use a directory")
        if directory.resolve() in self._own:
            return
        existing = checkpoints(directory)
        if existing:
            raise UserError(
                f"pipe.save: {directory} has checkpoints of an earlier run (the last: {existing[-1].name}); "
                "continue that run with pipe.load, or use another directory"
            )

    def read(self, directory: Path, scheduler: LRScheduler | None) -> ResumeState:
        """Restore the scheduler and the optimiser's groups from the newest checkpoint, and return its resume state.

        Raises:
            UserError: there is no checkpoint, or it was saved with another optimiser or scheduler.
        """
        from pipeline.checkpointing import dcp  # slow to import

        if find_latest(directory) is None:
            raise UserError(f"pipe.load: there is no checkpoint in {directory}; pass a directory written by pipe.save")
        resume = find_resume_state(str(directory), self._settings, samples=None)
        values = dcp.read_values(resume.folder)
        states = values["states"]
        check_same_optimizer(states, self._optimizer, directory=resume.folder)
        stored = states.get(LOOP_STATE, {})
        if scheduler is not None:
            if stored.get("class") != type(scheduler).__name__:
                raise UserError(
                    f"pipe.load: {resume.folder} was saved with {stored.get('class', 'no scheduler')}, not with "
                    f"{type(scheduler).__name__}; pass the same scheduler= to pipe.save and pipe.load"
                )
            if restore_scheduler(scheduler, decode(stored["state"], like=scheduler.state_dict())):
                logger.warning(
                    f"warning: pipe.load: the script's {stored['class']} has different arguments from the one in "
                    f"{resume.folder}, and the stored ones override them; to keep the script's arguments, load without "
                    "scheduler="
                )
        optimizer = self._optimizer.optimizer
        group_options = decode(states[UserOptimizerState.name]["groups"], like=_options_of(optimizer))
        _set_options(optimizer, group_options)
        self._own.add(Path(resume.folder).resolve().parent)
        self._loaded = resume.folder, values["fingerprint"]
        self._begun_with = {}
        if resume.position.samples:
            self._begun_with[resume.position.epoch] = stored.get(ORDER_SEED, resume.settings["seed"])
        self._global_batch = 0
        self._loaded_batch = _LoadedBatch(
            folder=resume.folder,
            size=stored_global_batch(values),
            is_recorded=values.get("global_batch") is not None,
            has_schedule=scheduler is not None and not isinstance(scheduler, ReduceLROnPlateau),
        )
        return resume

    def weights(self, resume: ResumeState) -> dict[str, Tensor]:
        """Return the whole model's weights in a checkpoint."""
        from pipeline.checkpointing import dcp

        return dcp.read_weights(resume.folder, init=self._settings.init)


def stored_epoch_start(resume: ResumeState) -> EpochStart | None:
    """Return how the loop's stream had begun a checkpoint's epoch, if that is stored."""
    from pipeline.checkpointing import dcp  # slow to import

    stored = dcp.read_values(resume.folder)["states"].get(LOOP_STATE, {}).get(STREAM_START)
    return None if stored is None else EpochStart(*stored)


@contextmanager
def kept_group_options(optimizer: Optimizer) -> Iterator[None]:
    """Undo what the body does to the options of the optimiser's groups, such as their learning rates."""
    options = _options_of(optimizer)
    yield
    _set_options(optimizer, options)


def _options_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    return [{key: group[key] for key in group if key not in MEMBER_LISTS} for group in optimizer.param_groups]


def _set_options(optimizer: Optimizer, options: list[dict[str, Any]]) -> None:
    for group, group_options in zip(optimizer.param_groups, options, strict=True):
        group.update(group_options)
