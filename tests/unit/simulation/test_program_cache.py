"""The program cache: a program shared by many workers equals the one that each would generate itself."""

from collections import deque
from collections.abc import Iterable, Iterator

import pytest

from pipeline.core.actions import Action, render
from pipeline.schedules.orders import SCHEDULES, Program
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.simulation.perf.program_cache import CachedProgram
from pipeline.stage.executor import LOOK_AHEAD

SHAPES = (
    PipelineSpec(stages=3, mixing=1),
    PipelineSpec(stages=3, microbatches=2, accumulate=2, replicas=2, norm=True),
    PipelineSpec(stages=6, stages_per_worker=2, microbatches=4, replicas=2),
    PipelineSpec(stages=3, microbatches=2, tie=(0, 2), mixing=2, mixed=1),
)


class RecordingFeed:
    """A micro-batch feed that records how many actions had run when each item was requested."""

    def __init__(self, numbers: range) -> None:
        self.numbers = numbers
        self.done = 0
        self.asked: dict[int, int] = {}

    def __iter__(self) -> Iterator[int]:
        for at, number in enumerate((*self.numbers, None)):
            self.asked.setdefault(at, self.done)
            if number is not None:
                yield number


def run_program(program_of: Program, feed: RecordingFeed) -> tuple[str, dict[int, int]]:
    actions = []
    for action in program_of:
        actions.append(action)
        feed.done += 1
    return render(actions), feed.asked


def read_ahead(actions: Program, ahead: int) -> Program:
    """Yield the actions with a look-ahead buffer, as an executor does."""
    known: deque[Action] = deque()
    for action in actions:
        known.append(action)
        if len(known) > ahead:
            yield known.popleft()
    yield from known


@pytest.mark.parametrize("ahead", [0, 1, LOOK_AHEAD])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("name", ["pipedream", "1f1b", "gpipe"])
def test_cached_program_equals_a_freshly_generated_one(shape: PipelineSpec, name: str, ahead: int) -> None:
    """The actions and the timing of feed requests are equal, however far earlier users of the cache got."""
    first = 4 * shape.microbatches * shape.accumulate
    for worker in range(shape.workers):

        def write(feed: Iterable[int], worker: int = worker) -> Program:
            return program(SCHEDULES[name], shape, worker, feed)

        shared = CachedProgram(write, first)
        for batches in (3, 8, 0, 5, 8, 9):
            numbers = range(first, first + batches * shape.microbatches)
            ours = RecordingFeed(numbers)
            alone = RecordingFeed(numbers)
            expected = run_program(read_ahead(write(alone), ahead), alone)
            assert run_program(shared.play(ours, ahead=ahead), ours) == expected
