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
    """Caches the result of a user's model function until a worker takes its blocks; the other blocks are then freed.

    Args:
        load: runs the user's file and returns the function.
        blocks_of: converts the function's result to blocks.
        seed: the seed of the first call.
    """

    def __init__(self, load: Load, blocks_of: Callable[[Any], Sequence[Block]], *, seed: int) -> None:
        self._load, self._blocks_of, self._seed = load, blocks_of, seed
        self._function: Callable[[], Any] | None = None
        self._blocks: Sequence[Block] | None = None
        self._caches = False  # whether the user's builders cache their modules
        self._lock = RLock()  # workers may be threads

    def call(self) -> tuple[Any, Sequence[Block]]:
        """Call the function, and return its result and the blocks in it."""
        with _real_tensors():
            if self._function is None:
                with seeded(self._seed):
                    self._function = self._load()
            with seeded(self._seed):
                made = self._function()
        self._blocks = self._blocks_of(made)
        return made, self._blocks

    def build(self, index: int) -> nn.Module:
        """Build block `index` of the current result, with the seed of torch's default generator."""
        with self._lock:
            if self._caches:
                with _real_tensors():
                    return self._build(index)
            module = self._build(index)
            if torch.get_default_device().type == "meta" or not any(each.is_meta for each in tensors_of(module)):
                return module
            # The user's code has cached a module built on the meta device; running the file again clears the cache.
            self._function, self._blocks, self._caches = None, None, True
            return self.build(index)

    def _build(self, index: int) -> nn.Module:
        blocks = self._blocks
        if blocks is None:
            _, blocks = self.call()
            if self._caches:  # fill the cache with the same weights, whichever block this worker builds first
                with seeded(self._seed):
                    blocks[0].build()
        with seeded(torch.initial_seed()):
            return blocks[index].build()

    @contextmanager
    def instance(self, seed: int) -> Iterator[None]:
        """Context in which `build` returns blocks of one result for `seed`, which is shared with no other caller."""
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
