"""`--compressor` under partial reduce, AD-PSGD and local SGD in real jobs, against plain PyTorch."""

import os
import sys
from pathlib import Path
from unittest import mock

import pytest
from safetensors.torch import load_file

from examples import algorithms
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.helpers.replayed_jobs import PAUSES, Job, events, from_all_ranks, largest_difference
from tests.helpers.scripts import rounded_finetune, unequal_script
from tests.helpers.scripts.rounded_finetune import UPDATES, plain_weights, remaining_loss
from tests.integration.test_codec_jobs import TallOverflowing, on_hosts
from tests.integration.test_fit_jobs import heturun, in_empty_directory  # noqa: F401
from tests.integration.test_replayed_jobs import AVERAGING

SYNCS = {**AVERAGING, "matched_adpsgd": "--adpsgd --adpsgd-matching sync"}


@thorough(except_cases=["overlapped_preduce", "adpsgd"])
@scenario("2x2")
@pytest.mark.parametrize("sync", SYNCS)
def test_int8_between_two_hosts_averages_as_the_example_does(sync):
    job = Job(model_class=TallOverflowing, batches=96)
    with mock.patch.dict(os.environ, {PRETEND_HOSTS: "2"}), logged_lines() as lines:
        result = job.train(f"{SYNCS[sync]} --compressor int8 --hetero {PAUSES}")
    from_all_ranks("trained", "")
    if result.is_main:
        # Only an exact average leaves the replicas with equal bits.
        assert events(0, 0, "averaged")[-1]["state"] == events(1, 0, "averaged")[-1]["state"]
        assert largest_difference(result.weights, job.replay(job.recorded_averaging(algorithms.Int8Averaging))) < 1e-7
        assert largest_difference(result.weights, job.replay(job.recorded_averaging())) > 1e-6
    if is_first_rank():
        assert f"--compressor int8: {SYNCS[sync].split()[0]} sends int8 between 2 hosts" in lines


@scenario("2x2")
def test_on_one_host_nothing_is_rounded_and_start_up_says_so():
    job = Job(model_class=TallOverflowing, batches=16)
    with logged_lines() as lines:
        result = job.train("--local-sgd --local-steps 2 --compressor int8 --no-shared-memory")
    if result.is_main:
        assert largest_difference(result.weights, job.replay(job.recorded_averaging())) < 1e-9
    if is_first_rank():
        assert any("--compressor int8: nothing is compressed" in line for line in lines)


@thorough(except_cases=["--preduce --overlap-sync"])
@scenario("2x2")
@pytest.mark.parametrize("flags", ["--adpsgd", "--adpsgd --adpsgd-matching sync", "--preduce --overlap-sync"])
def test_unequal_pipelines_with_tied_weights_round_each_section_and_end_equal(flags):
    with on_hosts(2, f"--placement 1+3 {flags} --hetero {PAUSES}"):
        unequal_script.train("trained", [], model={"wide": True}, epochs=6, compressor="int8")
    from_all_ranks("saved", "")
    if is_first_rank():
        unequal_script.check("trained", 4, None)


@thorough
@scenario("2x2")
@pytest.mark.parametrize(
    ("flags", "hosts"),
    [
        ("--preduce --overlap-sync --compressor int8", 2),
        ("--preduce --no-overlap-sync --compressor int8 --sync-momentum average", 3),
        ("--adpsgd --compressor bf16", 2),
        ("--local-sgd --local-steps 2 --compressor int8", 4),
    ],
)
def test_a_fine_tune_with_tiny_updates_ends_as_well_as_with_exact_averages(flags, hosts):
    with on_hosts(hosts, f"--placement 1x4 --pipeline dp {flags}"):
        result = rounded_finetune.fit(4, argv=[])
    if result.is_main:
        assert_ends_as_well(result.weights, 4)


def assert_ends_as_well(weights, replicas):
    found = remaining_loss(weights, replicas)
    expected = remaining_loss(plain_weights(replicas), replicas)
    print(f"the loss falls to {found:.3f}, and with exact averages to {expected:.3f}")
    assert expected < 0.5
    assert found < expected + 0.03


@thorough
@pytest.mark.forkable
@pytest.mark.parametrize("overlap", ["--no-overlap-sync", "--overlap-sync"])
def test_a_fine_tune_on_unequal_hosts_goes_through_a_kill_and_a_resume(overlap):
    flags = f"--placement 1x3 --pipeline dp --preduce {overlap} --compressor int8 --checkpoint saved --resume".split()
    command = ["-w", "3", "--max-restarts", "1", sys.executable, rounded_finetune.__file__, *flags]
    Path("kill").touch()
    heturun(*command, "--max-steps", str(UPDATES * 3 // 4), **{PRETEND_HOSTS: "2"})
    assert Path("back").exists()
    printed = heturun(*command, **{PRETEND_HOSTS: "2"})
    assert "sends int8 between 2 hosts" in printed and "resum" in printed
    assert_ends_as_well(load_file("weights.safetensors"), 3)
