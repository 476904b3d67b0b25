"""Random numbers in a CUDA graph that equal those of an eager pass.

An eager forward seeds the GPU's generator before each part (`stage/rng.py`), which a capture forbids. So a capture
switches to a generator of its own for each part that draws, and these are seeded before every replay:

    eager      seed(3) block 3   seed(4) block 4   seed(5) block 5
    capture    use(g3) block 3           block 4           block 5      block 4 draws nothing
    replay     g3.seed(3), seed(5), then the graph

The last part keeps the default generator, which a replay thus leaves in the state that an eager forward would.
"""

from collections.abc import Callable, Sequence
from typing import Any, override

import torch

from pipeline.stage.rng import Seeds


class _DirectSeeds(Seeds):
    """Seeds for a thread that already holds the generators' lock. The host's generators are left alone."""

    @override
    def call[T](self, part: int, function: Callable[..., T], *arguments: Any, number: int | None = None) -> T:
        self.enter(part if number is None else number)
        return function(*arguments)


class NotedSeeds(_DirectSeeds):
    """Seeds an eager forward on the GPU, and notes which of its parts draw.

    Attributes:
        numbers: the number of each part so far.
    """

    def __init__(self, generator: torch.Generator, seed_of: Callable[[int], int]) -> None:
        self.numbers: list[int] = []
        self._generator = generator
        self._seed_of = seed_of
        self._drawing: list[int] = []
        self._seeded_state = generator.get_state()

    @override
    def enter(self, number: int) -> None:
        if self.numbers and not torch.equal(self._generator.get_state(), self._seeded_state):
            self._drawing.append(len(self.numbers) - 1)
        self.numbers.append(number)
        self._generator.manual_seed(self._seed_of(number))
        self._seeded_state = self._generator.get_state()

    @property
    def drawing(self) -> Sequence[int]:
        """The positions in `numbers` of the parts that have drawn, other than the last."""
        return self._drawing


class GraphSeeds(_DirectSeeds):
    """Switches generators during the capture of a forward that goes as `noted` did, and seeds them for replays.

    Attributes:
        generators: position among the parts -> the generator of that part.
    """

    def __init__(self, default: torch.Generator, noted: NotedSeeds) -> None:
        self.generators = {position: default.clone_state() for position in noted.drawing}
        self._default = default
        self._own_state = default.graphsafe_get_state()
        self._numbers = noted.numbers
        self._position = 0

    @override
    def enter(self, number: int) -> None:
        self._default.graphsafe_set_state(self.generators.get(self._position, self._own_state))
        self._position += 1

    def end_capture(self) -> None:
        """Give the default generator its own state back."""
        self._default.graphsafe_set_state(self._own_state)

    def before_replay(self, seed_of: Callable[[int], int]) -> None:
        """Seed the generators for one micro-batch."""
        for position, generator in self.generators.items():
            generator.manual_seed(seed_of(self._numbers[position]))
        if self._numbers:
            last_seed = seed_of(self._numbers[-1])
            self._default.manual_seed(last_seed)
            torch.default_generator.manual_seed(last_seed)
