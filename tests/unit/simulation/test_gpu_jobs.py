"""Predictions for GPUs: NCCL's ordered program, the host's work, and the presets."""

import json
from dataclasses import replace

import pytest

from bench.gpu_profiles import bert_base, on_two_hosts, resnet50
from pipeline.analysis.plan import propose
from pipeline.analysis.simulate import predict, settings_of, simulate
from pipeline.core.launch_costs import MEASURED_LAUNCH_COSTS
from pipeline.models.profile_file import BlockCost, Conditions, LinkCost, Profile, ProfiledData, TiedSize, save_profile
from pipeline.placement import AvailableDevice, grid, rgpu
from pipeline.planning.device_types import resized
from pipeline.schedules.orders import SCHEDULES
from pipeline.simulation.perf.prediction import format_prediction
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.choices.layout_costs import layout_costs

BATCH = 8
RATE = 1e9


def gpus(blocks, *, transfer_s=0.0, launch_s=None, tied=()):
    """Return a profile whose blocks compute for 0.3 s."""
    output_bytes = max(1024, round(transfer_s * RATE))
    costs = tuple(BlockCost(f"b{n}", 0.1, 0.2, output_bytes, 4096, launch_s=launch_s) for n in range(blocks))
    link = LinkCost("localhost", "localhost", (1, 1 << 24), (1e-9, (1 << 24) / RATE))
    data = ProfiledData(("float32",), tied=tied)
    return Profile(Conditions("m", BATCH, "4", "a card", "float32"), costs, links=(link,), data=data)


@pytest.fixture
def settings_on(tmp_path):
    def parse(profile, flags):
        save_profile(tmp_path / "gpu.json", profile)
        words = f"--emulate {tmp_path / 'gpu.json'} --batch-size {BATCH} --momentum 0 {flags}"
        return settings_of("train_resnet.py", f"--pipeline pipedream --no-predict-weights {words}".split())

    return parse


@pytest.mark.parametrize(
    ("flags", "costs", "batch_s"),
    [
        ("", {"transfer_s": 0.12}, 0.42),
        ("--extra-in-flight 1", {"transfer_s": 0.08}, 0.3),
        ("--extra-in-flight 1", {"transfer_s": 0.14}, 0.34),  # a gradient travels only beside a forward
        ("--extra-in-flight 1", {"transfer_s": 0.25}, 0.5),  # the two directions take turns
        ("--in-flight 4 --max-steps 300", {"transfer_s": 0.25}, 0.5),
        ("--in-flight 4 --max-steps 300 --nccl-duplex", {"transfer_s": 0.25}, 0.3),
        ("--in-flight 4 --channels-last --amp fp16 --accumulate 4", {"transfer_s": 0.08}, 0.38),  # BatchNorm waits
        ("--in-flight 4 --channels-last --amp off", {"transfer_s": 0.08}, 0.3),  # as an emulated run of --amp auto
        ("--in-flight 4 --channels-last --amp bf16", {"transfer_s": 0.08}, 0.3),
        ("--pipeline 1f1b --microbatches 1", {"transfer_s": 0.12}, 0.84),
        ("--in-flight 6 --max-steps 300 --nccl-duplex", {"transfer_s": 0.4}, 0.4),  # one at a time in each direction
        ("--extra-in-flight 1", {"launch_s": 0.2}, 0.3),
        ("--extra-in-flight 1", {"launch_s": 0.9}, 0.9),
    ],
)
def test_two_gpus_run_at_the_pace_of_their_round_trip_their_link_or_their_host(settings_on, flags, costs, batch_s):
    profile = gpus(2, **costs)
    settings = settings_on(profile, flags)
    # The simulation adds the filling of the pipeline, and up to 4 % for the SMs that transfers hold.
    assert BATCH / predict(settings, grid(2, 1), profile=None).samples_per_s == pytest.approx(batch_s, rel=0.05)
    assert layout_costs(settings, grid(2, 1), profile, ()).batch_s((1, 1)) == pytest.approx(batch_s, rel=0.01)


@pytest.mark.parametrize("schedule", ["1f1b", "gpipe", "zb-h1"])
def test_the_planner_times_a_flushed_batch_with_the_waits_of_its_exchanges(settings_on, schedule):
    profile = gpus(3, transfer_s=0.12)
    settings = settings_on(profile, f"--pipeline {schedule} --microbatches 8 --batch-size {8 * BATCH} --max-steps 4")
    simulated_s = 8 * BATCH / predict(settings, grid(3, 1), profile=None).samples_per_s
    assert layout_costs(settings, grid(3, 1), profile, ()).batch_s((1, 1, 1)) == pytest.approx(simulated_s, rel=0.04)


@pytest.mark.parametrize(("flags", "sms"), [("", 16), ("--nccl-duplex", 4)])
def test_over_nvlink_a_transfer_slows_the_computation_beside_it_by_its_sms(settings_on, flags, sms):
    output_bytes = 10**10
    transfer_s = output_bytes / 2e11 * 16 / sms
    costs = (BlockCost("b0", 1.0, 1.0, output_bytes, 4096), BlockCost("b1", 1.0, 1.0, 4, 4096))
    link = LinkCost("localhost", "localhost", (1, 1 << 24), (1e-9, (1 << 24) / 2e11))
    profile = replace(gpus(2), costs=costs, links=(link,))
    settings = settings_on(profile, f"--extra-in-flight 1 --max-steps 400 {flags}")
    lost_s = BATCH / predict(settings, grid(2, 1), profile=None).samples_per_s - 2
    # The option's receives run from the start of the previous transfer, one pass earlier.
    running_s = 2 * transfer_s + (1.0 if flags else 0.0)
    assert lost_s == pytest.approx(running_s * sms / 108 + 2 / 400, rel=0.15)


def test_the_environment_switches_the_option_off_in_a_prediction_too(settings_on, monkeypatch):
    def speed(flags):
        return predict(
            settings_on(gpus(2, transfer_s=0.25), f"--extra-in-flight 1 {flags}"), grid(2, 1), profile=None
        ).samples_per_s

    assert speed("--nccl-duplex") > 1.2 * speed("")
    monkeypatch.setenv("HETURUN_NO_NCCL_DUPLEX", "1")
    assert speed("--nccl-duplex") == speed("")


def test_a_host_that_limits_its_gpu_is_named_and_a_larger_batch_helps(settings_on):
    profile = gpus(1, launch_s=0.6)
    small, large = (predict(settings_on(profile, f"--batch-size {size}"), grid(1, 1), profile=None) for size in (8, 32))
    host_s = 0.6 + 2 * MEASURED_LAUNCH_COSTS.pass_s + MEASURED_LAUNCH_COSTS.update_s
    assert (small.samples_per_s, large.samples_per_s) == pytest.approx((8 / host_s, 8 / 0.3), rel=1e-3)
    assert "try larger" in format_prediction(small, "") and "try larger" not in format_prediction(large, "")


def test_only_a_slowed_pass_empties_the_queue_that_hides_the_time_to_launch(settings_on):
    def speed(flags):
        return predict(settings_on(gpus(1, launch_s=0.27), flags), grid(1, 1), profile=None).samples_per_s

    assert speed("--hetero window:factor=3,start=100000,stop=100001") == speed("")
    assert speed("--hetero slow:factor=1.001") < 0.95 * speed("")


def test_more_batches_in_flight_absorb_stalls_nearly_as_well_as_with_free_sends(settings_on):
    def speed(flags):
        return predict(settings_on(gpus(4), f"--hetero 0.6 {flags}"), grid(4, 1), profile=None).samples_per_s

    deep = speed("--in-flight 13")
    assert deep > 1.15 * speed("")
    assert 0.97 < deep / speed("--in-flight 13 --backend gloo") < 1.001


@pytest.mark.parametrize(
    "flags",
    [
        *(f"--pipeline {name} --clip-grad-norm 1" for name in SCHEDULES if name != "dp"),
        *(f"--sync {name}" for name in SYNCHRONISERS),
        "--pipeline 1f1b --partition 1,2,3/3,2,1",
        "--pipeline 2bw --preduce",
        "--preduce --hetero away:pipeline=1,stays=2,lasts=1",
    ],
)
def test_the_ordered_program_finishes_and_loses_little_on_a_fast_link(settings_on, flags):
    settings = settings_on(gpus(6, tied=(TiedSize("b0", "b5", 1024, "embedding"),)), f"--max-steps 4 {flags}")
    ordered = predict(settings, grid(3, 2), profile=None)
    free = predict(replace(settings, backend="gloo"), grid(3, 2), profile=None)
    assert ordered.workers[0].launching > 0 and free.workers[0].launching is None
    assert 0.75 < ordered.samples_per_s / free.samples_per_s < 1.05


def test_a_ring_of_sixteen_fast_gpus_takes_no_longer_than_its_closed_form(settings_on):
    profile = on_two_hosts(resnet50(), gbit=96)
    costs = tuple(replace(cost, launch_s=None) for cost in resized(profile.costs, 1, speed=8))
    settings = settings_on(replace(profile, costs=costs), "--pipeline dp --batch-size 64 --max-steps 10")
    compute_s = sum(cost.forward_s + cost.backward_s for cost in costs)
    assert compute_s < predict(settings, grid(1, 16), profile=None).seconds / 10 < compute_s + 2 * 102e6 / 12e9


@pytest.mark.parametrize(("flags", "batches"), [("", 16), ("--global-batch 512", 2), ("--accumulate 3", 3)])
def test_simulate_accumulates_to_the_presets_global_batch(tmp_path, flags, batches):
    save_profile(tmp_path / "gpu.json", bert_base())
    argv = f"--preset bert-wikipedia --emulate {tmp_path / 'gpu.json'} {flags}".split()
    report = json.loads(simulate("train_bert.py", argv, grid(1, 2), servers=(), profile=None, as_json=True))
    assert report["updates"] <= 100
    assert [worker["batches"] for worker in report["workers"]] == [batches * report["updates"]] * 2


def test_plan_compares_schedules_and_synchronisers_under_a_preset(tmp_path, monkeypatch):
    monkeypatch.setattr("pipeline.analysis.plan.SIMULATE_S", float("inf"))
    save_profile(tmp_path / "gpu.json", resnet50())
    argv = f"--preset resnet50-imagenet --global-batch 64 --emulate {tmp_path / 'gpu.json'}".split()
    offers = [AvailableDevice(rgpu("w0", index)) for index in range(2)]
    report, options = propose("train_resnet.py", argv, offers, profiles=(), out=tmp_path / "plans.py")
    assert all(name in report for name in ("allreduce", "preduce", "data parallelism", "zb-h1")), report
    assert settings_of("train_resnet.py", options).batch_size == 32
