"""`heturun doctor --train` on CPUs, on two hosts and on the simulated GPU, and with planted faults."""

import re
import subprocess

import pytest

from pipeline.selfcheck.scenarios import SCENARIOS
from tests.conftest import search, thorough
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.netns import two_hosts
from tests.helpers.training_check import LIMIT_S, NO_GPUS, ON_CPUS, check_command, run_check, verdicts
from tests.simulated_gpu.support import require_support

pytestmark = pytest.mark.timeout(LIMIT_S + 100)
HELPERS = "from tests.helpers import training_check; training_check"


def test_every_scenario_passes_on_cpus(tmp_path):
    done = run_check(tmp_path)
    assert verdicts(done.stdout) == ON_CPUS, done.stdout
    assert "22 passed, 0 failed, 4 not tried" in done.stdout and "no GPU trained" in done.stdout
    assert "median staleness of partial reduce" in done.stdout and "updates old" not in done.stdout
    assert "of the transfers" in done.stdout
    assert done.returncode == 0, done.stdout
    assert not list(tmp_path.iterdir())


@thorough
@search(except_cases=["2"])
@pytest.mark.parametrize("gpus", [1, 2])
def test_every_scenario_passes_on_simulated_gpus(tmp_path, gpus):
    require_support()
    done = run_check(tmp_path, prepare=f"{HELPERS}.simulate_gpus({gpus})")
    assert verdicts(done.stdout) == dict.fromkeys(SCENARIOS, "passed"), done.stdout
    assert " 0 failed" in done.stdout and re.search(f"{gpus} GPUs? trained", done.stdout), done.stdout
    assert ("not tried  training over NCCL" in done.stdout) == (gpus == 1)
    assert ("ms per batch of the float16 ResNet, against" in done.stdout) == (gpus == 2), done.stdout


@thorough
def test_every_kind_of_layout_passes_on_three_simulated_gpus(tmp_path):
    require_support()
    names = ("preduce", "adpsgd-int8", "trial-step", "allreduce", "allreduce-int8", "v", "trainer")
    done = run_check(tmp_path, *names, prepare=f"{HELPERS}.simulate_gpus(3)")
    assert verdicts(done.stdout) == dict.fromkeys(names, "passed"), done.stdout
    assert " 0 failed" in done.stdout and "3 GPUs trained" in done.stdout, done.stdout


@thorough
def test_a_crash_and_a_slightly_wrong_gradient_fail_their_scenarios_alone(tmp_path):
    done = run_check(tmp_path, "pipedream", "1f1b", "allreduce", "trainer", prepare=f"{HELPERS}.plant_faults()")
    expected = {"pipedream": "FAILED", "1f1b": "FAILED", "allreduce": "passed", "trainer": "FAILED"}
    assert verdicts(done.stdout) == expected, done.stdout
    assert done.returncode == 1
    assert re.search(r"FAILED +PipeDream.*RuntimeError: an illegal memory access", done.stdout), done.stdout
    assert re.search(r"FAILED +fit: 1F1B.* in model\.", done.stdout), done.stdout


@thorough
def test_rounds_that_change_no_weights_fail_partial_reduce(tmp_path):
    done = run_check(tmp_path, "preduce", "overlap-sync", prepare=f"{HELPERS}.discard_averages()")
    assert verdicts(done.stdout) == {"preduce": "FAILED", "overlap-sync": "FAILED"}, done.stdout
    assert len(re.findall(r"FAILED .* off by .* in layers", done.stdout)) == 2, done.stdout


@thorough
def test_a_wrong_trial_step_swap_or_rounding_fails_its_scenario(tmp_path):
    failing = ("trial-step", "adpsgd", "preduce-int8", "adpsgd-int8")
    done = run_check(tmp_path, "pipedream", *failing, prepare=f"{HELPERS}.spoil_trial_steps_swaps_and_rounding()")
    assert verdicts(done.stdout) == {"pipedream": "passed", **dict.fromkeys(failing, "FAILED")}, done.stdout
    assert len(re.findall(r"FAILED .* off by .* in layers", done.stdout)) == len(failing), done.stdout


@thorough
def test_gpus_that_torch_cannot_use_are_a_failure(tmp_path):
    done = run_check(tmp_path, prepare="from pipeline.cluster.hardware import nvidia; nvidia.count_gpus = lambda *_: 2")
    assert done.returncode == 1
    assert re.search(r"FAILED +the devices of localhost .*pip install", done.stdout), done.stdout
    assert set(verdicts(done.stdout).values()) == {"not tried"}


@thorough
def test_the_scenarios_cross_the_hosts_of_a_cluster_file(tmp_path):
    nodes = "nodes:\n  - {host: w0, workers: 1}\n  - {host: w1, workers: 1, chief: true}\n"
    (tmp_path / "two.yml").write_text(nodes + "env: {HF_HUB_OFFLINE: '1', USE_HUB_KERNELS: 'NO'}\n")
    with two_hosts() as net:
        command = [*check_command(), "-c", "two.yml", "-i", str(net.key)]
        streams = {"text": True, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = net.run_in("w0", command, cwd=tmp_path, env=clean_environment(**NO_GPUS), **streams)
        report, _ = process.communicate(timeout=LIMIT_S)
        assert net.wait_until_empty() == {}
    assert "devices: the CPUs of w0, the CPUs of w1" in report, report
    assert verdicts(report) == {**ON_CPUS, "resume": "not tried"}, report
    assert " 0 failed" in report, report
