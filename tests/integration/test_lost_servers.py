"""Jobs that lose a replicated parameter server, in simulation and with real processes."""

import os
import signal
import time
from math import inf
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.core.peers import server
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.parameter_server.hetpipe import HetPipe
from tests.conftest import thorough
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob, Fault
from tests.helpers.faulty_jobs import HEARTBEAT_S, check_final_average, tiny_job

pytestmark = pytest.mark.forkable

SERVERS, EACH = 3, 32  # EACH: the number of weights that count one pipeline's updates
SILENCE_S = 0.5  # heartbeat timeout of simulated jobs
TIMEOUT_S = 90.0  # generous, for a busy machine


class CountingWeights(FakeWeights):
    """Weights that count updates: EACH elements per pipeline, sharded over all servers."""

    size = 3 * EACH

    def __init__(self, seed: int, stage: int, pipeline: int) -> None:
        super().__init__(seed, stage, pipeline)
        self.x = torch.zeros(self.size, dtype=torch.float64)
        self._own = slice(pipeline * EACH, (pipeline + 1) * EACH)

    def update(self, rate: float) -> None:
        self.updates += 1
        self.x = self.x.clone()
        self.x[self._own] += 1


class OrderSensitiveWeights(FakeWeights):
    """Weights with random updates, whose sums depend on the order of the updates through rounding."""

    size = 3 * EACH

    def __init__(self, seed: int, stage: int, pipeline: int) -> None:
        super().__init__(seed, stage, pipeline)
        self.x = torch.zeros(self.size, dtype=torch.float64)
        self._random = torch.Generator().manual_seed(pipeline)

    def update(self, rate: float) -> None:
        self.x = self.x + torch.randn(self.size, generator=self._random, dtype=torch.float64)


def run(*faults: Fault, numbers: Any = CountingWeights, seed: int = 0, **more: Any) -> CheckedRun:
    values = {"pipelines": 3, "samples": 60, "batch_size": 2, "epochs": 1, "delay_s": 0.002, **more}
    job = CheckedJob(
        sync=lambda: HetPipe(ParameterServerClient(slice_bytes=128), mean=False),
        numbers=numbers,
        servers=SERVERS,
        server_replicas=2,
        faults=faults,
        seed=seed,
        **values,
    )
    done = CheckedRun(job).run()
    assert not done.unfinished()
    return done


@thorough
@pytest.mark.parametrize(("kind", "late_s"), [("killed", 0.5 * SILENCE_S), ("frozen", 1.5 * SILENCE_S)])
def test_server_failure_loses_no_push_and_delays_training_briefly(kind: Any, late_s: float) -> None:
    """Varies the failing server and the time of the failure."""
    usual_s = run().engine.now
    for moment in range(24):
        victim = server(moment % SERVERS)
        done = run(Fault(moment * usual_s / 24, kind, victim, 0, inf), seed=moment)
        counts = [float(done.workers[pipeline, 0].numbers.updates) for pipeline in range(3)]
        for worker in done.workers.values():
            assert worker.numbers.x.view(3, EACH).unique(dim=1).flatten().tolist() == counts
        assert sum(counts) == 30 and done.engine.now < usual_s + late_s
        assert done.coordinator.state_machine.lost_servers <= {moment % SERVERS}


@thorough
def test_replicas_agree_at_a_sync_point_despite_a_server_failure_during_the_pull() -> None:
    """The backup has summed the same updates in another order. The sync point is in the job's last fifth."""
    job: dict[str, Any] = {"numbers": OrderSensitiveWeights, "samples": 36, "delay_s": 0.01}
    usual_s = run(**job).engine.now
    for moment in range(40):
        fault = Fault((0.8 + 0.2 * moment / 40) * usual_s, "killed", server(moment % SERVERS), 0, inf)
        (found,) = run(fault, **job).means.values()
        assert all(torch.equal(x, found[0]) for x in found), moment


@pytest.mark.parametrize("kind", ["killed", "frozen"])
@thorough
def test_recovered_server_rejoins_at_the_next_sync_point_and_another_may_fail(kind: Any) -> None:
    """With two copies of each shard, every server fails once, in turn, and no push is lost."""
    for seed in range(2):
        order = [(seed + number) % SERVERS for number in range(SERVERS)]
        faults = [Fault(0.03 * seed + 1.2 * at, kind, server(number), 0, 0.6) for at, number in enumerate(order, 1)]
        done = run(*faults, seed=seed, samples=24, epochs=24, forward_s=0.01, backward_s=0.03)
        counts = [float(done.workers[pipeline, 0].numbers.updates) for pipeline in range(3)]
        for worker in done.workers.values():
            assert worker.numbers.x.view(3, EACH).unique(dim=1).flatten().tolist() == counts
        notes = done.coordinator.state_machine.take_notes()
        assert [note for note in notes if "is back in service" in note] == [
            f"server {number} has recovered all its shards, and is back in service" for number in order
        ]


def test_briefly_frozen_server_is_not_declared_lost() -> None:
    done = run(Fault(0.05, "frozen", server(0), 0, SILENCE_S / 2))
    assert not done.coordinator.state_machine.lost_servers


# --- real processes


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
@thorough
def test_job_continues_when_one_of_two_servers_is_killed_or_frozen(tmp_path: Path, fault: signal.Signals) -> None:
    options = {"sync": "hetpipe", "server_replicas": 2, "more": ("-s", "2")}
    with tiny_job(tmp_path, pipelines=2, epochs=2, epoch_s=HEARTBEAT_S + 4.0, **options) as job:
        job.wait_for_updates(20, within_s=TIMEOUT_S)
        victim, _ = job.running("pipeline.replicas.parameter_server.main")
        harmed = time.time()
        os.kill(victim, fault)
        assert job.finish(within_s=TIMEOUT_S) == 0, job.text()
        for pipeline in range(2):
            assert job.entries("update", pipeline=pipeline, after=harmed + HEARTBEAT_S), job.text()
        assert len(check_final_average(job, 0)[0]) == len(check_final_average(job, 1)[0]) == 2
        assert job.text().count(" was declared lost: ") == 1, job.text()
        assert job.tail(1).startswith("heturun: the job succeeded, but lost server"), job.text()
        assert not job.processes()
