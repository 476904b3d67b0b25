"""The --profile file, read once per worker for both the partition and the memory check."""

from __future__ import annotations

from pathlib import Path

import torch

from pipeline.models.profile_file import BlockCost, Profile
from pipeline.models.profiler import load_profile
from pipeline.settings import Settings
from pipeline.train.plan import AMP, Task, microbatch_size


class ProfileCache:
    """The block costs of a task on one device, from --profile; `path` is None without that option."""

    def __init__(self, settings: Settings, task: Task, device: torch.device) -> None:
        self.path = Path(settings.profile) if settings.profile else None
        self._settings, self._model, self._device = settings, task.model, device
        self._profile: Profile | None = None

    def costs(self) -> tuple[BlockCost, ...] | None:
        """Return the cost of every block, or None while the file does not exist; raises as `read`."""
        profile = self.read()
        return None if profile is None else profile.costs

    def read(self) -> Profile | None:
        """Return the profile with this device first, or None while the file does not exist.

        Raises:
            UserError: the file is not a profile, or is one of another model or configuration.
        """
        if self._profile is None and self.path is not None and self.path.exists():
            batch, autocast = microbatch_size(self._settings), AMP[self._settings.amp]
            self._profile = load_profile(self.path, self._model, batch=batch, device=self._device, autocast=autocast)
        return self._profile
