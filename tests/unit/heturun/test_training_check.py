"""`heturun doctor --train`: its devices, layouts, comparison and report, without any worker."""

import json
import math
import re

import pytest
import torch

from heturun.doctor.host_info import Inventory
from heturun.doctor.runner import HostReport
from heturun.doctor.training import duplex, launch
from heturun.doctor.training.devices import choose_devices, why_no_nccl
from heturun.doctor.training.report import Report
from heturun.launch.cluster_config import parse_cluster, this_machine
from pipeline.placement import gpu, rcpu, rgpu
from pipeline.selfcheck.experiment import Outcome, largest_difference
from pipeline.selfcheck.scenarios import OLDEST_VERSIONS, RESULT_MARK, SCENARIOS
from tests.conftest import ROOT
from tests.helpers.training_check import verdicts

VERSIONS = dict.fromkeys([*OLDEST_VERSIONS, "NCCL"], "99.0")
TWO_GPUS = Inventory(gpus=["T4", "T4"], vendor="NVIDIA", versions=VERSIONS)


@pytest.mark.parametrize("count", range(1, 10))
def test_every_layout_uses_all_devices_and_a_rank_keeps_its_own(count):
    devices = [gpu(index) for index in range(count)]
    first, second, third, *others = (scenario.layout(devices) for scenario in SCENARIOS.values())
    assert first.num_stages > 1 and first.num_pipelines > 1
    assert second.size == third.size == first.size
    assert {layout.size for layout in others} == {max(count, 2)}
    for layout in (first, *others):
        assert [worker.device.index for worker in layout.workers()] == [rank % count for rank in range(layout.size)]


def test_hosts_take_turns_within_the_limits_of_the_cluster_file():
    nodes = [{"host": "a", "workers": 8, "chief": True}, {"host": "b", "workers": 1}, {"host": "c", "workers": 2}]
    devices = choose_devices(parse_cluster({"nodes": nodes}), {"a": TWO_GPUS, "b": TWO_GPUS, "c": Inventory()})
    assert list(map(str, devices)) == ["a:gpu0", "b:gpu0", "c:cpu0", "a:gpu1"]
    assert why_no_nccl(devices[:2], {"a": TWO_GPUS, "b": TWO_GPUS}) == ""
    assert "AMD" in why_no_nccl(devices[:2], {"a": TWO_GPUS, "b": Inventory(vendor="AMD")})


def test_the_oldest_versions_are_those_of_the_extras():
    project = (ROOT / "pyproject.toml").read_text()
    for library, version in OLDEST_VERSIONS.items():
        assert f'"{library}>={version}"' in project


@pytest.mark.parametrize(
    ("updates", "loss", "expected"),
    [
        ({"weight": 1.01e-6}, 2.0, (0.01, "weight")),
        ({"weight": 0.0}, 2.0, (1.0, "weight")),
        ({"weight": math.nan}, 2.0, (math.inf, "weight")),
        ({}, 2.0, (math.inf, "weight")),
        ({"weight": 1e-6}, 2.5, (0.5, "loss")),
    ],
)
def test_a_weight_is_judged_by_its_update_however_small(updates, loss, expected):
    reference = Outcome({"weight": torch.tensor(1e-6)}, {"loss": torch.tensor(2.0)})
    actual = Outcome({name: torch.tensor(update) for name, update in updates.items()}, {"loss": torch.tensor(loss)})
    difference, name = expected
    assert largest_difference(actual, reference) == (pytest.approx(difference, rel=1e-3), name)


@pytest.fixture
def check(monkeypatch, capsys):
    """Run the check on imitated workers; return whether it has passed, its report and the number of launches."""

    def run(inventory=TWO_GPUS, *, crashes=(), wrong=(), last_status=0, trial=None):
        launches = []

        def run_heturun(argv, log, *, printed):
            launches.append(argv)
            if "--duplex" in argv:
                return trial(printed)
            for name in argv[argv.index(launch.WORKER[-1]) + 3 :]:
                if name in crashes:
                    printed("the stack\nKeyError: 7\n")
                    return 1
                printed(f"[w0/0/0] warning: too slow\n[w0/0/0] {RESULT_MARK}")
                result = {"scenario": name, "difference": float(name in wrong), "tensor": "bias"}
                printed(json.dumps(result | {"batch_s": 0.02 if trial else None}) + "\n")
            return last_status

        monkeypatch.setattr(launch, "run_heturun", run_heturun)
        cluster = this_machine(workers=1, servers=0)
        host = HostReport(node=cluster.chief, here=True, inventory=inventory)
        has_passed = launch.check_training(cluster, [host], identity=None)
        return has_passed, capsys.readouterr().out, len(launches)

    return run


def test_one_launch_runs_everything_and_a_warning_is_reported_once(check):
    has_passed, report, launches = check()
    assert has_passed and launches == 1
    assert verdicts(report) == dict.fromkeys(SCENARIOS, "passed")
    assert report.count("warning: too slow") == 1


def test_the_scenarios_after_a_crash_get_another_launch(check):
    has_passed, report, launches = check(crashes=["v"], wrong=["resume"])
    assert not has_passed and launches == 2
    assert verdicts(report) == {**dict.fromkeys(SCENARIOS, "passed"), "v": "FAILED", "resume": "FAILED"}
    assert "status 1: KeyError: 7" in report and "the stack" in report


@pytest.mark.parametrize(
    ("devices", "age", "warns"),
    [
        ([gpu(0), gpu(1)], 2, True),
        ([gpu(0), gpu(1)], 1, False),
        ([gpu(0)], 4, False),
        ([rgpu("a", 0), rgpu("b", 0)], 4, False),
        ([rcpu("a", 0)], 4, False),
    ],
    ids=["old", "fresh", "a shared GPU", "two hosts", "CPUs"],
)
def test_the_age_is_always_reported_but_warned_of_only_on_unshared_gpus_of_one_host(capsys, devices, age, warns):
    report = Report(devices)
    report.read(RESULT_MARK + json.dumps({"scenario": "preduce-busy", "difference": 0.0, "age": age}) + "\n")
    report.finish(1.0)
    printed = capsys.readouterr().out
    assert f"partial reduce, in updates: {age};" in printed
    assert (f"warning: partial reduce's averaged weights are {age} updates old" in printed) == warns
    assert report.has_passed


def finishing(batch_s, difference=0.0):
    def trial(printed):
        printed("[w0/0/0] warning: stage 0 has cuDNN's BatchNorm, under --nccl-duplex\n")
        printed(RESULT_MARK + json.dumps({"difference": difference, "batch_s": batch_s}) + "\n")
        return 0

    return trial


def failing(error):
    def trial(printed):
        printed(f"{error}\n")
        return 1

    return trial


@pytest.mark.parametrize(
    ("trial", "line"),
    [
        (finishing(0.015), "--nccl-duplex was faster: 15.0 ms per batch of the float16 ResNet, against 20.0"),
        (finishing(0.0198), "was no faster than the default: 19.8 ms"),
        (finishing(0.01, difference=1.0), "produced different weights"),
        (failing("stage 0 waited 60 s; if NCCL hangs, remove --nccl-duplex"), "hung, and was killed"),
        (failing("KeyError: 7"), "exited with status 1: KeyError: 7"),
    ],
)
def test_the_option_is_tried_last_never_fails_the_check_and_is_named_only_if_faster(check, trial, line):
    has_passed, report, launches = check(trial=trial)
    assert has_passed and launches == 2 and line in report
    assert ("--nccl-duplex" in report) == ("was faster" in line)


def test_a_silent_trial_is_ended_at_its_time_limit(check, monkeypatch):
    monkeypatch.setattr(duplex, "LIMIT_S", -1)
    has_passed, report, _ = check(trial=finishing(0.01))
    assert has_passed and "hung, and was killed" in report and "--nccl-duplex" not in report


def test_the_option_is_not_tried_where_it_is_switched_off_or_the_default_has_failed(check, monkeypatch):
    assert check(trial=finishing(0.01), wrong=["channels-last"])[2] == 1
    monkeypatch.setenv("HETURUN_NO_NCCL_DUPLEX", "1")
    assert check(trial=finishing(0.01))[2] == 1


def test_the_check_gives_up_after_three_launches(check):
    _, report, _ = check(crashes=SCENARIOS)
    assert list(verdicts(report).values()) == ["FAILED"] * 3 + ["not tried"] * (len(SCENARIOS) - 3)


def test_a_crash_after_the_last_scenario_is_a_failure(check):
    has_passed, report, _ = check(last_status=139)
    assert not has_passed and re.search("FAILED +ending the job", report)


def test_a_missing_or_old_library_is_named_and_is_no_failure(check):
    has_passed, report, _ = check(Inventory(versions={"transformers": "5.2.0"}))
    assert has_passed
    assert re.search("not tried +Trainer: resume .*pip install 'transformers>=5.27.1' 'accelerate>=1.16'", report)


@pytest.mark.parametrize("inventory", [None, Inventory(problem="the driver is too old")])
def test_a_lost_host_or_an_unusable_gpu_fails_without_a_launch(check, inventory):
    has_passed, report, launches = check(inventory)
    assert not has_passed and not launches
    assert "0 passed, 1 failed" in report
