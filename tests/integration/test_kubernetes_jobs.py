"""The manifest of --print k8s against a real API server and job controller: a lost pod restarts the job."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, heturun
from tests.helpers.kubernetes import ControlPlane, Kubelet, Object, control_plane, wait_for
from tests.helpers.unchanged_results import assert_short_program_as_stock, short_program

pytestmark = [thorough, pytest.mark.xdist_group("kubernetes")]

KINDS = "jobs,pods,services,secrets,persistentvolumeclaims"
LAYOUTS = """
from pipeline.placement import rcpu
replicas = [[rcpu("w0", 0), rcpu("w1", 0)]]
stages = [[rcpu("w0", 0)], [rcpu("w1", 0)]]
"""
TRAIN = "python3 train_resnet.py --emulate 20,40 --batch-size 8 --max-steps 100 --checkpoint-every 10"


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def kubelet(plane: ControlPlane, tmp_path: Path) -> Iterator[Kubelet]:
    running = Kubelet(plane, tmp_path)
    yield running
    print(running.logs())
    plane.kubectl("delete", "jobs", "--all", "--cascade=foreground")
    for pod in running.pods:
        pod.process.kill()
        pod.process.wait()


def apply(plane: ControlPlane, *words: str) -> list[str]:
    """Apply the manifest for two hosts; return the arguments of the kubectl command that heturun says deletes it."""
    env = ("--env", "OMP_NUM_THREADS=1", "--env", "LR=1e-3", "--env", "A=y", "--env", "HF_TOKEN=1234")
    printed = heturun("-c", "config/w0_w1.yml", *env, "--print", "k8s", *words, cwd=ROOT)
    assert printed.returncode == 0, printed.stderr
    plane.kubectl("apply", "--validate=strict", "-f", "-", given=printed.stdout)
    (delete,) = re.findall(r"kubectl (delete .*)", printed.stderr)
    return delete.split()


def run_to_end(plane: ControlPlane, kubelet: Kubelet) -> Object:
    """Run pods until the Job has ended; return its status."""

    def ended() -> Object | None:
        kubelet.sync()
        (job,) = plane.items("jobs")
        return job["status"] if {"Complete", "Failed"} & outcomes(job["status"]).keys() else None

    return wait_for("the end of the Job", ended, limit_s=300)


def outcomes(status: Object) -> dict[str, str]:
    return {each["type"]: each["reason"] for each in status.get("conditions", [])}


@pytest.mark.parametrize(
    ("options", "victim", "evicted"),
    [
        pytest.param("--placement two_hosts_2x2", 1, False, id="pipelines-span-pods"),
        pytest.param("--placement {layouts}:replicas --sync preduce", 0, False, id="pod-0"),
        pytest.param("--placement {layouts}:replicas --sync dist_async", 1, True, id="evicted"),
    ],
)
def test_a_lost_pod_restarts_the_job_from_its_checkpoint(
    plane: ControlPlane, kubelet: Kubelet, tmp_path: Path, options: str, victim: int, evicted: bool
) -> None:
    (tmp_path / "layouts.py").write_text(LAYOUTS)
    command = f"{TRAIN} --checkpoint {tmp_path}/mounted --out {tmp_path}/out {options}"
    delete = apply(plane, "--max-restarts", "1", *command.format(layouts=tmp_path / "layouts.py").split())

    def has_checkpoint() -> bool:
        kubelet.sync()
        assert all(pod.status is None for pod in kubelet.pods), kubelet.logs()
        return any(tmp_path.glob("heturun-*/latest"))

    wait_for("a checkpoint on the volume", has_checkpoint, limit_s=200)
    (lost,) = [pod for pod in kubelet.pods if pod.index == victim]
    lost.evict() if evicted else lost.kill()
    status = run_to_end(plane, kubelet)

    assert "Complete" in outcomes(status) and status["failed"] == (1 if evicted else 2)
    assert [pod.status == 0 for pod in kubelet.pods] == [False, False, True, True]
    (resumed_at,) = re.findall(r"resum.* after (\d+) updates", "".join(pod.log.read_text() for pod in kubelet.pods[2:]))
    assert 10 <= int(resumed_at) < 100
    assert not any((tmp_path / "mounted").iterdir())
    plane.kubectl(*delete)
    claim = f"persistentvolumeclaim/{delete[-1].partition('=')[2]}"
    listing = ("get", KINDS, "-l", delete[-1], "-o", "name")
    wait_for("the deletion of all but the checkpoints", lambda: plane.kubectl(*listing).split() == [claim])
    plane.kubectl("delete", claim)
    assert plane.kubectl("get", KINDS, "-o", "name").split() in ([], ["service/kubernetes"])


def test_a_trainer_program_has_the_stock_results(plane: ControlPlane, kubelet: Kubelet, tmp_path: Path) -> None:
    (tmp_path / "layouts.py").write_text(LAYOUTS)
    layout = ("--placement", f"{tmp_path}/layouts.py:stages")
    delete = apply(plane, "--max-restarts", "0", "--trainer", *short_program(tmp_path), *layout)
    status = run_to_end(plane, kubelet)
    plane.kubectl(*delete)

    assert "Complete" in outcomes(status)
    assert "the loss of a batch is" in kubelet.logs()
    assert_short_program_as_stock(tmp_path)


def test_a_usage_error_fails_the_job_without_restarts(plane: ControlPlane, kubelet: Kubelet) -> None:
    apply(plane, "--pod-cpus", "500m", "sh", "-c", "exit 2")
    wait_for("both pods", lambda: len(plane.items("pods")) == 2)
    assert outcomes(run_to_end(plane, kubelet))["Failed"] == "PodFailurePolicy"
    assert len(kubelet.pods) == 2
