"""What a worker tells the launcher of its loading, and of the time between the steps of a caller's loop."""

import time

import pytest
import torch

from pipeline.loading.loader import MicrobatchFeed
from pipeline.report.live_stats import WARM_UP_UPDATES, LiveStats


def live_stats(now=time.perf_counter) -> LiveStats:
    return LiveStats(lambda: (0.0, 0.0), now=now)


@pytest.mark.parametrize(("processes", "sample_s"), [(0, 0.25), (1, 0.25), (4, 0.0625)])
def test_the_loading_time_is_that_of_the_newest_reads_divided_by_the_processes(processes, sample_s):
    now = 0.0
    stats = live_stats(lambda: now)
    assert stats.loading() is None
    for seconds in [60.0, 1.0, 3.0]:
        now += 0.6
        stats.read(seconds, 8, processes=processes)
    assert stats.loading() == (sample_s, processes > 0)


def test_a_callers_waits_for_data_and_for_the_vote_count_as_training_but_its_other_pauses_do_not():
    now = 0.0
    stats = live_stats(lambda: now)
    for step in range(1, WARM_UP_UPDATES + 2):
        now += 100 + 3 + 2
        stats.prepared(3)
        stats.prepared(2)
        stats.voted(2)
        stats.begin(8 * (step - 1))
        now += 1
        stats.reduced(0.5)
        stats.updated(8 * step)
        stats.stop()
    assert stats.trained() == (8 * step, 6 * step)
    assert stats.reduce_waits_s == (2.5,)


class SlowSamples:
    def __len__(self):
        return 8

    def __getitem__(self, key):
        time.sleep(0.01)
        return (torch.zeros(2),)


class Pairs:
    count = 4

    def keys(self, number):
        return [(0, 2 * number), (0, 2 * number + 1)]


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.integration)])
def test_a_feed_reports_its_reading_time_even_if_nobody_has_waited_for_it(workers):
    stats = live_stats()
    feed = MicrobatchFeed(SlowSamples(), Pairs(), workers=workers, on_read=stats.read)
    try:
        for _ in feed:
            time.sleep(0.04)
    finally:
        feed.close()
    sample_s, in_processes = stats.loading()
    assert sample_s >= 0.01 / max(1, workers) and in_processes == bool(workers)
