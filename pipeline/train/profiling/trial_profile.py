"""One measurement of the blocks for all trials of `heturun compare`, so that noise cannot vary their partitions.

The first trial that needs the costs stores them, in a file that is named after the model, micro-batch, device and
precision. The trials that follow read that file.
"""

import hashlib
import json
from collections.abc import Callable
from dataclasses import astuple
from pathlib import Path

from pipeline.core.options.flags import flags_of
from pipeline.models.profile_file import Conditions, Profile, profile_of, read_profile_file, save_profile
from pipeline.models.profiler import blocks_and_sizes
from pipeline.settings import Settings
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.zoo.config import ModelConfig

# Options that change what the blocks compute, possibly without changing the blocks' names and sizes.
MODEL_OPTIONS = (*(flag.field for flag in flags_of(ModelConfig)), "loss", "chunked_loss", "channels_last")


def shared_profile(
    directory: Path, conditions: Conditions, settings: Settings, cache: ProfileCache, measure: Callable[[], Profile]
) -> Profile:
    """Return the costs that the trials in `directory` share, after calling `measure` if there are none yet.

    Raises:
        UserError: the file cannot be written or read.
    """
    options = {name: getattr(settings, name) for name in MODEL_OPTIONS if not name.startswith("init")}
    identity = json.dumps([astuple(conditions), blocks_and_sizes(cache.model), options])
    path = directory / f"{hashlib.sha256(identity.encode()).hexdigest()[:16]}.json"
    if not path.exists():
        (measured,) = measure().all_devices
        # The saved profile includes estimates for the job's other kinds of GPU.
        save_profile(path, profile_of(cache.devices.for_all_kinds(measured)))
    return read_profile_file(path)
