"""The global batch of the pipelines that are live, and the updates that a smaller global batch adds.

A step of the schedule always stands for the planned global batch. If half of the pipelines take over the batches of the
others, a step takes two updates:

    step            1     2     3     4
    pipeline 0      u     u     u u   u u
    pipeline 1      u     u     lost
"""

from collections.abc import Collection, Sequence

from pipeline.loading.epochs import StepSchedule


class LiveBatch:
    """Follows the global batch of an elastic job.

    Args:
        sizes: the batch size of each pipeline.
        planned: the samples of one step of the schedule.
        skips: whether a lost pipeline's batches are skipped, so that a step remains one update.

    Attributes:
        extra_updates: how many more updates than steps the job has made.
    """

    def __init__(self, schedule: StepSchedule, sizes: Sequence[int], planned: int, *, skips: bool = False) -> None:
        self.skips = skips
        self._schedule = schedule
        self._sizes = sizes
        self._planned = planned
        self._samples: int | None = planned  # the job's samples per update; None while this pipeline does not know
        self._step = schedule.made
        self.extra_updates = 0.0

    def joined(self) -> None:
        """Note that this pipeline has been away; its next update states the global batch."""
        self._samples = None

    def reach(self, step: int) -> None:
        """Count the updates until `step`, at the global batch that was last seen."""
        if self._samples is not None and step > self._step and not self.skips:
            self.extra_updates += (step - self._step) * (self._planned / self._samples - 1)
        self._step = max(self._step, step)

    def see(self, step: int, live: Collection[int]) -> str:
        """Note which pipelines are `live` at an update; return a line if the global batch has changed, else ""."""
        before = self._samples
        samples = self._schedule.accumulate * sum(self._sizes[pipeline] for pipeline in live)
        self.reach(step)
        if samples in (0, before):  # a pipeline that was declared lost may know of no live pipeline
            return ""
        self._samples = samples
        pipelines = f"{len(live)} of {len(self._sizes)} pipelines"
        if samples == self._planned:
            return f"the global batch is {samples:,} again, with {pipelines}"
        change = f"the global batch is now {samples:,}, with {pipelines}, at the same learning rate"
        if self.skips:
            return f"{change}; the samples of the other pipelines are skipped"
        steps_left = self._schedule.total_updates - self._step  # `step` may belong to a lost pipeline's old batch
        updates_left = round(steps_left * self._planned / samples)
        return (
            f"{change}; a step still counts {self._planned:,} samples, so the {steps_left:,} steps left take about "
            f"{updates_left:,} updates"
        )

    def closing_line(self) -> str:
        """Return a line with the true number of updates if it differs from the number of steps, else ""."""
        extra = round(self.extra_updates)
        if not extra:
            return ""
        return f"the {self._step:,} steps took about {self._step + extra:,} updates, since the global batch changed"
