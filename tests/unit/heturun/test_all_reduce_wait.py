"""The line that says why a job waits for its all-reduce."""

import json
from itertools import count
from queue import Queue
from random import Random
from statistics import fmean
from types import SimpleNamespace

import pytest

from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.events import Published
from heturun.launch.process_plan import plan_job
from heturun.launch.supervisor import straggler_watch
from heturun.launch.supervisor.all_reduce_wait import Cause, explain_wait
from heturun.launch.supervisor.status_poll import StatusReply
from pipeline.core.attempt import ALL_REDUCE_OPTIONS, AllReduceOptions


def processes(hosts="ab"):
    nodes = tuple(Node(host=host, workers=4 // len(hosts), chief=host == "a") for host in hosts)
    return plan_job(Cluster(nodes), None, ["true"], directory=".", env={}).processes


def statuses(*, link_s=0.05, slow=(1, 1, 1, 1), loading_s=(0, 0, 0, 0), stall_s=0.0, updates=32):
    """Four replicas, whose all-reduce begins when the last has computed. All times vary by a tenth."""
    random = Random(0)
    computed, waited, lengths = [], [], []
    for _ in range(32):
        computed.append([factor * random.uniform(0.9, 1.1) + stall_s * (random.random() < 0.2) for factor in slow])
        arrivals = [seconds + late_s for seconds, late_s in zip(computed[-1], loading_s, strict=True)]
        lengths.append(max(arrivals) + link_s * random.uniform(0.9, 1.1))
        waited.append([lengths[-1] - arrival for arrival in arrivals])
    rows = {}
    for rank in range(4):
        own_s = fmean(update[rank] for update in computed)
        pace = {"own_s": own_s, "busy": own_s / fmean(lengths), "samples_per_s": 8 / fmean(lengths)}
        waits = [update[rank] for update in waited]
        rows[rank] = {"rank": rank, "updates": updates, "device": "cuda:0", "pace": pace, "reduce_waits": waits}
    return rows


@pytest.mark.parametrize(
    ("job", "causes"),
    [
        ({"link_s": 0.2}, set()),
        ({"link_s": 0.4}, {Cause.LINK}),
        ({"slow": (1, 1, 3, 1)}, {Cause.SLOW_REPLICA}),
        ({"slow": (1, 1, 2, 2)}, {Cause.SLOW_REPLICA}),
        ({"slow": (1, 1, 3, 1), "link_s": 2}, {Cause.SLOW_REPLICA, Cause.LINK}),
        ({"loading_s": (0, 2, 0, 0)}, {Cause.LATE_REPLICA}),
        ({"stall_s": 3}, {Cause.STALLS}),
    ],
)
def test_a_wait_of_over_a_quarter_is_put_down_to_its_cause(job, causes):
    assert set(explain_wait(processes(), statuses(**job), AllReduceOptions())) == causes


@pytest.mark.parametrize(
    ("hosts", "codec", "flag"),
    [("ab", None, "int8 would send a quarter"), ("ab", "int8", "--local-sgd"), ("a", None, "--compressor bf16")],
)
def test_the_flag_for_a_slow_link_is_one_that_would_change_something(hosts, codec, flag):
    assert flag in explain_wait(processes(hosts), statuses(link_s=2), AllReduceOptions(codec))[Cause.LINK]


def test_replan_is_advised_only_to_a_job_that_lacks_it_and_can_have_it():
    rows = statuses(slow=(1, 1, 3, 1))
    assert not explain_wait(processes(), rows, AllReduceOptions(replans=True))
    assert "--replan" not in explain_wait(processes(), rows, AllReduceOptions(could_replan=False))[Cause.SLOW_REPLICA]


@pytest.mark.parametrize("loading", [[2 / 8, False], [3 / 8, True]], ids=["in the training process", "in processes"])
def test_a_replica_that_loads_slowly_is_named_as_such(loading):
    rows = statuses(loading_s=(0, 2, 0, 0))
    rows[1]["loading"] = loading
    (line,) = explain_wait(processes(), rows, AllReduceOptions()).values()
    assert "pipeline 1 on a loads its data slowly, and takes 3.0 times as long" in line and "--replan would" in line


def test_the_launcher_ignores_a_passing_wait_and_names_a_lasting_one(monkeypatch):
    def poll():
        number = next(polls)
        job = {"link_s": 2} if number == 1 else {"slow": (1, 1, 3, 1)}
        return {rank: StatusReply(0.0, [row]) for rank, row in statuses(**job, updates=32 * number).items()}

    monkeypatch.setattr(straggler_watch, "MEASURE_S", 0.0)
    polls = count(1)
    lines = Queue()
    watch = straggler_watch.StragglerWatch(processes(), SimpleNamespace(poll=poll), lambda _, line: lines.put(line))
    watch.observe(Published(0, ALL_REDUCE_OPTIONS, json.dumps(AllReduceOptions())))
    try:
        line = lines.get(timeout=60)
    finally:
        watch.close()
    assert "rank 2 (b, stage 0, pipeline 2) takes 3.0 times as long to compute as the others; --replan" in line
