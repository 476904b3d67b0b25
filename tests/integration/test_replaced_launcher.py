"""One real --replan job: a host joins and is lost, the launcher's machine is replaced, and the job finishes."""

import re
import shutil
import signal
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import torch
from safetensors.torch import load_file

from tests.helpers.local_hosts import LIMIT_S, RESUMED, STOPPED, Command, LocalHosts, local_hosts
from tests.helpers.scripts import replan_script
from tests.helpers.scripts.replan_script import FAST, GLOBAL_BATCH, plain_weights

pytestmark = [pytest.mark.forkable, pytest.mark.xdist_group("replaced_launcher")]


@dataclass
class Job:
    """The commands of the job, which have all ended.

    Attributes:
        waiting_host: the `heturun join` that was a member when the first launcher stopped.
        listing: `heturun jobs` on that host, between the two launchers.
        late_host: the `heturun join` that brought the snapshots to the second launcher.
    """

    hosts: LocalHosts
    first_launcher: Command
    waiting_host: Command
    listing: Command
    second_launcher: Command
    late_host: Command

    @property
    def stopped_at(self) -> int:
        return int(self.first_launcher.wait_for(STOPPED)[1])

    def attempt(self, number: int) -> str:
        """Return the first launcher's output during an attempt, beginning with the reason for it."""
        return re.split(r"heturun: relaunch \d+: ", self.first_launcher.text())[number]


def batches(output: str) -> list[int]:
    return [int(number) for number in re.findall(r"Batch \[(\d+)\]", output)]


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    folder = tmp_path_factory.mktemp("replaced_launcher")
    script = [replan_script.__file__, "--batch-size", str(GLOBAL_BATCH), "--microbatches", "6"]
    script += ["--export", "weights.safetensors"]
    with local_hosts(folder, script, **{FAST: str(folder / "fast")}) as hosts:
        first_launcher = hosts.launcher("first")
        first_launcher.wait_for("hosts can join")
        lost_host = hosts.join("guest")
        first_launcher.wait_for(r"(?s)relaunch 1: .*Batch \[")
        lost_host.switch_off()
        first_launcher.wait_for("relaunch 2: ")
        waiting_host = hosts.join("guest")
        first_launcher.wait_for(r"(?s)relaunch 3: .*Batch \[")

        first_launcher.process.terminate()
        first_launcher.process.wait(LIMIT_S)
        shutil.rmtree(folder / "first")
        waiting_host.wait_for("waiting|ended")
        waiting_host.end()
        listing = hosts.start("guest", "jobs")
        listing.process.wait(LIMIT_S)

        # The guest returns as a new container on its old volume, which has another host name in its directory's.
        (state,) = hosts.states("guest")
        prefix = ".".join(state.name.split(".")[:3])
        state.rename(state.with_name(f"{prefix}.old-container.1"))
        (folder / "fast").touch()
        second_launcher = hosts.launcher("second")
        second_launcher.wait_for(r"waiting up to|Batch \[")
        late_host = hosts.join("guest")
        second_launcher.process.wait(LIMIT_S)
        late_host.process.wait(LIMIT_S)
        yield Job(hosts, first_launcher, waiting_host, listing, second_launcher, late_host)


def test_only_a_new_job_says_that_it_starts_at_step_0(job: Job) -> None:
    assert "is new: it starts at step 0" in job.attempt(0)
    assert "step 0" not in job.second_launcher.text()


def test_a_host_that_joins_gets_work_and_no_update_is_repeated(job: Job) -> None:
    assert re.match(r"host (\S+) joined; layout \S+ on localhost, \1,", job.attempt(1))
    assert batches(job.attempt(1))[0] == batches(job.attempt(0))[-1] + 1


def test_the_job_goes_on_from_its_snapshot_without_a_lost_host(job: Job) -> None:
    assert re.match(r"host \S+ is lost; layout 1x1 on localhost,", job.attempt(2))
    assert batches(job.attempt(2))[0] == batches(job.attempt(1))[0]


def test_a_preempted_launcher_saves_its_last_update(job: Job) -> None:
    job.first_launcher.ends_with(128 + signal.SIGTERM, "ended by SIGTERM")
    assert job.stopped_at == batches(job.first_launcher.text())[-1]


def test_a_joined_host_waits_for_a_new_launcher(job: Job) -> None:
    assert "waiting 600 s for a new one" in job.waiting_host.text()
    job.waiting_host.ends_with(128 + signal.SIGINT, "the job's snapshots remain in")


def test_the_stopped_job_is_listed_with_its_step(job: Job) -> None:
    name = job.first_launcher.wait_for(r"job (\S+) is new")[1]
    assert re.search(rf"(?m)^{name} +stopped +{job.stopped_at} .* kB ", job.listing.text())


def test_a_launcher_on_an_empty_machine_waits_for_the_hosts(job: Job) -> None:
    assert re.search("waiting up to 3600 s for hosts.*--start-afresh", job.second_launcher.text())


def test_the_new_launcher_resumes_at_the_step_at_which_the_old_one_stopped(job: Job) -> None:
    assert int(job.second_launcher.wait_for(RESUMED)[1]) == job.stopped_at
    assert batches(job.second_launcher.text())[0] == job.stopped_at + 1


def test_the_weights_equal_those_of_a_plain_loop(job: Job) -> None:
    job.second_launcher.ends_with(0)
    weights = load_file(job.hosts.folder / "weights.safetensors")
    torch.testing.assert_close(weights, plain_weights(), rtol=0, atol=1e-5)


def test_the_finished_job_leaves_no_state(job: Job) -> None:
    job.late_host.ends_with(0, "the job has finished")
    assert job.hosts.states("second") + job.hosts.states("guest") == []
    assert [path.name for path in job.hosts.folder.glob("job.key*")] == ["job.key"]
