"""HetPipe's global wave clock: the progress of the slowest pipeline, which bounds the staleness of the others.

    waves that servers hold    stage 0  stage 1
    pipeline 0                    3        2       counts as its slowest stage: 2
    pipeline 1                    5        5       the clock is 2
    pipeline 2                    4        -       stage 1 has drained, so it counts as 4

HetPipe (Park et al., ATC 2020), section 4: the global clock is the minimum of the local clocks.
"""

from collections import Counter
from collections.abc import Iterable


class WaveClock:
    """The wave clock of the current segment.

    Attributes:
        time: the waves pushed by every live pipeline that still has work. It never decreases within a segment.
    """

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._waves: dict[tuple[int, int], int] = {}  # (pipeline, stage) that has work -> waves that it has pushed
        self._at = Counter[int]()  # waves -> the number of workers at that count
        self.time = 0

    def begin(self, pipelines: Iterable[int]) -> None:
        """Start a segment in which these pipelines have work."""
        self.time = 0
        self._waves = {(pipeline, stage): 0 for pipeline in pipelines for stage in range(self._stages)}
        self._at = Counter(self._waves.values())

    def joined(self, pipeline: int) -> None:
        """Add a pipeline at the current time, so that nobody waits for waves that it never had."""
        for stage in range(self._stages):
            self._set((pipeline, stage), self.time)

    def pushed(self, pipeline: int, stage: int, wave: int) -> None:
        """Record that the servers hold a worker's updates up to `wave`."""
        if (pipeline, stage) in self._waves:
            self._set((pipeline, stage), max(wave, self._waves[pipeline, stage]))

    def drained(self, pipeline: int, stage: int) -> None:
        """Remove a worker that has no more work in this segment."""
        self._set((pipeline, stage), None)

    def left(self, pipeline: int) -> None:
        """Remove all workers of a pipeline."""
        for stage in range(self._stages):
            self._set((pipeline, stage), None)

    def behind(self, waves: int) -> list[tuple[int, int]]:
        """Return (stage, pipeline) of the workers that have pushed fewer than `waves`."""
        return [(stage, pipeline) for (pipeline, stage), wave in self._waves.items() if wave < waves]

    def _set(self, place: tuple[int, int], wave: int | None) -> None:
        """Set a worker's count, or remove it with None, and advance the clock to the new minimum."""
        before = self._waves.pop(place, None)
        if before is not None:
            self._at[before] -= 1
        if wave is not None:
            self._waves[place] = wave
            self._at[wave] += 1
        while self._waves and not self._at[self.time]:
            self.time += 1
