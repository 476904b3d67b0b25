"""Calls the user's model function: once per worker, with the same random numbers on every rank."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import RLock
from typing import Any

import torch
from torch import nn
from torch._subclasses.fake_tensor import unset_fake_temporarily

from pipeline.models.global_rng import seeded
from pipeline.models.layered import Block
from pipeline.models.module_copies import tensors_of

Load = Callable[[], Callable[[], Any]]  # runs the user's file, and returns the function


class ModelFunction:
    """Keeps the result of one call until a worker takes its blocks; the blocks of other stages are then freed.

    Args:
        load: runs the user's file, and returns the function.
        blocks_of: the function's result -> its blocks.
        seed: of the first call.
    """

    def __init__(self, load: Load, blocks_of: Callable[[Any], Sequence[Block]], *, seed: int) -> None:
        self._load, self._blocks_of, self._seed = load, blocks_of, seed
        self._function: Callable[[], Any] | None = None
        self._blocks: Sequence[Block] | None = None
        self._caches = False  # whether its builders keep what they have built
        self._lock = RLock()  # workers may be threads

    def call(self) -> tuple[Any, Sequence[Block]]:
        """The function's result, and its blocks."""
        with _real_tensors():
            if self._function is None:
                with seeded(self._seed):
                    self._function = self._load()
            with seeded(self._seed):
                made = self._function()
        self._blocks = self._blocks_of(made)
        return made, self._blocks

    def build(self, index: int) -> nn.Module:
        """Block `index` of the current result, seeded like torch's generator is."""
        with self._lock:
            if self._caches:
                with _real_tensors():
                    return self._build(index)
            module = self._build(index)
            if torch.get_default_device().type == "meta" or not any(each.is_meta for each in tensors_of(module)):
                return module
            # A cache of the user's has kept what was built on the meta device: running the file again empties it.
            self._function, self._blocks, self._caches = None, None, True
            return self.build(index)

    def _build(self, index: int) -> nn.Module:
        blocks = self._blocks
        if blocks is None:
            _, blocks = self.call()
            if self._caches:  # fill the cache with the same numbers, whichever block this worker begins with
                with seeded(self._seed):
                    blocks[0].build()
        with seeded(torch.initial_seed()):
            return blocks[index].build()

    @contextmanager
    def instance(self, seed: int) -> Iterator[None]:
        """Inside, `build` returns the blocks of a result for `seed` that nobody else has or will get."""
        with self._lock:
            if seed != self._seed or self._caches:
                self._function, self._blocks, self._seed = None, None, seed
            try:
                yield
            finally:
                self._blocks = None
                if self._caches:
                    self._function = None


@contextmanager
def _real_tensors() -> Iterator[None]:
    """Suspends the meta device and fake tensors, under which blocks are inspected."""
    with unset_fake_temporarily(), torch.device("cpu"):
        yield
