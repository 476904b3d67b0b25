"""The --profile file, read once per worker for both the partition and the memory check."""

from functools import partial
from pathlib import Path

import torch

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.profile_file import BlockCost, Profile
from pipeline.models.profiler import load_profile
from pipeline.models.replay.cut import CutModel
from pipeline.settings import Settings
from pipeline.train.plan import AMP, Task, microbatch_size
from pipeline.train.profiling.device_survey import DeviceSurvey

logger = get_logger(__name__, rank_zero_only=True)


class ProfileCache:
    """The block costs of a task on one device, from --profile; `path` is None without that option.

    Attributes:
        model: the model that the profile describes: the task's, or the same with each level of layers as one block.
        quick: without --profile, the quick measurement once it has been made.
        devices: the devices of the other ranks, which may differ from this rank's.
        tables: the costs of the blocks and stages as text, for each partition that this rank has balanced.
    """

    def __init__(self, settings: Settings, task: Task, device: torch.device) -> None:
        self.path = Path(settings.profile) if settings.profile else None
        self._settings = settings
        self._task = task
        self.model = task.model
        self._device = device
        self._profile: Profile | None = None
        self.quick: Profile | None = None
        self.devices = DeviceSurvey(task.model, settings.amp)
        self.tables: list[str] = []

    def costs(self) -> tuple[BlockCost, ...] | None:
        """Return every block's cost; None if the file is missing or its blocks are whole levels. Raises like `read`."""
        profile = self.read()
        if profile is None or self.model is not self._task.model:
            return None
        return profile.costs

    def read(self) -> Profile | None:
        """Return the profile with this device first, or None while the file does not exist.

        Raises:
            UserError: the file is not a profile, or is the profile of another model or configuration.
        """
        if self._profile is None and self.path is not None and self.path.exists():
            batch = microbatch_size(self._settings)
            autocast = AMP[self._settings.amp]
            load = partial(load_profile, self.path, batch=batch, device=self._device, autocast=autocast)
            try:
                self._profile = load(self.model)
            except UserError:
                coarse = self.model.with_whole_levels() if isinstance(self.model, CutModel) else None
                if coarse is None:
                    raise
                self._profile = load(coarse)
                self.model = coarse
            if self._profile.conditions.channels_last != self._settings.channels_last:
                measured = "without" if self._settings.channels_last else "with"
                logger.warning(
                    f"warning: profile {self.path} was measured {measured} --channels-last, unlike this run, so the "
                    "stages may be uneven; delete it to measure again"
                )
        return self._profile
