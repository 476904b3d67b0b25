"""Count the passes that a stream has begun, since some streams seed each shuffle with that number.

MosaicML's `StreamingDataset` and WebDataset's `detshuffle` have no `set_epoch`, and count the calls of `__iter__`. A
run that resumes in the third epoch must thus begin two passes first, or it would train the rest of another order. The
checks at the start may have begun further passes, so a checkpoint stores how many there were.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torch.utils.data import IterableDataset

from pipeline.core.log import get_logger

logger = get_logger(__name__, rank_zero_only=True)

CHECKED_SAMPLES = 4
KEPT_EPOCHS = 4  # a reader may be ahead of the job


class EpochStart(NamedTuple):
    """How a stream has begun an epoch.

    Attributes:
        extra_passes: the passes that the stream had begun before, beyond one for each earlier epoch.
        checksums: the checksums of the epoch's first samples.
    """

    epoch: int
    extra_passes: int
    checksums: Sequence[int] = ()


@dataclass
class _Count:
    begun: int = 0


_counts: WeakKeyDictionary[Any, _Count] = WeakKeyDictionary()  # a stream may have several readers, one after another


class PassCounter:
    """Counts the passes over one reader's stream."""

    def __init__(self, stream: Any) -> None:
        self._count = _Count()
        with suppress(TypeError):  # the stream has no hash, or allows no weak reference
            self._count = _counts.setdefault(stream, self._count)
        self._begun_at_first = self._count.begun
        self._extra = self._count.begun
        is_read_once = isinstance(stream, Iterator) and not isinstance(stream, IterableDataset)
        self._may_count = not is_read_once and not hasattr(stream, "set_epoch")
        self._catches_up = False
        self._checksums: dict[int, list[int]] = {}  # epoch -> checksums of its first samples
        self._expected: EpochStart | None = None

    def follow(self, stored: EpochStart | None) -> bool:
        """From now on, make up for the passes that the reader skips, to match the count of a checkpoint's run.

        Returns:
            Whether the current pass must be discarded, since that run had begun more passes before it.
        """
        self._catches_up = self._may_count
        if stored is None:
            return False
        is_behind = self._may_count and stored.extra_passes > self._extra
        self._extra = stored.extra_passes
        self._expected = stored
        if is_behind:
            self._checksums.clear()
        self._compare()
        return is_behind

    def missed(self, number: int) -> int:
        """Return how many passes the stream has to begin before pass `number`."""
        return max(0, number + self._extra - self._count.begun) if self._catches_up else 0

    def note_empty_pass(self) -> None:
        self._count.begun += 1

    def note_pass(self, number: int, *, from_state: bool) -> None:
        if from_state:  # the loaded state includes the count
            self._count.begun = number + self._extra
        self._extra = self._count.begun - number
        self._count.begun += 1

    def note_first_state(self) -> None:
        """Record that the stream has loaded its initial state."""
        self._count.begun = self._begun_at_first

    def note_sample(self, epoch: int, index: int, checksum: int) -> None:
        """Note one of an epoch's first `CHECKED_SAMPLES` samples."""
        if index == 0:
            self._checksums[epoch] = []
            self._checksums.pop(epoch - KEPT_EPOCHS, None)
        checksums = self._checksums.get(epoch, [])
        if index == len(checksums):
            checksums.append(checksum)
            self._compare()

    def start_of(self, epoch: int) -> EpochStart:
        """Return what a checkpoint in this epoch stores."""
        return EpochStart(epoch, self._extra, tuple(self._checksums.get(epoch, ())))

    def _compare(self) -> None:
        if self._expected is None:
            return
        expected = list(self._expected.checksums)
        found = self._checksums.get(self._expected.epoch, [])
        if len(found) >= len(expected) and found[: len(expected)] != expected:
            self._expected = None
            logger.warning(
                "warning: the stream begins the resumed epoch with different samples than before; unless random "
                "augmentation is the only cause, this epoch will skip some samples and repeat others; add a set_epoch "
                "method to the stream, and seed its shuffle with the epoch number"
            )
