"""--emulate FILE: every block has the times, weights and activations of a profile."""

import json
from dataclasses import replace

import pytest

from pipeline.analysis.simulate import predict
from pipeline.cluster.world import join_world
from pipeline.core.launch_costs import LaunchCosts
from pipeline.errors import UserError
from pipeline.models.layered import build_blocks
from pipeline.models.profile_file import BlockCost, Conditions, LinkCost, Profile, ProfiledData, TiedSize, save_profile
from pipeline.models.profiler import tied_size
from pipeline.placement import grid
from pipeline.train.emulated import make_emulated
from pipeline.train.run import train
from tests.conftest import ROOT
from tests.helpers.scripts.tiny_task import tiny_settings
from tests.helpers.threaded_jobs import train_in_threads
from tests.unit.hetero.test_emulated import FakeClock

COSTS = (  # of 16 samples
    BlockCost("stem", 0.004, 0.008, 64_000, 1_200, update_s=0.001),
    BlockCost("layer.0", 0.002, 0.004, 32_000, 4_000),
    BlockCost("layer.1", 0.002, 0.002, 6_400, 8_000),
    BlockCost("head", 0.002, 0.002, 640, 1_000, update_s=0.002),
)
TIED = ProfiledData(("float32",), tied=(TiedSize("stem", "head", 800, "table"),))
PROFILE = Profile(Conditions("m", 16, "4", "a card", "float32"), COSTS, data=TIED)


def settings_with(directory, profile=PROFILE, **values):
    save_profile(directory / "gpu.json", profile)
    values = {"pipeline": "pipedream", "microbatches": None, "epochs": 1, "max_steps": 4, **values}
    return tiny_settings(directory, emulate=str(directory / "gpu.json"), **values)


def test_blocks_have_the_weights_and_ties_of_the_profile_and_its_outputs_at_the_batch_size(tmp_path):
    model = make_emulated(settings_with(tmp_path), stages=2, pipelines=1).model
    blocks = build_blocks(model, 0, 4, 0)
    assert [sum(weight.nbytes for weight in block.parameters()) for block in blocks] == [1_200, 4_000, 8_000, 1_000]
    assert [(tie.owner, tie.borrower, tie.nbytes) for tie in tied_size(model)] == [("stem", "head", 800)]
    tensors = model.sample(8)
    for block, expected_bytes in zip(blocks, (32_000, 16_000, 3_200), strict=False):
        tensors = block(*tensors)
        assert sum(tensor.nbytes for tensor in tensors) == expected_bytes


@pytest.mark.parametrize("schedule", ["pipedream", "1f1b-v"])
def test_a_run_lasts_as_long_as_its_blocks_and_as_simulated(tmp_path, schedule, monkeypatch):
    monkeypatch.setattr("pipeline.analysis.simulate.MEASURED_LAUNCH_COSTS", LaunchCosts(0, 0, 0, 0))  # a fake clock's
    settings = settings_with(tmp_path, pipeline=schedule)
    clock = FakeClock()
    began_s = clock.time_s
    task = make_emulated(settings, stages=1, pipelines=1, clock=clock)
    train(settings, task, join_world(None, timeout_s=60, directory=ROOT))
    expected_s = 4 * (0.026 / 2 + 0.003)
    assert clock.time_s - began_s == pytest.approx(expected_s, rel=0.02)
    assert predict(settings, grid(1, 1), profile=None).seconds == pytest.approx(expected_s)
    assert json.loads((tmp_path / "out" / "summary.json").read_text())["ranks"][0]["samples"] == 32


def test_the_simulation_balances_the_blocks_and_sends_their_outputs(tmp_path):
    untied = replace(PROFILE, data=None)
    ((_, _, balanced_bytes),) = predict(settings_with(tmp_path, untied), grid(2, 1), profile=None).links
    ((_, _, given_bytes),) = predict(settings_with(tmp_path, untied, partition="2,0"), grid(2, 1), profile=None).links
    assert balanced_bytes == pytest.approx(4 * 2 * 32_000, abs=200)
    assert given_bytes == pytest.approx(4 * 2 * 3_200, abs=200)


def test_a_missing_file_and_another_number_of_blocks_are_refused(tmp_path):
    with pytest.raises(UserError, match="cannot read profile"):
        make_emulated(tiny_settings(tmp_path, emulate=str(tmp_path / "none.json")), stages=1, pipelines=1)
    with pytest.raises(UserError, match="has 4 blocks; remove --emulate-blocks"):
        make_emulated(settings_with(tmp_path, emulate_blocks=6), stages=1, pipelines=1)


def test_the_two_directions_between_emulated_gpus_take_turns_on_their_communicator(tmp_path):
    pass_s = 0.01
    transfer_s = 0.03
    costs = tuple(BlockCost(name, pass_s, pass_s, 4096, 64) for name in ("first", "second"))
    link = LinkCost("localhost", "localhost", (1, 4096), (1e-9, transfer_s))
    profile = Profile(Conditions("m", 8, "4", "a card", "float32"), costs, links=(link,))
    settings = settings_with(tmp_path, profile, extra_in_flight=1, max_steps=20)
    train_in_threads(settings, make_emulated(settings, stages=2, pipelines=1), stages=2)
    emulated_s = json.loads((tmp_path / "out" / "summary.json").read_text())["ranks"][0]["seconds"]
    over_nccl_s = predict(settings, grid(2, 1), profile=None).seconds
    free_sends_s = predict(replace(settings, backend="gloo"), grid(2, 1), profile=None).seconds
    assert emulated_s > 0.95 * over_nccl_s > 1.2 * free_sends_s
