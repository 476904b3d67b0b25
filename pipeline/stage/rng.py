"""Seeding per micro-batch and block, so that random numbers do not depend on the partition.

The dropout mask of micro-batch 5 in block 3 is the same in one process, across four stages, and when it is recomputed.
"""

from collections.abc import Callable, Sequence
from threading import Lock, get_ident
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor

from pipeline.models.global_rng import python_and_numpy_states as python_and_numpy_states

T = TypeVar("T")
WATCHED = 2  # forwards without RNG use after which a part counts as deterministic


class OwnedLock:
    """A non-reentrant lock that can tell whether the calling thread holds it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._owner: int | None = None

    def acquire(self, blocking: bool = True) -> bool:
        acquired = self._lock.acquire(blocking)
        if acquired:
            self._owner = get_ident()
        return acquired

    def release(self) -> None:
        self._owner = None
        self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()

    def held_by_this_thread(self) -> bool:
        return self._owner == get_ident()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


GENERATOR_LOCK = OwnedLock()  # the global generators are per process, and stages may be threads of one process


def host_generator_states() -> tuple[object, ...]:
    """Like `python_and_numpy_states`, with torch's generator of the CPU too."""
    return torch.default_generator.get_state().tolist(), python_and_numpy_states()


class Generator(Protocol):
    """The part of a `torch.Generator` that is needed here."""

    def manual_seed(self, seed: int, /) -> object: ...
    def get_state(self) -> Tensor: ...


def generators_of(device: torch.device) -> tuple[Generator, ...]:
    """Return the generators that blocks on `device` may use: the device's, and the CPU's (as in layer dropping)."""
    if device.type == "cuda":
        return torch.default_generator, torch.cuda.default_generators[device.index or 0]
    return (torch.default_generator,)


class SeededCaller:
    """Calls the parts of a model under a given seed, so that a forward and its recomputation draw the same numbers.

    A part that uses random numbers locks the process's generators while it runs. Which parts do is detected by
    comparing generator states around their first calls, since any forward may call `F.dropout` or `torch.rand`. The
    other parts are still seeded, in case they start to draw, but take no lock, so stages that are threads of one
    process run concurrently.
    """

    def __init__(self, generators: Sequence[Generator]) -> None:
        self._generators = tuple(generators)
        self._calls_without_rng: dict[int, int] = {}  # part -> calls observed without RNG use
        self._drawing: set[int] = set()

    @property
    def drawing(self) -> frozenset[int]:
        """The parts that were observed to use random numbers."""
        return frozenset(self._drawing)

    def call(self, part: int, seed: int, function: Callable[..., T], *arguments: Any) -> T:
        """Return `function(*arguments)`, with the generators seeded by `seed`."""
        if self._calls_without_rng.get(part, 0) >= WATCHED:
            if GENERATOR_LOCK.acquire(blocking=False):  # otherwise another part is using the generators
                self.reseed(seed)
                GENERATOR_LOCK.release()
            return function(*arguments)
        with GENERATOR_LOCK:
            self.reseed(seed)
            if part in self._drawing:
                return function(*arguments)
            before = self._states()
            others = python_and_numpy_states()  # data loading seeds these generators too
            result = function(*arguments)
            unchanged = all(map(torch.equal, before, self._states())) and others == python_and_numpy_states()
            self._note(part, drew=not unchanged)
        return result

    def expect_draws(self, part: int) -> None:
        """Lock the generators for all calls of a part, which restores them and so could not be seen to draw."""
        self._drawing.add(part)

    def reseed(self, seed: int) -> None:
        """Seed the generators; a function in `call` may use this method when it continues with its next part."""
        for generator in self._generators:
            generator.manual_seed(seed)

    def _states(self) -> list[Tensor]:
        return [generator.get_state() for generator in self._generators]

    def _note(self, part: int, *, drew: bool) -> None:
        if drew:
            self._drawing.add(part)
        else:
            self._calls_without_rng[part] = self._calls_without_rng.get(part, 0) + 1


class Seeds(Protocol):
    """Seeds the parts of one forward: its blocks or units, and the criterion after them."""

    def call(self, part: int, function: Callable[..., T], *arguments: Any, number: int | None = None) -> T:
        """Return `function(*arguments)`, seeded by `number`, which is the part's own by default."""

    def enter(self, number: int) -> None:
        """Continue, within `call`, with the seed of another number."""


class PassSeeds:
    """The `Seeds` of an eager forward.

    Args:
        seed_of: the number of a part -> its seed for this micro-batch.
    """

    def __init__(self, caller: SeededCaller, seed_of: Callable[[int], int]) -> None:
        self.seed_of = seed_of
        self._caller = caller

    def call(self, part: int, function: Callable[..., T], *arguments: Any, number: int | None = None) -> T:
        return self._caller.call(part, self.seed_of(part if number is None else number), function, *arguments)

    def enter(self, number: int) -> None:
        self._caller.reseed(self.seed_of(number))
