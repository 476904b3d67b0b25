"""What the whole job has trained so far, which every record of its metrics carries.

    attempt 1   start-up |== train ==| validate, save |== train ==X
    attempt 2                                start-up |== train =====| validate, save
    trained_s            0          40                40            90

Every last stage counts for itself, since any of them may become the logging rank. A resumed run continues from the
totals in its checkpoint, and a pipeline that joins continues from the totals of the replica whose weights it copies.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.core.io.safe_parse import parse_json

TAIL_BYTES = 1 << 16  # bytes read from the end of a metrics file; enough for its last whole record


class Totals(NamedTuple):
    """The training behind the job's current weights.

    Attributes:
        trained_s: seconds of training, without start-up, validations and checkpoints.
        trained_samples: samples of all pipelines, lost pipelines included. Between two sync points of an elastic job,
            batches that slower pipelines have under way count too.
        attempt: 1, and one more after every resume, restart or relaunch of the whole job.
    """

    trained_s: float = 0.0
    trained_samples: int = 0
    attempt: int = 1


class JobTotals:
    """Counts a job's `Totals`. It begins paused.

    Args:
        length: returns the number of samples in the global batch with the given index.
        clock: the clock, in seconds.
    """

    def __init__(self, length: Callable[[int], int], clock: Callable[[], float]) -> None:
        self._length = length
        self._clock = clock
        self.attempt = 1
        # The next two tuples are replaced whole, because another thread reads them for a pipeline that joins.
        self._time: tuple[float, float | None] = (0.0, None)  # (seconds so far, when counting resumed or None)
        self._batches = (0, 0)  # the next global batch index, and the samples before it
        self._epoch_start = Totals()

    def now(self) -> Totals:
        """Return the totals of the whole job."""
        trained_s, since = self._time
        if since is not None:
            trained_s += self._clock() - since
        _, samples = self._batches
        return Totals(trained_s, samples, self.attempt)

    def of_epoch(self) -> Totals:
        """Return the part of the totals that belongs to the current epoch."""
        totals = self.now()
        start = self._epoch_start
        return Totals(totals.trained_s - start.trained_s, totals.trained_samples - start.trained_samples, self.attempt)

    def end_epoch(self) -> None:
        self._epoch_start = self.now()

    def pause(self) -> None:
        """Stop counting time."""
        self._time = (self.now().trained_s, None)

    def resume(self) -> None:
        """Resume counting time; does nothing if time is being counted already."""
        trained_s, since = self._time
        if since is None:
            self._time = (trained_s, self._clock())

    def start_at(self, batch_index: int) -> None:
        """Set the first global batch of this attempt, whose layout decides how batches are numbered."""
        _, samples = self._batches
        self._batches = (batch_index, samples)

    def reach(self, batch_index: int) -> None:
        """Count the global batches before `batch_index` that are not counted yet."""
        first, samples = self._batches
        if batch_index > first:
            samples += sum(map(self._length, range(first, batch_index)))
            self._batches = (batch_index, samples)

    def leave_out(self, batch_indices: Iterable[int]) -> None:
        """Take back counted batches that nobody has trained."""
        reached, samples = self._batches
        self._batches = (reached, samples - sum(map(self._length, batch_indices)))

    def to_values(self) -> dict[str, Any]:
        """Return the state as JSON values; safe to call from any thread."""
        batch_index, samples = self._batches
        totals = self.now()._replace(trained_samples=samples)
        return {"totals": list(totals), "epoch_start": list(self._epoch_start), "batch_index": batch_index}

    def load(self, values: Mapping[str, Any], *, age_s: float = 0.0) -> None:
        """Continue, paused, from what `to_values` returned; the job has trained for `age_s` since."""
        totals = Totals(*values["totals"])
        self.attempt = totals.attempt
        self._time = (totals.trained_s + age_s, None)
        self._batches = (values["batch_index"], totals.trained_samples)
        self._epoch_start = Totals(*values["epoch_start"])


def last_attempt_in(metrics: Path) -> int:
    """Return the attempt that wrote the end of a metrics file, or 0. That attempt may have saved no checkpoint."""
    lines: list[bytes] = []
    with suppress(OSError):
        if metrics.is_file():
            with metrics.open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
                lines = file.read().splitlines()
    for line in reversed(lines):
        with suppress(ValueError, LookupError, TypeError):  # a killed worker may have left half a line
            return int(parse_json(line)["attempt"])
    return 0
