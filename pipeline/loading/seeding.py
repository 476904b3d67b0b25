"""Seed the global random generators around a user's data code.

Any process may read a sample, and a resumed run or a new loader process may read it again. All get the same sample
only if whatever the user's code draws from `torch`, `numpy.random` and `random` follows from the same seed.
Built-in data sets draw from generators of their own, and are not wrapped.
"""

import random
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field

import numpy as np
import torch
from torch.utils.data import get_worker_info

from pipeline.core.stateless_rng import draw
from pipeline.loading.loader import Batch, Key, Samples, place_of
from pipeline.loading.startup_process import StartupProcess
from pipeline.models.global_rng import forked_generators, seeded
from pipeline.stage.rng import GENERATOR_LOCK

# Samples of the two splits draw different numbers.
TRAIN = 0
VALIDATION = 1


def generator_lock() -> AbstractContextManager[None]:
    """Return the lock under which stages seed the global generators, which workers that are threads share.

    The thread that holds the lock may take it again. A loader process takes no lock: it has one thread, and may have
    been forked while another thread held the lock.
    """
    if GENERATOR_LOCK.held_by_this_thread() or get_worker_info() is not None:
        return nullcontext()
    return GENERATOR_LOCK


@contextmanager
def seeded_for_loading(seed: int) -> Iterator[None]:
    """Run the body as after `torch.manual_seed(seed)`, `numpy.random.seed(seed)` and `random.seed(seed)`."""
    with generator_lock(), seeded(seed):
        yield


@contextmanager
def seeded_for_sample(seed: int, split: int, key: Key) -> Iterator[None]:
    """Run the body with global generators that depend on the seed, the split, the epoch and the index alone."""
    with generator_lock(), forked_generators():
        seed_for_sample(seed, split, key)
        yield


def seed_for_sample(seed: int, split: int, key: Key) -> None:
    """Seed the global generators as `seeded_for_sample` does, for a caller that has locked and forked them."""
    epoch, index = key if isinstance(key, tuple) else (0, key)
    bits = draw(seed, split, int(epoch), int(index))
    # All three are Mersenne Twisters: with one seed, torch and NumPy would draw the same numbers.
    torch.default_generator.manual_seed(bits)  # uses the low 32 bits
    np.random.seed(bits >> 31)
    random.seed(bits)


@dataclass(frozen=True, eq=False)
class SeededSamples:
    """Inputs or targets that are read under `seeded_for_sample`."""

    samples: Samples
    seed: int
    split: int
    startup: StartupProcess = field(default_factory=StartupProcess)
    read_with_inputs = True  # applies to targets: a user's code belongs in the loader processes

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, key: Key) -> Batch:
        return self.startup.call(self._read, key)

    def _read(self, key: Key) -> Batch:
        with seeded_for_sample(self.seed, self.split, key):
            return self.samples[key]

    @property
    def source_data(self) -> Samples:
        return self.samples

    def place(self, index: int) -> str:
        return place_of(self.samples, index)
