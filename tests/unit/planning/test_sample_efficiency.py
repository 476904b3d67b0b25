"""The estimate of sample efficiency, and what `simulate`, `plan`, --replan and start-up make of it."""

import csv
import json
import re
from dataclasses import replace

import pytest

from bench.gpu_profiles import bert_base, on_two_hosts, resnet50
from heturun.replan.replanner import Launch
from heturun.replan.speed_trial import Reading, SpeedMeter, SpeedTrials
from pipeline.analysis.plan import propose
from pipeline.analysis.simulate import on_pipelines, settings_of, simulate
from pipeline.models.profile_file import save_profile
from pipeline.placement import AvailableDevice, grid, rgpu
from pipeline.planning.sample_efficiency import EXACT, Efficiency, Setting, Spread, efficiency_from, estimate_efficiency
from pipeline.replan.planner import predict, replan
from pipeline.replan.workload import Layout
from pipeline.train.checks.efficiency import efficiency_at_start, efficiency_warning
from pipeline.train.choices.layout_costs import strategy_of
from tests.conftest import ROOT, thorough
from tests.unit.planning.test_replan import PREDUCE, offers, workload

with (ROOT / "pipeline/planning/sample_efficiency.csv").open() as table:
    ROWS = list(csv.DictReader(table))
PRESET = "--preset resnet50-imagenet"
BASELINE_HETPIPE = f"{PRESET} --pipeline hetpipe --no-predict-weights"
TYPED = {"schedule": "pipedream", "extra_in_flight": 0}


def measured(**columns) -> float:
    """Return the lower of the two models' figures in the package's table."""
    columns = {"slowdown": 1} | columns
    rows = [row for row in ROWS if all(row[name] == str(value) for name, value in columns.items())]
    assert len(rows) == 2, rows
    return min(1.0, *(float(row["efficiency"]) for row in rows))


def settings_with(flags, pipelines=1):
    return on_pipelines(settings_of("train_resnet.py", flags.split()), pipelines)


def averaging(replicas, round_updates=1.0, **more):
    return Setting(synchroniser="preduce", replicas=replicas, round_updates=round_updates, **more)


# --- the estimate

MADE_UP = {
    averaging(4): 0.9,
    averaging(4, 3): 0.81,
    averaging(16): 0.4,
    averaging(4, lag=0.2, slowdown=3): 0.72,
    Setting(delay=0.25): 0.8,
    averaging(4, delay=0.25): 0.6,
}


@pytest.mark.parametrize(
    ("setting", "expected", "is_measured"),
    [
        (averaging(4, 3), 0.81, True),
        (averaging(2), 0.9**0.5, True),
        (averaging(8), (0.9 * 0.4) ** 0.5, True),
        (averaging(64), 0.4 * 0.4 / 0.9, False),
        (averaging(4, 0), 0.9, False),
        (averaging(4, 7), 0.81 * 0.9, False),
        (averaging(4, lag=0.1, slowdown=2), 0.9 * 0.8**0.5, True),
        (averaging(16, lag=0.1, slowdown=2), 0.4 * 0.8**0.5, False),
        (averaging(4, lag=0.7, slowdown=9), 0.72, False),
        (averaging(4, delay=0.25), 0.6, True),
        (averaging(4, 3, delay=0.25), 0.6 * 0.9, False),
        (averaging(16, delay=0.25), 0.6 * 0.4 / 0.9, False),
        (Setting(delay=1.25**2 - 1), 0.8**2, False),
    ],
)
def test_settings_follow_the_rows_trend_and_are_measured_only_between_them(setting, expected, is_measured):
    assert efficiency_from({"m": MADE_UP}, setting) == Efficiency(pytest.approx(expected), is_measured=is_measured)


@pytest.mark.parametrize(("name", "value", "gain"), [("int8", 0.97, 1.05), ("int8", 0.96, 1.15), ("ef_sgd", 1, 1.15)])
def test_only_a_nearly_exact_codec_needs_no_more_than_five_percent(name, value, gain):
    setting = Setting(synchroniser=name, replicas=2)
    assert efficiency_from({"m": {setting: value}}, setting).worth == pytest.approx(value / gain)


def test_the_lower_of_two_models_counts_and_at_most_one():
    by_model = {"a": {averaging(4): 1.2, averaging(16): 0.7}, "b": {averaging(4): 1.1, averaging(16): 0.9}}
    assert [efficiency_from(by_model, averaging(replicas)).value for replicas in (4, 16)] == pytest.approx([1, 0.7])


@pytest.mark.parametrize(
    ("flags", "depths", "row"),
    [
        (PRESET, [4] * 4, {"accumulate": 8, "predict_weights": 1, "sync": "allreduce"}),
        (f"{PRESET} --preduce", [4] * 4, {"accumulate": 8, "sync": "preduce", "updates_per_round": 1}),
        (f"{PRESET} --adpsgd", [4] * 4, {"schedule": "pipedream", "sync": "adpsgd"}),
        (f"{PRESET} --local-sgd", [4] * 4, {"schedule": "pipedream", "sync": "local_sgd", "updates_per_round": 4}),
        ("--pipeline dp --local-sgd --local-steps 16", [1] * 16, {"replicas": 16, "updates_per_round": 16}),
        (f"{PRESET} --pipeline hetpipe", [4] * 4, {"staleness": 1, "predict_weights": 1}),
        (f"{PRESET} --pipeline hetpipe --staleness 0", [4] * 4, {"staleness": 0, "predict_weights": 1}),
        (BASELINE_HETPIPE, [4] * 4, {"staleness": 1, "predict_weights": 0}),
        (f"{BASELINE_HETPIPE} --staleness 0", [4] * 4, {"staleness": 0, "predict_weights": 0}),
        ("--pipeline dp --adpsgd", [1] * 16, {"sync": "adpsgd", "replicas": 16}),
        ("--pipeline 2bw", [4], {"schedule": "2bw"}),
        ("--extra-in-flight 2", [4], {"extra_in_flight": 2, "accumulate": 1}),
        ("--predict-weights", [4] * 4, {**TYPED, "predict_weights": 1, "sync": "allreduce"}),
        ("--pipeline pipedream --no-predict-weights", [4] * 4, {**TYPED, "predict_weights": 0, "sync": "allreduce"}),
        ("--predict-weights --preduce --overlap-sync", [4] * 4, {**TYPED, "predict_weights": 1, "sync": "preduce"}),
        ("--pipeline pipedream --preduce --overlap-sync", [4] * 4, {**TYPED, "predict_weights": 0, "sync": "preduce"}),
    ],
)
def test_a_measured_setting_gets_its_row(flags, depths, row):
    efficiency = efficiency_at_start(settings_with(flags, len(depths)), depths)
    assert efficiency == Efficiency(pytest.approx(measured(**row)))


@pytest.mark.parametrize(
    ("flags", "depths"),
    [
        ("--pipeline 1f1b", [4, 2]),
        ("--pipeline zb-v", [2]),
        ("--pipeline pipedream", [1, 1]),
        ("--pipeline gpipe --preduce", [4]),
        ("--pipeline dp --sync dist_sync", [1, 1]),
        ("--pipeline dp --local-sgd --local-steps 1", [1] * 64),
        ("--pipeline dp --compressor none", [1, 1]),
    ],
)
def test_synchronous_training_is_exact(flags, depths):
    assert efficiency_at_start(settings_with(flags), depths) == EXACT


@pytest.mark.parametrize(
    "flags",
    [
        "--sync d_psgd",
        "--local-sgd --outer diloco",
        "--local-sgd --local-steps 500",
        "--sync ef_sgd --compressor sign",
        "--sync dist_sync --compressor 2bit",
        "--sync powersgd",
        "--local-sgd --local-steps 17",
        "--local-sgd --local-steps 1 --optimizer adamw",
        "--local-sgd --local-steps 2 --clip-grad-norm 1",
        "--local-sgd --initial-steps 10",
        "--local-sgd --partition-data sorted",
        "--preduce --max-group 2",
        "--preduce --wait reference",
        "--adpsgd --adpsgd-matching sync",
        "--sync ef_sgd --compressor int8 --compress-together 1000",
    ],
)
def test_what_the_table_lacks_is_neither_measured_nor_exact(flags):
    efficiency = efficiency_at_start(settings_with(f"--pipeline dp {flags}"), [1] * 4)
    assert not efficiency.is_measured and not efficiency.is_exact


@pytest.mark.parametrize(
    ("flags", "depths"),
    [
        ("--pipeline hetpipe --staleness inf", [4] * 4),
        ("--pipeline hetpipe --push-scale sum", [4] * 4),
        (f"{PRESET} --pipeline hetpipe --model-ema", [4] * 4),
        ("--pipeline hetpipe --accumulate 8", [4] * 8),
        ("--pipeline dp --preduce", [1] * 256),
        ("--pipeline dp --sync dist_sync --compressor 2bit", [1]),
        ("--accumulate 512", [32]),
    ],
)
def test_nor_are_other_options_of_servers_or_larger_layouts(flags, depths):
    assert not efficiency_at_start(settings_with(f"{PRESET} {flags}", len(depths)), depths).is_measured


@pytest.mark.parametrize("flags", ["--optimizer rmsprop", "--extra-in-flight 2"])
def test_nor_is_a_prediction_without_momentum_or_over_a_longer_delay(flags):
    assert not efficiency_at_start(settings_with(f"--predict-weights {flags}"), [4]).is_measured


def test_two_local_steps_of_sgd_lie_between_exact_training_and_four():
    efficiency = efficiency_at_start(settings_with("--pipeline dp --local-sgd --local-steps 2"), [1] * 16)
    assert efficiency.is_measured
    assert measured(sync="local_sgd", replicas=16, updates_per_round=4) + 0.05 < efficiency.value < 0.95


def on_hosts(flags, pipelines):
    """Return the efficiency of pipelines whose workers are on the hosts that these letters name."""
    hosts = pipelines.split()
    strategy = strategy_of(settings_with(f"--pipeline 1f1b {flags}"))
    return estimate_efficiency(strategy, list(map(len, hosts)), accumulate=1, spread=Spread.of(hosts, is_unequal=False))


def test_compression_between_hosts_counts_only_where_something_crosses():
    assert on_hosts("--compressor int8", "ab ab") == on_hosts("--activation-compression int8", "aa bb") == EXACT
    two_hosts = on_hosts("--compressor int8", "a b " * 32)
    assert two_hosts[:3] == (pytest.approx(measured(sync="int8", replicas=2)), False, True)
    assert not on_hosts("--compressor int8", "a b c d e").is_measured
    assert on_hosts("--activation-compression int8", "ab")[1:3] == (False, False)


# --- start-up


def test_rarer_averages_than_were_measured_warn_with_the_measured_figure():
    settings = settings_with("--pipeline dp --local-sgd --local-steps 32")
    warning = efficiency_warning(settings, stages=1, pipelines=64)
    figure = measured(replicas=16, updates_per_round=16)
    assert f"not been measured, but even a milder setting reaches only {figure:.2f}" in warning
    assert warning.endswith("use --sync allreduce")
    assert not efficiency_warning(settings, stages=1, pipelines=4)


@pytest.mark.parametrize("flags", ["--local-steps 1", "--local-steps 500 --outer diloco"])
def test_a_guess_is_no_reason_for_a_warning(flags):
    assert not efficiency_warning(settings_with(f"--pipeline dp --local-sgd {flags}"), stages=1, pipelines=64)


def test_start_up_warns_of_2bw_with_its_figure():
    warning = efficiency_warning(settings_with("--pipeline 2bw"), stages=4, pipelines=1)
    assert f"about {measured(schedule='2bw'):.2f} times" in warning and warning.endswith("use --pipeline 1f1b")


def test_start_up_warns_of_the_papers_pipedream_with_its_figure_and_not_of_the_predicting_one():
    warning = efficiency_warning(settings_with("--pipeline pipedream --no-predict-weights"), stages=4, pipelines=1)
    assert f"about {measured(**TYPED, predict_weights=0, sync='allreduce'):.2f} times" in warning
    assert "up to 3 updates late" in warning and "use --predict-weights, or --accumulate 3" in warning
    predicting = settings_with("--predict-weights")
    assert efficiency_warning(predicting, stages=4, pipelines=1) == ""
    assert "up to 7 updates late" in efficiency_warning(predicting, stages=8, pipelines=1)


def test_start_up_names_the_flags_with_which_hetpipe_learns_more():
    warning = efficiency_warning(settings_with(BASELINE_HETPIPE, 4), stages=4, pipelines=4)
    assert f"about {measured(staleness=1, predict_weights=0):.2f} times" in warning
    assert "use --predict-weights, or --staleness 0" in warning


@pytest.mark.parametrize("flags", ["", "--preduce", "--adpsgd", "--local-sgd", "--pipeline hetpipe"])
def test_the_readmes_settings_get_no_warning(flags):
    assert efficiency_warning(settings_with(f"{PRESET} {flags}", 4), stages=4, pipelines=4) == ""


# --- simulate and plan


def simulated(tmp_path, profile, script, flags, placement, *, as_json):
    save_profile(tmp_path / "gpu.json", profile)
    argv = f"{flags} --emulate {tmp_path / 'gpu.json'} --max-steps 6".split()
    return simulate(script, argv, placement, servers=(), profile=None, as_json=as_json)


def test_simulate_prints_speed_efficiency_and_their_product(tmp_path):
    arguments = tmp_path, resnet50(), "train_resnet.py", PRESET, grid(4, 4)
    values = json.loads(simulated(*arguments, as_json=True))
    expected = measured(accumulate=8, predict_weights=1, sync="allreduce")
    assert values["sample_efficiency"] == pytest.approx(expected)
    assert values["progress"] == pytest.approx(expected * values["samples_per_s"])
    report = simulated(*arguments, as_json=False)
    assert f"sample efficiency      {expected:.2f}   (an estimate from small models)" in report
    assert f"progress               {values['progress']:.0f} " in report


def test_simulate_prints_a_large_speed_as_a_whole_number(tmp_path):
    arguments = tmp_path, resnet50(), "train_resnet.py", "--batch-size 4096 --pipeline dp", grid(1, 48)
    report = simulated(*arguments, as_json=False)
    assert re.search(r"^samples/s +\d{5,}$", report, re.MULTILINE) and "e+" not in report, report


def test_simulate_claims_no_progress_for_an_unmeasured_setting(tmp_path):
    flags = "--batch-size 64 --pipeline dp --sync d_psgd"
    arguments = tmp_path, resnet50(), "train_resnet.py", flags, grid(1, 2)
    assert json.loads(simulated(*arguments, as_json=True))["progress"] is None
    assert "not measured for this setting" in simulated(*arguments, as_json=False)


def test_powersgd_is_simulated_with_the_bytes_of_its_factors(tmp_path):
    def sent_bytes(flags):
        arguments = tmp_path, bert_base(), "train_bert.py", f"--batch-size 64 --pipeline dp {flags}", grid(1, 2)
        return sum(nbytes for _, _, nbytes in json.loads(simulated(*arguments, as_json=True))["links"])

    assert 30 < sent_bytes("") / sent_bytes("--sync powersgd") < 100


def planned(tmp_path, flags, *, gpus):
    save_profile(tmp_path / "gpu.json", on_two_hosts(resnet50(), gbit=100))
    argv = f"{PRESET} --global-batch 256 --dataset synthetic --image-size 224 {flags}".split()
    devices = [AvailableDevice(rgpu(f"w{number % 2}", number // 2)) for number in range(gpus)]
    return propose("train_resnet.py", argv, devices, profiles=[tmp_path / "gpu.json"], out=tmp_path / "plans.py")


@thorough
def test_equal_gpus_get_an_exact_plan(tmp_path):
    report, options = planned(tmp_path, "", gpus=8)
    assert options[options.index("--sync") + 1] == "allreduce"
    assert next(line for line in report.splitlines() if line.startswith(" 1 ")).split()[2] == "exact"


def test_the_best_exact_plan_is_shown_although_the_command_rules_it_out(tmp_path):
    report, options = planned(tmp_path, "--preduce --overlap-sync --min-replicas 2", gpus=2)
    assert options[options.index("--sync") + 1] == "preduce"
    (line,) = (line for line in report.splitlines() if "best exact plan" in line)
    assert "allreduce" in line and "times the progress of plan 1" in line


# --- --replan


def test_a_relaunch_gives_up_a_little_speed_for_exact_training():
    """Four replicas under partial reduce have no bubble; one pipeline of 96 micro-batches has one of 3 %."""
    replicas = Layout(((24,),) * 4, (24,) * 4, "1f1b")
    job = workload(replicas, strategy=replace(PREDUCE, in_background=True))
    running = predict(job, offers(4, ranks=4), replicas)
    best = replan(job, offers(4))
    assert (best.layout.depths, best.efficiency) == ((4,), 1)
    assert best.samples_per_s < running.samples_per_s < best.samples_per_s / running.efficiency
    assert len(replan(replace(job, min_replicas=2), offers(4)).layout.depths) >= 2


@pytest.mark.parametrize(("before", "after", "speed", "goes_back"), [(0.7, 1, 80, False), (1, 0.7, 120, True)])
def test_a_relaunch_is_judged_by_its_progress_and_not_its_speed(before, after, speed, goes_back):
    def meter(samples_per_s):
        meter = SpeedMeter(window_s=30.0)
        for second in range(40):
            meter = meter.read({0: Reading(samples_per_s * second, second)})
        return meter

    old = Launch(grid(1, 4), samples_per_s=100, efficiency=before)
    new = Launch(grid(4, 1), samples_per_s=speed, efficiency=after)
    trials = SpeedTrials().begun(old, meter(100), gain=new.progress / old.progress)
    assert (trials.judge(new, meter(speed))[1] is not None) is goes_back
    assert trials.better(old, new) is (old if goes_back else new)
