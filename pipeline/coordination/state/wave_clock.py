"""The clock of waves: how far the slowest pipeline has come, for those who may run ahead of it only so far.

    waves that servers hold    stage 0  stage 1
    pipeline 0                    3        2       it counts as its slowest stage: 2
    pipeline 1                    5        5       the clock says 2
    pipeline 2                    4        -       stage 1 has no more work in this segment: it counts as stage 0, 4

HetPipe (Park et al., ATC 2020), section 4: the global clock is the least of the local ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable


class WaveClock:
    """The clock of one segment after another.

    Attributes:
        time: waves that every pipeline has pushed that lives and still has work; it never goes back in a segment.
    """

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._waves: dict[tuple[int, int], int] = {}  # (pipeline, stage) that has work -> waves that it has pushed
        self._at = Counter[int]()  # waves -> how many of those have pushed so many
        self.time = 0

    def begin(self, pipelines: Iterable[int]) -> None:
        """A segment begins, in which these have work."""
        self.time = 0
        self._waves = {(pipeline, stage): 0 for pipeline in pipelines for stage in range(self._stages)}
        self._at = Counter(self._waves.values())

    def joined(self, pipeline: int) -> None:
        """It begins where the clock is, so that nobody has to wait for what it never did."""
        for stage in range(self._stages):
            self._set((pipeline, stage), self.time)

    def pushed(self, pipeline: int, stage: int, wave: int) -> None:
        """Servers have this wave of that stage, and all before it."""
        if (pipeline, stage) in self._waves:
            self._set((pipeline, stage), max(wave, self._waves[pipeline, stage]))

    def drained(self, pipeline: int, stage: int) -> None:
        """This stage has no more work in the segment."""
        self._set((pipeline, stage), None)

    def left(self, pipeline: int) -> None:
        """None of its stages has."""
        for stage in range(self._stages):
            self._set((pipeline, stage), None)

    def behind(self, waves: int) -> list[tuple[int, int]]:
        """(stage, pipeline) of those who have pushed fewer."""
        return [(stage, pipeline) for (pipeline, stage), wave in self._waves.items() if wave < waves]

    def _set(self, place: tuple[int, int], wave: int | None) -> None:
        """It has pushed so many, or has no more work; the clock goes on when nobody is left who has pushed no more."""
        before = self._waves.pop(place, None)
        if before is not None:
            self._at[before] -= 1
        if wave is not None:
            self._waves[place] = wave
            self._at[wave] += 1
        while self._waves and not self._at[self.time]:
            self.time += 1
