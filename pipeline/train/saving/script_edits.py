"""What a resume does with the options that were edited in the script's optimiser and scheduler objects.

Under `fit` the edits apply, as flags do. But a script may derive its options from WORLD_SIZE, so they count as edits
only at the WORLD_SIZE with which the options were stored. Otherwise, and in a caller's own loop, the stored values take
precedence, as in torch, and a warning names both.
"""

from collections.abc import Sequence

from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.train.lr.user_scheduler import UserLRScheduler
from pipeline.train.saving.stateful import Stateful
from pipeline.train.saving.user_optimizer import UserOptimizerState

logger = get_logger(__name__, rank_zero_only=True)

RATE_OPTIONS = {"lr", "initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum"}  # a schedule follows from them


class ScriptEdits:
    """Applies or reports the edits of one rank's script.

    Args:
        members: the rank's stateful parts.
        world_size: the script's WORLD_SIZE; None in a caller's own loop.
        trains: whether the run has batches left. If not, the edits are only listed.

    Attributes:
        of_optimizer, of_scheduler: the descriptions of the edits that the stored values do not overrule.
    """

    def __init__(self, members: Sequence[Stateful], *, world_size: int | None, trains: bool) -> None:
        self._optimizer = next((member for member in members if isinstance(member, UserOptimizerState)), None)
        self._scheduler = next((member for member in members if isinstance(member, UserLRScheduler)), None)
        self._world_size = world_size
        self._trains = trains
        self.of_optimizer: list[str] = []
        self.of_scheduler: list[str] = []
        if self._optimizer is not None:
            self._optimizer.world_size = world_size

    def after_load(self, *, reports: bool) -> None:
        """Handle the edits that a checkpoint has just overwritten; `reports` is False for a replica's own one."""
        optimizer = self._optimizer
        scheduler = self._scheduler
        if optimizer is None:
            return
        edits = optimizer.edits()
        of_scheduler = [] if scheduler is None else scheduler.edits()
        if not edits and not of_scheduler:
            optimizer.world_size = self._world_size
            return
        of_optimizer = optimizer.describe(edits)
        if self._world_size is None or self._world_size != optimizer.world_size:
            if reports:
                self._warn(of_optimizer, of_scheduler)
            return

        if reports:
            self.of_optimizer = of_optimizer
            self.of_scheduler = of_scheduler
        if not self._trains:
            return
        optimizer.apply(edits)
        if scheduler is not None and (of_scheduler or any(edit.name in RATE_OPTIONS for edit in edits)):
            scheduler.follow_script()
        if reports:
            logger.info(f"applying the script's new values: {', '.join(of_optimizer + of_scheduler)}")

    def _warn(self, of_optimizer: list[str], of_scheduler: list[str]) -> None:
        if self._world_size is None:
            remedy = "set them in your loop after pipe.load, or in a Trainer callback's on_train_begin"
        elif self._optimizer is not None and self._optimizer.world_size is not None:
            workers = plural(self._optimizer.world_size, "worker")
            remedy = f"resume on {workers}, since the script may derive them from WORLD_SIZE"
        else:  # the WORLD_SIZE of the stored options is unknown
            remedy = "set them in a one-off hook registered with optimizer.register_step_pre_hook"
        for name, edits in (("optimiser", of_optimizer), ("scheduler", of_scheduler)):
            if edits:
                logger.warning(
                    f"warning: the script builds its {name} with {', '.join(edits)}, but the stored values take "
                    f"precedence, as in torch; to apply the new ones, {remedy}"
                )
