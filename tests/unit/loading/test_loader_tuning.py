"""The default number of loader processes, and the warning about slow data."""

import itertools
from types import SimpleNamespace

import pytest

from pipeline.cluster.rank_info import RankInfo
from pipeline.cluster.world import World
from pipeline.loading.loader_tuning import LoadingMonitor, default_loader_workers
from pipeline.placement import Placement, grid, of_depths, rcpu
from pipeline.train.loop.worker import input_ranks, share_of_cores


@pytest.mark.parametrize(
    "changes, expected",
    [
        ({}, 12),
        ({"spare_cores": 90}, 16),
        ({"spare_cores": -1}, 2),
        ({"on_gpu": False}, 2),
        ({"on_gpu": False, "decodes": False}, 0),
        ({"decodes": False}, 4),
        ({"decodes": False, "spare_cores": -1}, 0),
        ({"decodes": False, "augments": False}, 0),
        ({"spare_cores": 44, "stages": 4}, 44),
        ({"spare_cores": 200, "stages": 8}, 64),
        ({"spare_cores": 44, "stages": 4, "busy_cores": 3.9}, 12),
        ({"spare_cores": 44, "busy_cores": 9.0}, 27),
        ({"spare_cores": 20, "busy_cores": 9.0}, 20),
        ({"is_text": True}, 1),
        ({"is_text": True, "on_gpu": False}, 0),
        ({"is_text": True, "spare_cores": 0}, 0),
        ({"busy_cores": 0.1}, 2),
        ({"microbatches": 30}, 3),
        ({"microbatches": 10}, 2),
    ],
)
def test_loader_processes_grow_with_the_spare_cores_of_a_gpu_host(changes, expected):
    usual = {"on_gpu": True, "decodes": True, "augments": True, "spare_cores": 12, "stages": 1, "microbatches": 5000}
    assert default_loader_workers(**usual | changes) == expected


def test_the_cores_are_shared_by_the_first_stages_of_the_host():
    me = RankInfo(launcher="torchrun", rank=6, size=8, local_rank=2, local_size=4, host="w1")
    assert input_ranks(World(me, grid(2, 4), timeout_s=1)) == [4, 6]
    across = Placement("across", ((rcpu("w0", 0), rcpu("w0", 1)), (rcpu("w1", 0), rcpu("w1", 1))))
    me = RankInfo(launcher="heturun", rank=2, size=4, local_rank=1, local_size=2, host="w0")
    assert input_ranks(World(me, across, timeout_s=1)) == [0, 2]


@pytest.mark.parametrize("sizes, share", [((64, 64), 1 / 4), ((64, 96), 2 / 5)])
def test_a_faster_pipeline_gets_more_of_the_cores(sizes, share):
    me = RankInfo(launcher="torchrun", rank=0, size=4, local_rank=0, local_size=4, host="w0")
    plan = SimpleNamespace(batch=SimpleNamespace(sizes=sizes, is_unequal=len(set(sizes)) > 1))
    assert share_of_cores(plan, World(me, of_depths((1, 3)), timeout_s=1)) == share


@pytest.mark.parametrize("what", ["inputs", "labels"])
@pytest.mark.parametrize(
    "first_s, load_s, host_s, busy_s, percent",
    [
        pytest.param(0.3, 0.3, 0.1, 0.1, 75, id="slow loading"),
        pytest.param(0.06, 0.06, 0.44, 0.44, 12, id="just too slow"),
        pytest.param(0.04, 0.04, 0.46, 0.05, None, id="waiting for other stages"),
        pytest.param(500.0, 0.0, 0.4, 0.1, None, id="slow start"),
        pytest.param(0.3, 0.3, 0.1, 0.4, None, id="the GPU computes meanwhile"),
    ],
)
def test_the_warning_comes_once_and_only_when_loading_costs_a_tenth(
    capsys, what, first_s, load_s, host_s, busy_s, percent
):
    now = 0.0
    busy = 0.0

    def feed():
        nonlocal now
        for number in range(100):
            now += load_s if number else first_s
            yield number

    monitor = LoadingMonitor(workers=2, busy_s=lambda: busy, now=lambda: now)
    for _ in range(2):  # two epochs
        for expected, number in zip(range(100), monitor.watch(feed(), what), strict=True):
            assert number == expected
            now += host_s
            busy += busy_s
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == (percent is not None)
    assert all(f"waits for its {what} {percent} % of the time" in line for line in lines)


@pytest.mark.parametrize(
    ("is_stream", "remedies"), [(False, ["raise --workers"]), (True, ["collate=", "sharded by pipe.pipeline"])]
)
def test_the_warning_names_remedies_that_work_for_the_data(capsys, is_stream, remedies):
    clock = itertools.count()
    monitor = LoadingMonitor(workers=0, busy_s=lambda: 0.0, is_stream=is_stream, now=lambda: next(clock))
    assert len(list(monitor.watch(iter(range(100))))) == 100
    warning = capsys.readouterr().err
    assert all(remedy in warning for remedy in remedies)
    assert ("raise --workers" in warning) != is_stream
