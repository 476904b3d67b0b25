"""Seeded chaos tests: under each synchroniser, workers are killed and frozen at random and the job must succeed.

HETURUN_CHAOS_S is the training time of each job on an idle machine (default 20), and
HETURUN_CHAOS_SEED seeds the faults (default 0). Partial reduce runs with two stages. The other synchronisers run with
one stage.
"""

import json
import os
import time
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.conftest import search, thorough
from tests.helpers.faulty_jobs import HEARTBEAT_S, FaultyJob, check_final_average, check_state_transfers, tiny_job

pytestmark = pytest.mark.forkable

LENGTH_S = float(os.environ.get("HETURUN_CHAOS_S", "20"))
SEED = int(os.environ.get("HETURUN_CHAOS_SEED", "0"))
EPOCHS = 3
CALM_S = 1.0  # a pipeline is healthy if each of its stages made an update within this time
PATIENCE_S = 120.0
SLOWER = 12  # tolerated slowdown on a busy machine, provided that the job makes progress

SYNCHRONISERS: dict[str, dict[str, Any]] = {
    "preduce": {"preduce": True},
    "overlapped": {"preduce": True, "overlap_sync": True},
    "adpsgd": {"adpsgd": True},
    "local_sgd": {"local_sgd": True, "local_steps": 2},
    "ef_sgd": {"sync": "ef_sgd"},
    "powersgd": {"sync": "powersgd"},
    "dgc": {"sync": "dgc"},
    "local_ef_sign_sgd": {"sync": "local_ef_sign_sgd", "local_steps": 2},
    "hetpipe": {"sync": "hetpipe"},
    "dist_async": {"sync": "dist_async"},
    "dist_sync": {"sync": "dist_sync"},
}
UNFORKED = pytest.param("preduce", marks=pytest.mark.forkable(enabled=False))  # restarts take their real time


class Chaos:
    """Injects random faults for `length_s` seconds, only while two or more pipelines are healthy."""

    def __init__(self, job: FaultyJob, seed: int, *, length_s: float = LENGTH_S) -> None:
        self.job = job
        self.random = Random(seed)
        self._length_s = length_s
        self.harmed: dict[int, float] = {}  # pipeline -> end time of its last fault
        self.killed: list[int] = []
        self.frozen: list[int] = []

    def run(self) -> None:
        """Run until the job ends. The last part is fault-free: synchronous methods barely progress under faults."""
        calm_at = time.monotonic() + self._length_s
        while self.goes_on(self.random.uniform(0.5, 1.5)):
            assert self.job.entries("update", after=time.time() - PATIENCE_S), f"it hangs:\n{self.job.tail()}"
            if time.monotonic() < calm_at:
                self.strike()

    def strike(self) -> None:
        """Inject one fault, provided that another healthy pipeline remains."""
        healthy = [pipeline for pipeline in range(self.job.pipelines) if self.is_well(pipeline)]
        victim = self.random.randrange(self.job.pipelines)
        stage = self.random.randrange(self.job.stages)
        if len(healthy) >= 2 and victim in healthy:
            with suppress(ProcessLookupError):  # the worker has finished
                self.harm(victim, stage)

    def harm(self, victim: int, stage: int) -> None:
        if self.random.random() < 0.4:
            self.harmed[victim] = self.job.kill(victim, stage=stage)
            self.killed.append(victim)
            return
        self.job.freeze(victim, stage=stage)
        self.frozen.append(victim)
        self.goes_on(self.random.uniform(0.2, 2 * HEARTBEAT_S))
        self.harmed[victim] = self.job.thaw(victim, stage=stage)

    def is_well(self, pipeline: int) -> bool:
        # fenced workers still finish a batch
        since = max(time.time() - CALM_S, self.harmed.get(pipeline, 0.0) + CALM_S)
        return all(self.job.entries("update", pipeline=pipeline, stage=s, after=since) for s in range(self.job.stages))

    def goes_on(self, seconds: float) -> bool:
        """Let the job run for `seconds`; return whether it is still running."""
        deadline = time.monotonic() + seconds
        while self.job.process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.02)
        return self.job.process.poll() is None


@thorough
@search(except_cases=["preduce", "adpsgd", "local_sgd"])
@pytest.mark.timeout(SLOWER * LENGTH_S + 3 * PATIENCE_S)
@pytest.mark.parametrize("name", [UNFORKED, *[*SYNCHRONISERS][1:]])
def test_job_survives_random_kills_and_freezes(tmp_path: Path, name: str) -> None:
    stages = 2 if name == "preduce" else 1
    options = {"stages": stages, "pipelines": 3, "restarts": 99, "epochs": EPOCHS, "epoch_s": LENGTH_S / EPOCHS}
    metrics = tmp_path / "metrics.jsonl"
    with tiny_job(tmp_path, metrics=str(metrics), **options, **SYNCHRONISERS[name]) as job:
        chaos = Chaos(job, SEED)
        job.wait_for_updates(3, within_s=PATIENCE_S)
        chaos.run()
        output = f"killed {chaos.killed}, frozen {chaos.frozen}\n{job.text()}"
        print(output)
        assert job.finish(within_s=1.0) == 0, output
        assert not job.processes(), output
        for segment in range(EPOCHS):
            check_final_average(job, segment)
        check_state_transfers(job)
        for pipeline in set(chaos.killed):
            assert f"pipeline {pipeline} (rank " in job.text().rpartition("the job succeeded")[2], output
        losses = [
            line["loss"] for line in map(json.loads, metrics.read_text().splitlines()) if line["event"] == "train"
        ]
        assert losses[-1] < losses[0], output
