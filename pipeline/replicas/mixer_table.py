"""The table that gives a synchroniser its mixer, by its timing and its promises. DESIGN.md lists the results."""

from collections.abc import Callable
from typing import NamedTuple

from pipeline.replicas.background_mixer import BackgroundMixer
from pipeline.replicas.delayed_mixer import DelayedMixer
from pipeline.replicas.mixers import DirectMixer, Mixer, ReceivingMixer
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.sync.model_averaging.adpsgd import AdPsgd, RoundedAdPsgd
from pipeline.sync.model_averaging.group_mean import GroupMean
from pipeline.sync.protocol import BaseSynchroniser, declares, inherits_mix
from pipeline.sync.timing import Timing

MixerClass = type[Mixer] | type[BackgroundMixer] | type[DelayedMixer]


class Row(NamedTuple):
    """A mixer, and the timing and the promise that it needs; None stands for any."""

    timing: Timing | None
    promise: str | None
    mixer: MixerClass


# The first row that fits counts. The first two mixers call no `mix`. A plug-in with its own `mix` gets neither: the
# timing "delayed" is refused (`sync/plugin.py`), and `mix_is_mean` does not hold.
MIXERS = (
    Row("delayed", None, DelayedMixer),  # Streaming DiLoCo's fragments, applied a fixed number of updates later
    Row("background", "mix_is_mean", BackgroundMixer),  # the mean of the live weights, part by part
    Row(None, "overlaps_pull", ReceivingMixer),  # `mix`, whose result the next forward uses as it arrives
    Row("blocking", "borrows_weights", DirectMixer),  # `mix` on the live weights
    Row(None, None, Mixer),  # `mix` on a copy of the weights
)
# The synchronisers that exchange weights themselves, and their variants under --compressor. A subclass keeps its `mix`.
ROUNDED = {AdPsgd: RoundedAdPsgd}


def with_rounding(
    sync: BaseSynchroniser, rounding: WeightRounding | None, is_remote: Callable[[int], bool]
) -> BaseSynchroniser:
    """Return the synchroniser that a mixer calls, if weights are rounded on their way to remote replicas."""
    for plain, rounded in ROUNDED.items():
        if rounding is not None and type(sync) is plain:
            return rounded(seed=sync.seed, rounding=rounding, is_remote=is_remote)
    return sync


def mixer_for(sync: BaseSynchroniser, *, updates_separately: bool) -> MixerClass:
    """Return the class that runs the rounds of `sync`.

    Args:
        updates_separately: whether the stage can replace each parameter by itself, as its values arrive.
    """
    holds = {
        "mix_is_mean": declares(sync, "mix_is_mean") and inherits_mix(sync, GroupMean),
        "overlaps_pull": sync.overlaps_pull and updates_separately,
        "borrows_weights": declares(sync, "borrows_weights"),
        None: True,
    }
    return next(row.mixer for row in MIXERS if row.timing in (sync.timing, None) and holds[row.promise])
