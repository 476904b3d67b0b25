"""How many forwards a host queues ahead of its GPU."""

from types import SimpleNamespace

import pytest

from pipeline.core.actions import Action, Op
from pipeline.stage.run_ahead import RunAheadLimit


def longest_queues(microbatch_s, **options):
    """Return the most unfinished forwards after a forward, and at an update, on a GPU that works only when awaited."""
    queue = []
    limit = RunAheadLimit(
        lambda: queue.append(SimpleNamespace(query=lambda: False)) or queue[-1],
        SimpleNamespace(wait_event=lambda event, what: queue.pop(0)),
        microbatch_s=lambda: microbatch_s,
        **options,
    )
    lengths = {Op.FORWARD: [], Op.UPDATE: []}
    for op in 3 * (12 * [Op.FORWARD] + [Op.UPDATE]):
        limit.before(Action(op, 0))
        limit.after(Action(op, 0))
        lengths[op].append(len(queue))
    return max(lengths[Op.FORWARD]), max(lengths[Op.UPDATE])


@pytest.mark.parametrize(
    ("microbatch_s", "graphs", "in_background", "expected"),
    [
        (0.001, False, False, (3, 3)),
        (0.1, True, False, (3, 3)),
        (0.003, True, False, (5, 5)),
        (0.0001, True, False, (8, 8)),
        (0.003, True, True, (5, 3)),
    ],
)
def test_short_replays_are_queued_further_ahead_but_not_before_an_average(
    microbatch_s, graphs, in_background, expected
):
    assert longest_queues(microbatch_s, graphs=graphs, averages_in_background=in_background) == expected
