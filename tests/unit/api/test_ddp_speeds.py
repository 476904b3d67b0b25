"""When the times of DDP's ranks amount to a lasting slowdown."""

import pytest

from pipeline.api.ddp_speeds import Slowdowns, Summary


def lines_for(*windows, window_s=5.0, spread=0.05, batch_size=32):
    """Return the verdict after each window, given the ranks' median times in it."""
    slowdowns = Slowdowns()
    lines = []
    for number, medians in enumerate(windows):
        span = (number * window_s, (number + 1) * window_s)
        quartiles = [(median * (1 - spread), median, median * (1 + spread)) for median in medians]
        summaries = [Summary(f"place {rank}", *times, batch_size, *span) for rank, times in enumerate(quartiles)]
        lines.append(slowdowns.judge(summaries))
    return lines


def test_a_rank_that_is_slow_in_two_windows_is_named_with_the_shares_that_would_suit():
    first, second = lines_for([0.1, 0.3], [0.1, 0.3])
    assert first is None
    assert (
        "rank 1 (place 1) takes 3.0 times as long to compute as rank 0; batch sizes of [48, 16] instead of [32, 32]"
        in second
    )


def test_of_a_slow_host_the_slowest_rank_is_named():
    _, line = lines_for([0.21, 0.2, 0.1, 0.1], [0.2, 0.21, 0.1, 0.1])
    assert "rank 1 (place 1) takes 2.1 times as long to compute as rank 2 and is the slowest of 2 slow ranks;" in line


@pytest.mark.parametrize("batch_size", [0, 1])
def test_without_a_batch_that_can_be_divided_the_shares_are_factors(batch_size):
    assert "[1.5, 0.5] times the current batch sizes" in lines_for([0.1, 0.3], [0.1, 0.3], batch_size=batch_size)[1]


@pytest.mark.parametrize(
    ("windows", "options"),
    [
        ([[0.1, 0.12]] * 3, {}),
        ([[0.1, 0.3], [0.3, 0.1], [0.1, 0.3]], {}),
        ([[0.1, 0.3], [0.1, 0.1], [0.1, 0.3]], {}),
        ([[0.1, 0.15]] * 3, {"spread": 0.4}),
        ([[0.1, 0.3]] * 3, {"window_s": 0.5}),
        ([[0.0002, 0.0006]] * 3, {}),
    ],
    ids=["nearly equal", "moving", "passing", "batches of any length", "brief", "tiny"],
)
def test_no_line_for_a_difference_that_shares_would_not_mend(windows, options):
    assert lines_for(*windows, **options) == [None] * 3
