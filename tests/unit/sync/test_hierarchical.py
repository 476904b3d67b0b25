"""Hierarchical data parallelism (--team): a team that averages gradients acts as one replica with all its samples."""

import json
from collections.abc import Mapping
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from pipeline.cluster.world import World
from pipeline.coordination.state.work_queue import WorkQueue
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.sync import make_synchroniser
from tests.conftest import thorough
from tests.fuzz.jobs import Case
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import Fault
from tests.helpers.faulty_jobs import tiny_job
from tests.helpers.sync_harness import Replicas
from tests.helpers.threaded_jobs import train_here
from tests.integration.test_jobs import assert_close, final, heturun

pytestmark = pytest.mark.forkable

TEAMS = 4
WEIGHTS = 40
STEPS = 12
RATE = 0.1
SYNC_OPTIONS: dict[str, dict[str, Any]] = {
    "d_psgd": {},
    "parallel_choco": {"compressor": "sign"},
    "parallel_choco_v": {"compressor": "random-k:0.25"},
    "local_sgd": {"local_steps": 3},
    "ef_sgd": {"compressor": "qsgd:4"},
    "dgc": {"compressor": "top-k:0.1", "momentum": 0.0},
}


def gradient(team: int, x: Tensor, step: int) -> Tensor:
    """Return the gradient of a team's whole batch; each team has a different optimum."""
    noise = torch.randn(WEIGHTS, generator=torch.Generator().manual_seed(100 * step + team), dtype=torch.float64)
    return x - team + 0.1 * noise


def trained(size: int, **settings: Any) -> list[Tensor]:
    """Train and return all replicas' weights; members' gradients differ but average to their team's gradient."""
    syncs = [make_synchroniser(Settings(team=size, **settings)) for _ in range(TEAMS * size)]
    x = torch.linspace(-1, 1, WEIGHTS, dtype=torch.float64)
    for sync in syncs:
        sync.begin(x)
    replicas = Replicas([x.clone() for _ in syncs])
    for step in range(1, STEPS + 1):
        parts = [
            gradient(n // size, x, step) + (n % size - (size - 1) / 2) * torch.arange(WEIGHTS)
            for n, x in replicas.models.items()
        ]
        combined = replicas.combine(syncs, parts, step) if "gradients" in syncs[0].acts_on else parts
        replicas.models = {n: x - RATE * combined[n] for n, x in replicas.models.items()}
        if "parameters" in syncs[0].acts_on:
            replicas.mix(syncs, step, RATE)
    return list(replicas.models.values())


@pytest.mark.parametrize("name", SYNC_OPTIONS)
def test_team_equals_one_replica_with_the_combined_batch(name: str) -> None:
    alone = trained(1, sync=name, **SYNC_OPTIONS[name])
    for size in (2, 3):
        together = trained(size, sync=name, **SYNC_OPTIONS[name])
        for n, x in enumerate(together):
            assert torch.equal(x, together[n - n % size]), "mates agree bit for bit"
            torch.testing.assert_close(x, alone[n // size], rtol=0, atol=1e-5)


def test_start_up_message_describes_the_topology_of_teams() -> None:
    said = make_synchroniser(Settings(sync="d_psgd", team=2)).describe(1, 8)
    assert said == "4 teams of 2, ring of 4: spectral gap 0.667"


def test_teams_are_rejected_for_algorithms_without_lockstep() -> None:
    for name in ("preduce", "adpsgd", "dist_sync"):
        with pytest.raises(
            UserError, match=f"--team 2 cannot be used with --sync {name}: teams need an algorithm in which all rep"
        ):
            make_synchroniser(Settings(sync=name, team=2))


def test_team_members_get_the_same_batch_indices() -> None:
    shares = WorkQueue(4, even=True, team=2)
    shares.begin(0, 10, 13)
    assert [[shares.ask(pipeline, k, 0.0) for k in range(3 - pipeline // 2)] for pipeline in range(4)] == [
        [10, 12, None],
        [10, 12, None],
        [11, None],
        [11, None],
    ]


@thorough
@pytest.mark.integration
def test_job_of_teams_equals_job_of_single_workers(tmp_path: Path) -> None:
    """The single workers have twice the batch size; each team, like each single worker, has its own data shard."""
    options: dict[str, Any] = {
        "task": {"train_size": 44},
        "pipeline": "dp",
        "microbatches": None,
        "launcher": "threads",
    }
    options |= {"sync": "parallel_choco", "compressor": "none", "partition_data": "dirichlet:0.5"}
    for name, layout, different in (
        ("teams", "local_1x4", {"team": 2, "batch_size": 4}),
        ("single", "local_1x2", {"batch_size": 8}),
    ):
        heturun(tmp_path / name, layout, checkpoint=str(tmp_path / name / "ck"), **different, **options)
    teams, single = (
        {part: x for part, x in final(tmp_path / name / "ck").items() if part.startswith("model.")}
        for name in ("teams", "single")
    )
    assert_close(teams, single, 1e-5)


class RecordingWeights(FakeWeights):
    """Fake weights that record their value before every update."""

    def __init__(self, *place: int) -> None:
        super().__init__(*place)
        self.before: list[list[float]] = []

    def joined(self, parts: Mapping[str, Tensor]) -> Tensor:
        self.before.append(self.x.tolist())
        return super().joined(parts)


@pytest.mark.parametrize("name", ["d-psgd", "ef-sgd"])
def test_team_is_lost_and_rejoins_as_a_unit(name: str) -> None:
    """Pipeline 3 is killed in the first epoch and restarted; in the second it forms a team with pipeline 2 again."""
    case = Case.of(
        seed=1, sync=name, pipelines=6, team=2, samples=240, epochs=3, faults=(Fault(0.02, "killed", 3, 0, 0.01),)
    )
    run = CheckedRun(replace(case.job, numbers=RecordingWeights)).run()
    assert not run.unfinished() and {worker.ended for worker in run.workers.values()} == {"finished"}
    assert run.workers[0, 0].elastic_group.lost == [2, 3] and run.workers[3, 0].incarnation == 1
    assert all(run.done[batch_index] for batch_index in range(run.segments.batch_indices(2)[1]))
    for first in (0, 2, 4):
        mates = [cast(RecordingWeights, run.workers[pipeline, 0].numbers).before for pipeline in (first, first + 1)]
        since = min(map(len, mates))
        assert since > 20 and mates[0][-since:] == mates[1][-since:]


def test_surviving_member_waits_for_its_team_until_the_job_ends() -> None:
    case = Case.of(
        seed=1, sync="choco", pipelines=6, team=2, samples=240, epochs=2, faults=(Fault(0.02, "killed", 2, 0, inf),)
    )
    run = CheckedRun(case.job).run()
    assert {pipeline: run.workers[pipeline, 0].ended for pipeline in range(6) if pipeline != 2} == {
        **dict.fromkeys((0, 1, 4, 5), "finished"),
        3: "the job was over",
    }


@pytest.mark.integration
@thorough
def test_team_of_processes_rejoins_after_its_lost_member_restarts(tmp_path: Path) -> None:
    with tiny_job(tmp_path, pipelines=4, restarts=1, epoch_s=120.0, sync="d_psgd", team=2) as job:
        job.wait_for_updates(5, within_s=90)
        killed = job.kill(3)
        for pipeline in (2, 3):
            joined, *_ = job.wait_for("joined", pipeline=pipeline, after=killed, within_s=90)
            job.wait_for("update", pipeline=pipeline, after=joined.time, within_s=90)
        assert "pipeline 2 was declared lost: pipeline 3 of its team was" in job.text()
        assert "pipeline 2 is live again" in job.text() and job.process.poll() is None


def train_teams_on(hosts, folder, **options):
    """Train teams of two, with each pipeline on the host that its letter names, and return the weights."""
    options |= {"team": 2, "epochs": 1, "validate_every": 0, "export": str(folder / "weights.safetensors")}
    options |= {"learning_rate": 0.1, "lr_schedule": "constant"}
    with mock.patch.object(World, "replica_host", lambda world, rank: hosts[rank]):
        train_here(folder, pipelines=len(hosts), task={"train_size": 8 * 8 * len(hosts)}, **options)
    return load_file(options["export"])


@thorough
def test_mates_have_the_same_bits_if_one_team_spans_two_hosts(tmp_path):
    train_teams_on("aaabbb", tmp_path, sync="powersgd", consensus_every=1)
    rows = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    *distances, _at_sync_point = [row["distance"] for row in rows if row["event"] == "consensus"]
    assert distances == [0.0] * 7


@thorough
@pytest.mark.parametrize(("hosts", "averages_every"), [("aaabbb", 4), ("abab", 1)])
def test_host_steps_average_whole_teams_that_have_the_same_hosts(tmp_path, hosts, averages_every):
    actual = train_teams_on(hosts, tmp_path / "by hosts", sync="local_sgd", local_steps=4, host_steps=1)
    expected = train_teams_on(hosts, tmp_path / "flat", sync="local_sgd", local_steps=averages_every)
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-6)
