"""The file of --profile, read once by a worker: both its cut and its memory follow from it."""

from __future__ import annotations

from pathlib import Path

import torch

from pipeline.models.profile_file import BlockCost
from pipeline.models.profiler import load_profile
from pipeline.settings import Settings
from pipeline.train.plan import AMP, Task, microbatch_size


class ProfileCache:
    """That of a task on this device; `path`: where it is, or is to be written, if anywhere."""

    def __init__(self, settings: Settings, task: Task, device: torch.device) -> None:
        self.path = Path(settings.profile) if settings.profile else None
        self._settings, self._model, self._device = settings, task.model, device
        self._costs: tuple[BlockCost, ...] | None = None

    def costs(self) -> tuple[BlockCost, ...] | None:
        """Of every block; None while there is no file.

        Raises:
            UserError: it is no profile, or was measured of something else.
        """
        if self._costs is None and self.path is not None and self.path.exists():
            batch, autocast = microbatch_size(self._settings), AMP[self._settings.amp]
            profile = load_profile(self.path, self._model, batch=batch, device=self._device, autocast=autocast)
            self._costs = profile.costs
        return self._costs
