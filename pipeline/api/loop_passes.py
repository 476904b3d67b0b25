"""The passes of `heturun.Pipeline` over its training data, and how far they have come."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from pipeline.api.loop_data import Collated, LoopData, collated
from pipeline.checkpointing.resume import ResumeState
from pipeline.errors import UserError
from pipeline.frontend.sampling import stored_order, with_sampler
from pipeline.loading.batch_assignment import SegmentBatches
from pipeline.loading.stream_passes import EpochStart
from pipeline.loading.user_data import Loaded
from pipeline.models.replay.rows import Rows
from pipeline.stepped.calls import JobCall
from pipeline.stepped.checkpoints import stored_epoch_start
from pipeline.stepped.data_passes import PassPlan
from pipeline.stepped.job import SteppedJob


@dataclass
class _Pass:
    """The pass over a data set that has begun.

    Attributes:
        steps_before: the job's steps when the pass began.
        done, after_step: the pass's steps that `progress` counts, now and once the current batch is trained.
        is_left: whether the user's loop has been left before its end.
        batch: what is known of the current batch.
    """

    plan: PassPlan
    steps_before: int
    done: float = 0.0
    after_step: float = 0.0
    is_left: bool = False
    batch: Collated | None = None


class Batches:
    """What `Pipeline.batches` returns. Each iteration is one pass, and the length is the steps of the next pass."""

    def __init__(self, iterate: Callable[[], Iterator[Any]], steps: Callable[[], int]) -> None:
        self._iterate = iterate
        self._steps = steps
        self._begun: Iterator[Any] | None = None  # the iterator that next() has started

    def __iter__(self) -> Iterator[Any]:
        begun = self._begun
        self._begun = None  # the loop owns its pass, so that a `break` ends it
        return begun or self._iterate()

    def __next__(self) -> Any:
        if self._begun is None:
            self._begun = self._iterate()
        return next(self._begun)

    def __len__(self) -> int:
        return self._steps()


class Passes:
    """Begins and ends the passes of one job. The user's loop may leave a pass at any time, or step on its own batches.

    Args:
        has_epochs: whether the user has given the number of passes.

    Attributes:
        has_own_batches: whether the last step was outside any pass.
    """

    def __init__(self, job: SteppedJob, *, has_epochs: bool) -> None:
        self.has_own_batches = False
        self._job = job
        self._has_epochs = has_epochs
        self._pass: _Pass | None = None
        self._stored_order: tuple[int, str | None] = (0, None)  # a loaded checkpoint's epoch, and its order of samples
        self._stream_start: EpochStart | None = None  # where the stream began that epoch
        self._is_just_loaded = False
        self._has_passes = False

    def over(self, data: LoopData, loaded: Loaded) -> Batches:
        """Return the passes over a data set, in the order of the user's sampler if there is one."""
        ordered = self._in_order_of(loaded, data)
        return Batches(lambda: self._iterate(ordered), lambda: self._plan_of(ordered).steps)

    def follow_checkpoint(self, resume: ResumeState) -> None:
        """Continue a checkpoint's epoch in the order that its sampler had drawn, or that its stream had."""
        self._stored_order = resume.position.epoch, stored_order(resume)
        self._stream_start = stored_epoch_start(resume)
        self._is_just_loaded = True

    def _in_order_of(self, loaded: Loaded, data: LoopData) -> LoopData:
        if loaded.sampler is None:
            return data
        first = self.epoch if self._has_passes else 0  # after `load`, a sampler with state repeats the earlier epochs
        split = with_sampler(
            data.split, loaded, self._job.settings, pipelines=self._job.world.num_pipelines, first_epoch=first
        )
        return replace(data, split=split)

    def _plan_of(self, data: LoopData) -> PassPlan:
        if self._pass is not None and not self._pass.is_left:
            return self._pass.plan
        return self._job.data_passes.plan(data.split)

    def _iterate(self, data: LoopData) -> Iterator[Any]:
        with self._job.call():
            self.make_way_for("batches")
            self._job.agree(JobCall.BATCHES)
            passes = self._job.data_passes
            plan = self._plan_of(data)
            if plan.first == plan.end:
                passes.skip_epoch()
            if not plan.steps:  # the epoch has no batch left, or max_steps is reached
                return
            order = data.split.order
            if order is not None:
                order.restore(*self._stored_order)
            if self._is_just_loaded and data.split.reader is not None:
                data.split.reader.follow(self._stream_start)
            self._is_just_loaded = False
            assignment: SegmentBatches | None = passes.begin(plan, order)
            self._has_passes = True
        current = _Pass(plan, self._job.steps)
        while assignment is not None:
            yield from self._read(data, assignment, current)
            with self._job.call():
                self._pass = None
                assignment = passes.end(plan, finished=True)

    def _read(self, data: LoopData, assignment: SegmentBatches, current: _Pass) -> Iterator[Any]:
        self._pass = current
        current.is_left = False
        layout = self._job.data.batches
        constants = Rows(layout.unflatten(layout.example)).numbers()
        try:
            batches = data.read(assignment, layout, self._job.world)
            for k, (batch, samples) in enumerate(batches, assignment.first):
                current.batch = collated(batch, samples, constants) if data.has_rows else Collated(samples, False)
                before, current.after_step = current.plan.steps_around(assignment.batch_index(k))
                current.done = max(current.done, before)  # the batches of a lost pipeline come late
                yield batch
                self._job.data_passes.end_batch()
        finally:
            current.is_left = True  # the next call ends the pass: an exception may be propagating, and must not wait

    def end(self) -> None:
        """End the pass that has begun, if any, without its remaining batches."""
        ended = self._pass
        self._pass = None
        if ended is not None:
            self._job.data_passes.end(ended.plan, finished=False)

    def end_if_left(self) -> None:
        """End a pass that the user's loop has left."""
        if self._pass is not None and self._pass.is_left:
            self.end()

    def check_allows(self, action: str) -> None:
        """Raise `UserError` if a pass is under way, and the action must wait for its end."""
        if self._pass is None or self._pass.is_left:
            return
        is_elastic = self._job.peers.is_elastic
        if is_elastic or action in ("batches", "load"):
            why = ", where pipelines may be at different steps" if is_elastic else ""
            raise UserError(
                f"pipe.{action} was called while iterating over pipe.batches{why}; "
                "call it after that loop, or delete the loop's iterator first"
            )

    def make_way_for(self, action: str) -> None:
        """Prepare an action that all ranks take together: `check_allows`, and `end_if_left`."""
        self.check_allows(action)
        self.end_if_left()

    # --- a step

    def before_step(self) -> None:
        """Note whether the step is in a pass; raise `UserError` if it is outside a pass, and must be inside one."""
        if self._pass is None or self._pass.is_left:
            if self._job.peers.is_elastic:
                raise UserError(
                    f"--sync {self._job.settings.synchroniser} distributes the batches itself; "
                    "call pipe.step inside `for batch in pipe.batches(data)`"
                )
            self.end()
        self.has_own_batches = self._pass is None

    @property
    def batch(self) -> Collated | None:
        """What is known of the current batch; None for a batch of the user's own."""
        return None if self._pass is None else self._pass.batch

    def after_step(self) -> None:
        """Count the current batch as trained."""
        if self._pass is not None:
            self._pass.done = max(self._pass.done, self._pass.after_step)

    # --- progress

    @property
    def epoch(self) -> int:
        """See `Pipeline.epoch`."""
        if self._job.is_started:
            epoch = self._job.data_passes.epoch
            if self._pass is not None and self._pass.is_left:  # the worker counts that pass at the next call
                epoch += 1
            return epoch
        return 0 if self._job.resume is None else self._job.resume.position.epoch

    @property
    def progress(self) -> float:
        """See `Pipeline.progress`."""
        current = self._pass
        max_steps = self._job.settings.max_steps
        steps = float(self._job.steps)
        epoch_fraction: float | None = None
        if current is not None and not current.is_left:
            steps = current.steps_before + current.done
            epoch_fraction = current.plan.fraction(current.done)
        if self.has_own_batches and max_steps is None:
            raise UserError("pipe.progress cannot know how many batches your loader yields; pass max_steps=")
        fractions = []
        if max_steps:
            fractions.append(steps / max_steps)
        if self._has_epochs:
            fractions.append((self.epoch + (epoch_fraction or 0.0)) / self._job.settings.epochs)
        if fractions:  # the run ends at whichever limit comes first
            return min(1.0, max(fractions))
        if epoch_fraction is not None:
            return min(1.0, epoch_fraction)
        return 1.0 if self.epoch > 0 else 0.0
