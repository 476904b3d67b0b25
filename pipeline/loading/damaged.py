"""--skip-damaged: the first stage finds the samples that cannot be decoded, and tells the last stage.

                  first stage reads   sends      training               validation
    samples       7 2 9               0 1 0      7 3 9, on both stages  7 9, on both stages

In training the next readable sample stands in, so micro-batches and loss normalisers keep their sizes. The message
gives each row's distance to its stand-in. Validation leaves the row out.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated, NamedTuple

import torch
from torch import Tensor

from pipeline.core.agreement import Fold
from pipeline.core.log import get_logger
from pipeline.errors import DamagedSample, UserError
from pipeline.loading.loader import Batch, Key, MicrobatchSampler, Samples, is_device_normalisable, place_of
from pipeline.loading.own_split import read_example
from pipeline.transport.protocol import Transport

logger = get_logger(__name__)

CHANNEL = "D"
MAX_DAMAGED_EXAMPLES = 100


class SkippedSamples(NamedTuple):
    """The locations of the samples that ranks have skipped."""

    places: Annotated[frozenset[str], Fold.UNION]


@dataclass(frozen=True, eq=False)
class WithStandIns:
    """Samples in which the next readable sample replaces a damaged one; a last column holds the distance to it.

    Raises:
        UserError: more than `limit` samples in a row are damaged.
    """

    samples: Samples
    limit: int

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, key: Key) -> Batch:
        epoch, index = (0, key) if isinstance(key, int) else key
        for distance in range(min(self.limit + 1, len(self))):
            try:
                return (*self.samples[epoch, (index + distance) % len(self)], torch.tensor(distance, device="cpu"))
            except DamagedSample as error:
                problem = error.problem  # the error itself would keep the callers' frames, and so a loader, alive
        raise _too_many(self.limit, problem)

    def place(self, index: int) -> str:
        return place_of(self.samples, index)

    def split_normalisation(self, device: torch.device) -> tuple[WithStandIns, Callable[[Tensor], Tensor]] | None:
        parts = self.samples.split_normalisation(device) if is_device_normalisable(self.samples) else None
        if parts is None:
            return None
        raw, normalise = parts
        return WithStandIns(raw, self.limit), normalise


def readable_samples(samples: Samples, count: int) -> list[Batch]:
    """Return the first `count` undamaged samples, as examples at start-up; they are repeated if there are too few."""
    return read_example(partial(_first_readable, count=count), samples)


def _first_readable(samples: Samples, count: int) -> list[Batch]:
    readable: list[Batch] = []
    for index in range(min(len(samples), count + MAX_DAMAGED_EXAMPLES)):
        with suppress(DamagedSample):  # the loader reports the sample when training reaches it
            readable.append(samples[index])
        if len(readable) == count:
            break
    readable = readable or [samples[0]]
    return [readable[number % len(readable)] for number in range(count)]


def _too_many(limit: int, example: str) -> UserError:
    return UserError(
        f"more images are damaged than --skip-damaged {limit} allows, such as {example}; "
        "replace them, or raise the limit"
    )


class DamageReports:
    """Sends or receives one worker's damage reports, and keeps the samples that are known to be damaged.

    Args:
        last_worker: the worker with the last stage; the first stage is on worker 0.
    """

    def __init__(self, limit: int, transport: Transport, *, last_worker: int) -> None:
        self.limit = limit
        self.skipped = SkippedSamples(frozenset())
        self._transport = transport
        self._last_worker = last_worker
        self._unsent: dict[int, Tensor] = {}  # reports by micro-batch, if both stages are on this worker

    def add(self, skipped: SkippedSamples) -> None:
        """Count these samples too; raises `UserError` past the limit."""
        self.skipped = SkippedSamples(self.skipped.places | skipped.places)
        if len(self.skipped.places) > self.limit:
            raise _too_many(self.limit, min(skipped.places))

    def report(
        self, microbatch: int, batch: Batch, inputs: Samples, sampler: MicrobatchSampler, *, leaves_out: bool
    ) -> Batch:
        """On the first stage, report the damaged samples in a batch of `WithStandIns(inputs)`; return its inputs."""
        distances = batch[-1]
        self._send(microbatch, distances)
        if not distances.any():
            return batch[:-1]
        self._name(inputs, sampler.keys(microbatch), distances)
        return _undamaged_rows(batch[:-1], distances) if leaves_out else batch[:-1]

    def correct(
        self, microbatch: int, batch: Batch, targets: Samples, sampler: MicrobatchSampler, *, leaves_out: bool
    ) -> Batch:
        """On the last stage, return the targets in a batch of `WithStandIns(targets)` that match the report."""
        distances = self._receive(microbatch)
        if not distances.any():
            return batch[:-1]
        if leaves_out:
            return _undamaged_rows(batch[:-1], distances)
        return _with_stand_ins(batch[:-1], distances, targets, sampler.keys(microbatch))

    def _send(self, microbatch: int, distances: Tensor) -> None:
        if self._last_worker:
            self._transport.send(self._last_worker, CHANNEL, microbatch, (distances,))
        else:
            self._unsent[microbatch] = distances

    def _receive(self, microbatch: int) -> Tensor:
        if self._last_worker:
            return self._transport.recv(0, CHANNEL, microbatch)[0]
        return self._unsent.pop(microbatch)

    def _name(self, samples: Samples, keys: Sequence[tuple[int, int]], distances: Tensor) -> None:
        """Count and log the damaged samples of these rows. They are read again, since only an error says why."""
        for (epoch, index), distance in zip(keys, distances.tolist(), strict=True):
            for offset in range(distance):
                try:
                    samples[epoch, (index + offset) % len(samples)]
                except DamagedSample as error:
                    if error.place not in self.skipped.places:
                        self.add(SkippedSamples(frozenset({error.place})))
                        logger.warning(f"warning: skipping {error.problem}")


def _with_stand_ins(batch: Batch, distances: Tensor, samples: Samples, keys: Sequence[tuple[int, int]]) -> Batch:
    for row in torch.nonzero(distances)[:, 0].tolist():
        epoch, index = keys[row]
        stand_in = samples[epoch, (index + int(distances[row])) % len(samples)]
        for column, value in zip(batch, stand_in, strict=True):
            column[row] = value.to(column.device)
    return batch


def _undamaged_rows(batch: Batch, distances: Tensor) -> Batch:
    """Return the rows without a stand-in, or no tensors if there are none."""
    rows = torch.nonzero(distances == 0)[:, 0]
    return tuple(column[rows.to(column.device)] for column in batch) if len(rows) else ()
