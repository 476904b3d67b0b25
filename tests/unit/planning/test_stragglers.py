"""Stragglers inside a pipeline: the cuts of --replan, and the line that names them in a job without it."""

from dataclasses import replace
from itertools import count
from queue import Queue
from types import SimpleNamespace

import pytest
import torch

from bench.gpu_profiles import on_two_hosts, resnet50
from heturun.launch.events import Published
from heturun.launch.supervisor import straggler_watch
from heturun.launch.supervisor.status_poll import StatusReply
from pipeline.analysis.simulate import settings_of
from pipeline.core.attempt import WORKLOAD_OUTLINE
from pipeline.core.loading_time import Loading
from pipeline.models.profile_file import save_profile
from pipeline.placement import grid
from pipeline.replan.planner import Offer, recut_in_place
from pipeline.replan.stragglers import StragglerSearch
from pipeline.replan.workload import Workload
from pipeline.train.attempts.workload_report import outline_of
from pipeline.train.choices.layout_costs import layout_costs
from pipeline.train.emulated import emulated_profile, make_emulated
from pipeline.train.plan import plan_run
from pipeline.train.profiling.profile_cache import ProfileCache


def outline(flags, counts, pipelines):
    settings = settings_of("train_resnet.py", f"--pipeline pipedream --batch-size 64 --momentum 0 {flags}".split())
    task = make_emulated(settings, stages=len(counts), pipelines=pipelines)
    plan = plan_run(settings, task, counts, pipelines=pipelines, elastic=settings.is_elastic_on(pipelines))
    text = outline_of(plan, profile=ProfileCache(settings, task, torch.device("cpu"))).to_json()
    return settings, Workload.from_json(text)


@pytest.mark.parametrize("flags", ["", "--extra-in-flight 2", "--pipeline 1f1b", "--pipeline 2bw"])
def test_replan_cuts_as_start_up_does(tmp_path, flags):
    profile = on_two_hosts(resnet50(), gbit=10)
    slow_links = tuple(replace(link, seconds=(link.seconds[0], 3 * link.seconds[1])) for link in profile.links)
    save_profile(tmp_path / "gpu.json", replace(profile, links=slow_links))
    settings, workload = outline(f"--emulate {tmp_path / 'gpu.json'} {flags}", (1, 1, 1, 15), 1)
    costs = layout_costs(settings, grid(4, 1), emulated_profile(settings), ())
    offers = [Offer(worker.device, rank=worker.rank) for worker in grid(4, 1).workers()]
    assert recut_in_place(workload, offers, workload.layout).layout.partitions == (costs.balanced(),)
    if not flags:
        assert costs.balanced() != costs.first_guess(), "the round trips move the cuts"


UNTIMED = "--emulate 1,2 --emulate-blocks 16 --preduce --overlap-sync"
EVEN = [1, 1, 1, 1]
CROSSED = [3, 1, 1, 3]


@pytest.mark.parametrize(
    ("measurements", "slow_ranks"),
    [
        ([CROSSED] * 3, [0, 3]),
        ([EVEN, *[[3, 1, 3, 1]] * 3], [0, 2]),
        ([CROSSED, EVEN, CROSSED, CROSSED], []),
        ([EVEN, *[[3, 3, 3, 3]] * 3], []),
        ([[1, 1, 3, 3]] * 3, []),
    ],
    ids=["one in each pipeline", "one stage everywhere", "short", "all", "a pipeline that nobody waits for"],
)
def test_stragglers_are_found_if_they_last_and_new_cuts_would_help(measurements, slow_ranks):
    search = StragglerSearch(outline(UNTIMED, (8, 8), 2)[1], ["w0"] * 4)
    *earlier, last = map(search.measured, measurements)
    assert not any(earlier)
    if not slow_ranks:
        assert last is None
        return
    assert last.slowdowns == pytest.approx(dict.fromkeys(slow_ranks, 3))
    assert last.gain == pytest.approx(2, rel=0.01), "4 and 12 blocks in place of 8 and 8"


ALL_REDUCED = "--emulate 1,2 --emulate-blocks 16 --pipeline dp"


def test_a_mild_straggler_is_found_after_a_longer_time():
    search = StragglerSearch(outline(ALL_REDUCED, (16,), 4)[1], ["w0"] * 4)
    *earlier, last = (search.measured([1, 1.3, 1, 1]) for _ in range(30))
    assert not any(earlier) and last.slowdowns == pytest.approx({1: 1.3}) and not last.loading


def test_a_replica_that_loads_slowly_is_a_straggler_unless_all_do():
    def found(*loading_s):
        workload = outline(ALL_REDUCED, (16,), 2)[1]
        search = StragglerSearch(workload, ["w0"] * 2)
        loading = [Loading(seconds / (workload.samples / 2), in_processes=True) for seconds in loading_s]
        return [search.measured([1, 1], loading) for _ in range(3)][-1]

    slowdowns, gain, loading = found(0.5, 3)
    assert slowdowns == pytest.approx({1: 3}) and gain == pytest.approx(2, rel=0.1) and loading == {1}
    assert found(3, 3) is None


def replies(updates, seconds):
    return {rank: StatusReply(0.0, [{"computed": (updates, updates * each)}]) for rank, each in enumerate(seconds)}


def test_a_pause_a_lost_worker_and_a_restart_give_no_measurement():
    polls = [replies(1, [1, 2]), replies(1, [1, 2]), replies(9, [1, 2]), replies(2, [5, 5]), replies(3, [5])]
    assert list(straggler_watch.own_times(polls, ranks=2)) == [([1, 2], [None, None])]


def test_the_launcher_names_them_with_the_gain(monkeypatch):
    monkeypatch.setattr(straggler_watch, "MEASURE_S", 0.0)
    updates = count(1)
    poller = SimpleNamespace(poll=lambda: replies(next(updates), CROSSED))
    notes = Queue()
    watch = straggler_watch.StragglerWatch(
        [SimpleNamespace(host="w0", rank=n) for n in range(4)], poller, lambda subject, line: notes.put(line)
    )
    watch.observe(Published(0, WORKLOAD_OUTLINE, outline(UNTIMED, (8, 8), 2)[1].to_json()))
    try:
        line = notes.get(timeout=60)
    finally:
        watch.close()
    assert "rank=3) computes 3.0 times slower" in line and "rank=1" not in line and "about 2.0 times as fast" in line
