"""The main process of a pod, on this machine's loopback: pods start together, and succeed only together."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.helpers.heturun_jobs import LIMIT_S, clean_environment, program
from tests.helpers.ports import free_port
from tests.helpers.scripts import algorithms_script
from tests.helpers.scripts.algorithms_script import ONE_PIPELINE, assert_equals_reference

StartPod = Callable[..., subprocess.Popen[str]]
READY = "open(f'ready{rank}', 'w').close()\n"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[StartPod]:
    """A function that starts one of the pods of a job whose workers run `code`: Python source, or a command."""
    store_port = str(free_port())
    leader = f"127.0.0.1:{free_port()}"
    started: list[subprocess.Popen[str]] = []

    def start_pod(index: int, code: str | list[str], *options: str, ranks: str = "0 1") -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "heturun.launch.pod", "--leader", leader, *options, "--ranks", *ranks.split()]
        env = clean_environment(JOB_COMPLETION_INDEX=str(index), HETURUN_KEY="ab" * 32, MASTER_PORT=store_port)
        env["HETURUN_ADDRESS"] = "127.0.0.1"  # else rank 0 of several pods does not listen on the loopback
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        worker = program(code) if isinstance(code, str) else code
        started.append(subprocess.Popen([*command, "--", *worker], env=env, cwd=tmp_path, text=True, **pipes))
        return started[-1]

    yield start_pod
    for pod in started:
        pod.kill()
        pod.communicate(timeout=LIMIT_S)


def wait_until_ready(folder: Path, workers: int) -> None:
    deadline = time.monotonic() + LIMIT_S
    while len(list(folder.glob("ready*"))) < workers:
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_workers_get_the_ranks_of_their_pod(start: StartPod) -> None:
    names = "RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE MASTER_ADDR HETURUN_REQUIRE_GPU"
    code = f"os.write(1, (' '.join(os.environ.get(name, '-') for name in {names.split()}) + '\\n').encode())"
    pods = [start(index, code, "--gpu-ranks", "3", ranks="0,2 1,3") for index in (1, 0)]
    assert [sorted(pod.communicate(timeout=LIMIT_S)[0].splitlines()) for pod in pods] == [
        ["1 4 0 2 127.0.0.1 -", "3 4 1 2 127.0.0.1 1"],
        ["0 4 0 2 127.0.0.1 -", "2 4 1 2 127.0.0.1 -"],
    ]
    assert [pod.returncode for pod in pods] == [0, 0]


@pytest.mark.forkable
def test_a_pipeline_across_two_pods_equals_a_plain_loop(start: StartPod, tmp_path: Path) -> None:
    script = [sys.executable, algorithms_script.__file__, "default", *ONE_PIPELINE]
    pods = [start(index, script) for index in (0, 1)]
    outputs = [pod.communicate(timeout=3 * LIMIT_S)[0] for pod in pods]
    assert [pod.returncode for pod in pods] == [0, 0], outputs
    assert_equals_reference(tmp_path, "default")


@pytest.mark.parametrize("failing", [0, 1])
def test_a_pod_whose_workers_succeeded_fails_with_the_others(start: StartPod, failing: int) -> None:
    code = f"{READY}while rank == {failing} and not os.path.exists('ready{1 - failing}'): time.sleep(0.02)\n"
    code += f"if rank == {failing}: time.sleep(0.3); sys.exit(7)"
    pods = [start(index, code) for index in (0, 1)]
    assert [pod.wait(LIMIT_S) for pod in pods] == [7 if index == failing else 1 for index in (0, 1)]


def test_a_killed_pod_fails_all_others_and_its_replacement_waits(start: StartPod, tmp_path: Path) -> None:
    code = f"{READY}time.sleep(600)"
    pods = [start(index, code, ranks="0 1 2") for index in range(3)]
    wait_until_ready(tmp_path, 3)
    pods[1].kill()
    replacement = start(1, "print('started')", "--join-timeout", "1", ranks="0 1 2")
    said = [pod.communicate(timeout=LIMIT_S)[0] for pod in (*pods, replacement)]  # so no worker holds a pipe
    assert [pod.returncode for pod in (*pods, replacement)] == [1, -signal.SIGKILL, 1, 1]
    assert "pod 1 has failed or disconnected" in said[0]
    assert "waited 1 s for pod 0" in said[3] and "started" not in said[3]


def test_sigterm_to_one_pod_lets_all_workers_save_and_no_pod_succeed(start: StartPod, tmp_path: Path) -> None:
    code = "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
    code += f"{READY}signal.sigwait([signal.SIGTERM]); time.sleep(2.5 * (rank == 2)); print('saved')"
    pods = [start(index, code, ranks="0 1 2") for index in range(3)]
    wait_until_ready(tmp_path, 3)
    pods[1].terminate()
    assert all("saved" in pod.communicate(timeout=LIMIT_S)[0] for pod in pods)
    assert [pod.returncode for pod in pods] == [143] * 3
