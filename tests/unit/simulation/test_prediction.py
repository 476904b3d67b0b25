"""`heturun simulate`: predictions match closed-form results where those exist, and obey bounds elsewhere."""

import importlib.util
import json
import re
import sys
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from heturun.__main__ import main
from pipeline.analysis.scaling import scaling_curves
from pipeline.analysis.simulate import build_job, link_speed, predict, settings_of
from pipeline.analysis.stage_costs import StageCosts, emulated_costs
from pipeline.core.actions import Op
from pipeline.core.host_path import MEASURED_HOST_PATH
from pipeline.core.sections import Sections
from pipeline.errors import UserError
from pipeline.models.profile_file import BlockCost, Conditions, LinkCost, Profile, SharedCores, TiedSize, save_profile
from pipeline.placement import Placement, grid, rcpu
from pipeline.report.plots import draw_scaling
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.settings import Settings
from pipeline.simulation.events.coordinator import VirtualClient, VirtualCoordinator
from pipeline.simulation.events.engine import Engine
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.network import HostLinks, LinkSpeed
from pipeline.simulation.perf.prediction import Prediction, predict_job
from pipeline.simulation.perf.run import TimedRun
from pipeline.sync.gradient.allreduce import AllReduce
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.zoo import make_model
from tests.conftest import thorough

FORWARD_S = 0.01
BACKWARD_S = 0.02
STEP_S = FORWARD_S + BACKWARD_S
EMULATED = "--emulate 10,20 --batch-size 8 --momentum 0 --max-steps"


def predicted(words: str, placement: Placement, **more: Any) -> Prediction:
    if "--pipeline" not in words and "--microbatches" not in words:
        words = f"--pipeline pipedream --no-predict-weights {words}"
    return predict(settings_of("train_resnet.py", words.split()), placement, **{"profile": None, **more})


# --- formulas


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "interleaved"])
@pytest.mark.parametrize(("workers", "microbatches"), [(1, 3), (2, 4), (4, 4), (4, 16)])
def test_flushing_schedules_match_the_makespan_formula(schedule: str, workers: int, microbatches: int) -> None:
    """W workers with V stages each and M micro-batches: (V M + W - 1) (f + b), where messages cost nothing."""
    several = 2 if schedule == "interleaved" else 1
    batches = 3
    job = TimedJob(
        sync=AllReduce,
        fixed=True,
        stages=workers,
        stages_per_worker=several,
        pipelines=1,
        schedule=schedule,
        microbatches=microbatches,
        batch_size=microbatches,
        samples=batches * microbatches,
        epochs=1,
        seconds={"w0": ({Op.FORWARD: FORWARD_S, Op.BACKWARD: BACKWARD_S},) * workers * several},
        hosts=(("w0",),) * workers,
        activation_bytes=(8,) * workers * several,
        weight_bytes=(8,) * workers,
    )
    run = TimedRun(job)
    run.run()
    makespan = max(worker.last for worker in run.timed_workers) - min(worker.first for worker in run.timed_workers)
    assert makespan == pytest.approx(batches * (several * microbatches + workers - 1) * STEP_S, abs=1e-9)


def test_all_reduce_runs_at_the_speed_of_the_slowest_replica() -> None:
    even = predicted(f"{EMULATED} 40 --pipeline dp", grid(1, 4))
    uneven = predicted(f"{EMULATED} 40 --pipeline dp --hetero slow:pipeline=3,factor=3", grid(1, 4))
    assert even.samples_per_s == pytest.approx(4 * 8 / STEP_S, rel=0.01)
    assert uneven.samples_per_s == pytest.approx(even.samples_per_s / 3, rel=0.01)
    assert uneven.waited == pytest.approx(3 / 4 * 2 / 3, abs=0.02), "three of four wait two thirds of the time"


def test_partial_reduce_hands_a_slow_replica_less_to_do() -> None:
    found = predicted(
        f"{EMULATED} 60 --pipeline dp --preduce --overlap-sync --hetero slow:pipeline=3,factor=3", grid(1, 4)
    )
    ideal = (3 + 1 / 3) * 8 / STEP_S
    assert 0.9 * ideal < found.samples_per_s <= ideal
    batches = [worker.batches for worker in found.workers]
    assert sum(batches) == 4 * 60 and batches[3] == pytest.approx(batches[0] / 3, rel=0.15)


@thorough(except_cases=["preduce"])
@pytest.mark.parametrize("sync", ["preduce", "adpsgd", "d_psgd", "hetpipe"])
def test_pipelines_that_leave_and_come_back_do_less(sync: str) -> None:
    """Two of four are away for two thirds of the time."""
    words = f"{EMULATED} 200 --pipeline {'hetpipe' if sync == 'hetpipe' else 'dp'} --sync {sync} --hetero"
    away = "+".join(f"away:pipeline={pipeline},stays={{stays}},lasts=0.6" for pipeline in (2, 3))
    there, leaving = (predicted(f"{words} {away.format(stays=stays)}", grid(1, 4)) for stays in (1e9, 0.3))
    assert there.samples_per_s == pytest.approx(predicted(f"{words} 0", grid(1, 4)).samples_per_s, rel=0.05)
    assert 0.35 < leaving.samples_per_s / there.samples_per_s < 0.85
    done = [worker.batches for worker in leaving.workers]
    assert max(done[2:]) < 0.7 * min(done[:2])
    if sync == "d_psgd":
        assert done[:2] == [200, 200], "whoever gossips keeps to its share of the data"
        assert leaving.samples_per_s == pytest.approx(8 * sum(done) / leaving.seconds), "skipped batches do not count"
    else:
        assert sum(done) >= 4 * 200, "what was lost is done again"


@pytest.mark.parametrize(
    ("sync", "team", "pipelines"),
    [("allreduce", 2, 4), ("local_sgd", 2, 4), ("local_sgd", 3, 3), ("d_psgd", 2, 4), ("powersgd", 2, 4)],
)
def test_every_member_of_a_team_trains_a_batch_per_step(sync, team, pipelines):
    found = predicted(f"{EMULATED} 8 --pipeline dp --sync {sync} --team {team}", grid(1, pipelines))
    assert [worker.batches for worker in found.workers] == [8] * pipelines
    assert found.samples_per_s == pytest.approx(pipelines * 8 / STEP_S, rel=0.1)


def test_a_team_goes_on_when_another_is_lost_during_an_average():
    away = "--hetero away:pipeline=2,stays=0.1,lasts=0.1"
    found = predicted(f"{EMULATED} 20 --pipeline dp --local-sgd --local-steps 1 --team 2 {away}", grid(1, 4))
    first, its_mate, leaving, _ = (worker.batches for worker in found.workers)
    assert first == its_mate > 20 > leaving


@pytest.mark.parametrize("lost", [0, 1])
def test_a_lost_pipeline_s_skipped_batches_have_the_size_of_its_share(lost):
    away = f"--hetero away:pipeline={lost},stays=0.1,lasts=1000"
    found = predicted(f"{EMULATED} 40 --pipeline dp --local-sgd --batch-size 24,8 {away}", grid(1, 2))
    large, small = (worker.batches for worker in found.workers)
    assert min(large, small) < 20
    assert found.samples_per_s == pytest.approx((24 * large + 8 * small) / found.seconds)


def test_the_averages_before_a_restart_still_count():
    away = "--hetero away:pipeline=3,stays=1,lasts=0.05"
    found = predicted(f"{EMULATED} 100 --pipeline dp --local-sgd --local-steps 4 {away}", grid(1, 4))
    assert found.workers[3].batches < found.workers[0].batches
    assert [worker.updates_per_round for worker in found.workers] == pytest.approx([4] * 4, rel=0.1)


@pytest.mark.parametrize(
    ("flags", "stays_s"),
    [("--local-sgd --team 2", 0.1), ("--local-sgd --team 2", 0.001), ("--preduce --min-replicas 2", 0.1)],
)
def test_a_job_that_stops_for_lack_of_replicas_gets_no_speed(flags, stays_s):
    away = f"--hetero away:pipeline=1,stays={stays_s},lasts=1e6"
    with pytest.raises(UserError, match=r"the simulated job stopped early: .*; kill fewer pipelines with --hetero"):
        predicted(f"{EMULATED} 20 --pipeline dp {flags} {away}", grid(1, 2))


@pytest.mark.parametrize("hetero", ["0", "away:pipeline=1,stays=1e9,lasts=1"])
def test_replicas_that_finish_are_not_lacking(hetero):
    found = predicted(f"{EMULATED} 20 --pipeline dp --preduce --min-replicas 2 --hetero {hetero}", grid(1, 2))
    assert found.samples_per_s == pytest.approx(2 * 8 / STEP_S, rel=0.1)


def test_the_only_pipeline_cannot_leave():
    with pytest.raises(UserError, match="choose a layout with more pipelines"):
        predicted(f"{EMULATED} 20 --pipeline dp --preduce --hetero away:pipeline=0,stays=1,lasts=1", grid(1, 1))


def test_the_only_pipeline_of_a_server_gets_a_speed_if_it_happens_to_stay():
    found = predicted(f"{EMULATED} 20 --pipeline dp --sync dist_async --hetero spot", grid(1, 1))
    assert found.samples_per_s == pytest.approx(8 / STEP_S, rel=0.1)


def test_a_scaling_curve_ends_with_whole_teams():
    settings = settings_of("train_resnet.py", f"{EMULATED} 8 --pipeline dp --team 3".split())
    curves = scaling_curves(
        settings,
        grid(1, 3),
        lambda *run: predict(*run, profile=None).samples_per_s,
        names=["allreduce"],
        most=8,
        add_note=pytest.fail,
    )
    assert [pipelines for pipelines, _ in curves["allreduce"]] == [3, 6]


@pytest.mark.parametrize(("hosts", "vectors"), [("aaaabb", 2), ("ababab", 3), ("aaabbb", 1 + 2 * 4 / 3)])
def test_traffic_of_teams_depends_on_where_the_hosts_divide_them(hosts, vectors):
    """A divided team sends a vector per step. A position's average sends one, or 2/3 per pair without hosts' sums."""
    layout = Placement("teams", (tuple(rcpu(host, number) for number, host in enumerate(hosts)),))

    def sent(steps):
        found = predicted(f"{EMULATED} {steps} --pipeline dp --local-sgd --local-steps 1 --team 2", layout)
        return sum(nbytes for source, to, nbytes in found.links if (source, to) == ("a", "b"))

    weight_bytes = 1e6  # of an emulated stage
    assert sent(3) - sent(2) == pytest.approx(vectors * weight_bytes, rel=1e-3)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--local-sgd --team 3", "--team 3: the layout has 4 pipelines"),
        ("--local-sgd --min-replicas 5", "--min-replicas 5: expected 1 to 4"),
        ("--pipeline dp", "the layout has 2 stages"),
    ],
)
def test_an_option_that_does_not_fit_the_layout_is_refused_as_in_training(flags, message, capsys):
    assert main(["simulate", "--", "train_resnet.py", *f"{EMULATED} 8 --placement 2x4 {flags}".split()]) == 2
    assert message in capsys.readouterr().err


def test_last_selects_the_last_pipeline() -> None:
    by_name, by_number = (
        predicted(f"{EMULATED} 9 --hetero slow:pipeline={p},factor=3", grid(1, 4)) for p in ("last", 3)
    )
    assert by_name == by_number


def test_preemption_without_an_elastic_synchroniser_is_rejected() -> None:
    with pytest.raises(UserError, match="would end a job with --sync allreduce; choose another synchroniser"):
        predicted(f"{EMULATED} 9 --hetero spot", grid(1, 4))


@pytest.mark.parametrize("sync", ["allreduce", "preduce"])
def test_a_predicted_run_leaves_the_trace_that_a_real_one_does(
    sync: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = f"{EMULATED} 30 --placement 2x2 --sync {sync} --hetero slow:pipeline=1,factor=3"
    words += f" --pipeline pipedream --no-predict-weights --trace {tmp_path}"
    assert main(["simulate", "--json", "--", "train_resnet.py", *words.split()]) == 0
    found = json.loads(capsys.readouterr().out)
    assert main(["trace", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    (bubble,) = (float(line.split()[-1].rstrip("%")) / 100 for line in said.splitlines() if line.startswith("idle  "))
    assert bubble == pytest.approx(found["makespan_bubble"], abs=0.02)
    assert re.search(r"pipeline 1 stage 0: compute ms per micro-batch +30.00\n", said) and "pipeline 1 as fast" in said
    assert re.search(r"pipeline 1 stage 0: stalled ms per micro-batch +60.00\n", said)


# --- links


def two_hosts(stages: int = 1) -> Placement:
    return Placement("two", tuple((rcpu("w0", stage), rcpu("w1", stage)) for stage in range(stages)))


def test_streaming_diloco_hides_the_link_that_blocking_diloco_waits_for() -> None:
    """128 steps of 0.1 s; a float32 round takes 1.6 s, and an int8 fragment 0.05 s."""
    words = "--emulate 30,70,20 --pipeline dp --max-steps 128 --bandwidth 100Mbit --local-sgd --local-steps 32 --outer"
    blocking = predicted(f"{words} diloco", two_hosts())
    streaming = predicted(f"{words} diloco --fragments 8 --overlap-steps 3 --compressor int8", two_hosts())
    assert blocking.seconds > 12.8 + 4 * 1.6 and streaming.seconds == pytest.approx(12.8 + 0.4, abs=0.05)
    assert streaming.links[0][2] == pytest.approx((4 + 7 / 8) * 0.254 * 20e6, rel=0.03)


@pytest.mark.parametrize("sync", ["allreduce", "preduce", "local_sgd"])
def test_link_bandwidth_bounds_the_run_time(sync: str) -> None:
    """10 MB of weights over 12.5 MB/s. With each synchroniser, both replicas send all weights per average."""
    words = f"--emulate 10,20,10 --batch-size 8 --momentum 0 --max-steps 8 --pipeline dp --sync {sync}"
    words += " --no-overlap-sync"
    slow, quick = (predicted(f"{words} --bandwidth {rate}", two_hosts()) for rate in ("100Mbit", "100Gbit"))
    over = {(source, to): nbytes for source, to, nbytes in slow.links}
    averages = 2 if sync == "local_sgd" else 8
    assert over["w0", "w1"] == pytest.approx(over["w1", "w0"], rel=0.01)
    assert over["w0", "w1"] >= averages * 10e6
    assert slow.seconds >= averages * 0.8 and quick.seconds < 0.4


def test_an_average_sends_each_hosts_sum_once_and_takes_the_path_through_the_host() -> None:
    def average(hosts: str, bytes_per_s: float) -> tuple[float, float]:
        links = HostLinks(Engine(), lambda source, to: LinkSpeed(0.0, bytes_per_s))
        return links.mean_due(hosts, 1e9), links.sent["a", "b"]

    for hosts in ("ab", "aabb", "aaab"):
        assert average(hosts, 1e7) == pytest.approx((100, 1e9), rel=0.01)
    assert average("aabbc", 1e7) == pytest.approx((200 / 3, 2e9 / 3), rel=0.01)
    sending_s = 1e9 / MEASURED_HOST_PATH.remote_bytes_per_s
    combining_s = 1e9 / MEASURED_HOST_PATH.local_bytes_per_s
    assert average("ab", 1e15)[0] == pytest.approx(sending_s)
    assert average("aabb", 1e15)[0] == pytest.approx(combining_s + sending_s / 2)


def test_activations_of_limited_links_hold_up_the_pipeline(tmp_path: Path) -> None:
    """--hetero link: a message of 1 MB in each direction takes 0.1 s, and they follow each other."""
    profile = write_profile(tmp_path, output_bytes=1_000_000)
    words = "--model resnet18 --batch-size 8 --max-steps 10 --partition 5,5 --hetero link:stage=0,bandwidth=10MB"
    found = predicted(words, grid(2, 1), profile=profile)
    assert found.seconds == pytest.approx(10 * 0.1 + 0.1, rel=0.15)


# --- profiles


def write_profile(folder: Path, *, output_bytes: int = 1000, update_s: float = 0.0, **more: Any) -> Path:
    """Write a synthetic resnet18 profile: 1 ms forward and 2 ms backward per block."""
    model = make_model("resnet18", num_classes=10, stem="cifar", image_size=32)
    costs = tuple(
        BlockCost(block.name, 0.001, 0.002, output_bytes, 4000, 5000, update_s=update_s) for block in model.blocks
    )
    path = folder / "profile.json"
    save_profile(path, Profile(Conditions(model.name, 8, "3x32x32", "cpu", "float32"), costs, **more))
    return path


def test_a_command_is_predicted_by_a_profile_that_was_written_by_hand(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    link = LinkCost("w0", "w1", (1, 1_000_000), (0.001, 0.101))
    profile = write_profile(tmp_path, links=(link,))
    options = "--placement 2x2 --pipeline 1f1b --microbatches 4 --batch-size 32 --max-steps 5"
    command = ["--", "python3", "train_resnet.py", *options.split()]
    assert main(["simulate", "--profile", str(profile), "--json", *command]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["updates"] == 5 and len(found["workers"]) == 4
    assert found["samples_per_s"] == pytest.approx(64 / (0.03 / 2 * 5), rel=0.03), "two stages, four micro-batches"
    assert main(["simulate", "--profile", str(profile), *command]) == 0
    text = capsys.readouterr().out
    assert "idle in the makespan   20." in text and "localhost:cpu3" in text


@pytest.mark.parametrize(
    ("words", "workers", "update_s", "batch_ms"),
    [
        ("--pipeline gpipe", 1, 0.004, 4 * 30 + 40),
        ("--pipeline gpipe --accumulate 2", 1, 0.004, 4 * 30 + 20),
        ("--pipeline interleaved", 1, 0.004, 4 * 30 + 40),
        ("--pipeline gpipe", 2, 0.004, 5 * 15 + 20),
        ("--pipeline gpipe --recompute", 2, 0.0, 5 * (15 + 5)),
        ("--pipeline 1f1b --recompute", 1, 0.0, 4 * (30 + 10)),
    ],
)
def test_update_and_recomputation_times_are_included(
    tmp_path: Path, words: str, workers: int, update_s: float, batch_ms: int
) -> None:
    profile = write_profile(tmp_path, update_s=update_s)
    words += " --batch-size 32 --microbatches 4 --max-steps 5 --partition balanced"
    found = predicted(words, grid(workers, 1), profile=profile)
    assert 32 / found.samples_per_s == pytest.approx(batch_ms / 1e3, rel=0.01)


@pytest.mark.parametrize(("accumulate", "steps_per_prediction"), [(4, 21 / 7), (1, 11 / 7)])
def test_predicting_weights_takes_time_on_the_stage_that_sets_the_pace(
    tmp_path: Path, accumulate: int, steps_per_prediction: float
) -> None:
    profile = write_profile(tmp_path, update_s=0.004)
    words = f"--predict-weights --accumulate {accumulate} --batch-size 8 --max-steps 50 --partition 8,2"
    found = predicted(words, grid(2, 1), profile=profile)
    update_s = 8 * (0.003 * accumulate + 0.004 * (1 + steps_per_prediction))
    assert 8 * accumulate / found.samples_per_s == pytest.approx(update_s, rel=0.03)


@pytest.mark.parametrize(
    ("words", "pipelines", "slower"),
    [("", 1, 1.0), ("", 2, 1 + 0.1 * 0.564), ("", 8, 1 + 0.1 * 1.424), ("--sync adpsgd", 8, 1.0)],
)
def test_timing_noise_slows_synchronous_replicas_by_the_expected_maximum(
    tmp_path: Path, words: str, pipelines: int, slower: float
) -> None:
    """The expected maximum of 2 standard normal variables is 0.564, and of 8 it is 1.424."""

    def speed(spread: float) -> float:
        profile = write_profile(tmp_path, cores=SharedCores(spread, 1e15))
        return predicted(f"{words} --batch-size 8 --max-steps 200", grid(1, pipelines), profile=profile).samples_per_s

    assert speed(0.0) / speed(0.1) == pytest.approx(slower, abs=0.012)


@pytest.mark.parametrize(("pipelines", "reducing_ms"), [(1, 0), (2, 10), (4, 15)])
def test_cpu_reduction_does_not_overlap_with_compute(tmp_path: Path, pipelines: int, reducing_ms: int) -> None:
    """Each of n replicas sends 2 (n - 1) / n of 40 kB, at 4 MB/s."""
    profile = write_profile(tmp_path, cores=SharedCores(0.0, 4e6))
    found = predicted("--batch-size 8 --max-steps 5", grid(1, pipelines), profile=profile)
    assert found.seconds / 5 == pytest.approx((30 + reducing_ms) / 1e3, rel=0.01)


def test_replicas_exchange_a_tied_parameter_once() -> None:
    blocks = [BlockCost(name, 1.0, 1.0, 8, 1000) for name in ("embeddings", "head")]
    costs = StageCosts(
        blocks=blocks, counts=(1, 1), seconds={}, input_bytes=8, tied=(TiedSize("embeddings", "head", 900),)
    )
    assert list(map(costs.parameter_bytes, Sections.of([costs.counts]))) == [1000, 100]
    together, apart = (PipelineSpec(stages=2, stages_per_worker=each) for each in (2, 1))
    assert (costs.link_bytes(together), costs.link_bytes(apart)) == ({}, {(0, 1): 900})


def test_simulate_checks_the_layout_against_the_worker_count(capsys: pytest.CaptureFixture[str]) -> None:
    command = ["--", "train_resnet.py", *EMULATED.split(), "4", "--placement", "1x4", "--pipeline", "dp"]
    assert main(["simulate", "-w", "4", *command]) == 0
    assert main(["simulate", "-w", "2", *command]) == 2
    assert "needs 4 workers on localhost, which has 2; use -w 4" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "violation"),
    [
        ("train_resnet.py --placement 2x2", "no block timings"),
        ("train_resnet.py --placement 2x2 --profile FILE --replan --adpsgd", "or remove --replan"),
        (
            "train_resnet.py --placement 2x2 --profile FILE --replan --hetero turns:factor=3,lasts=9",
            "changes with time",
        ),
        ("train_resnet.py --placement 2x2 --batch-size 8 --model resnet50 --profile FILE", "is for resnet18"),
        ("other.py --placement 2x2", "there is no script other.py"),
        ("true", "nothing to simulate"),
    ],
)
def test_invalid_simulation_is_a_one_line_error(
    words: str, violation: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", "--", *words.replace("FILE", str(write_profile(tmp_path))).split()]) == 2
    error = capsys.readouterr().err
    assert violation in error and error.count("\n") == 1


def test_pipedream_holds_a_version_of_the_weights_for_every_batch_in_flight() -> None:
    """Stage s of S holds S - s versions and a gradient. Activations are negligible here."""
    found = predicted(f"{EMULATED} 8", grid(4, 1))
    assert [round(worker.memory_bytes / 1e6) for worker in found.workers] == [5, 4, 3, 2]


@pytest.mark.parametrize(("optimizer", "copies"), [("sgd", 2), ("adagrad", 3), ("rmsprop", 3), ("adamw", 4)])
def test_memory_includes_optimizer_state(optimizer: str, copies: int) -> None:
    """`copies` includes the weights and the gradient. Adagrad and RMSProp keep squares even without momentum."""
    found = predicted(f"{EMULATED} 8 --optimizer {optimizer}", grid(1, 1))
    assert [round(worker.memory_bytes / 1e6) for worker in found.workers] == [copies]


def test_momenta_that_are_averaged_too_take_their_time_on_the_link() -> None:
    words = f"{EMULATED} 8 --sync local_sgd --emulate 10,20,100 --optimizer adamw"
    alone, both = (predicted(f"{words} --sync-momentum {how}", grid(1, 2)).samples_per_s for how in ("keep", "average"))
    assert both < 0.9 * alone


# --- synchronisers


@pytest.mark.parametrize("sync", SYNCHRONISERS)
def test_every_synchroniser_is_predicted_by_its_own_code(sync: str) -> None:
    """Throughput lies between that of always-busy stages and of stages that take turns, and all batches run."""
    schedule = "hetpipe" if sync == "hetpipe" else "pipedream"
    found = predicted(f"{EMULATED} 6 --sync {sync} --pipeline {schedule}", grid(2, 3))
    assert 3 * 8 / STEP_S / 2 < found.samples_per_s < 3 * 8 / STEP_S
    assert sum(worker.batches for worker in found.workers if worker.stage == 0) == 3 * 6


def test_gossip_on_a_star_keeps_over_half_the_ideal_throughput() -> None:
    assert predicted(f"{EMULATED} 6 --sync d_psgd --topology star", grid(1, 4)).samples_per_s > 4 * 8 / STEP_S / 2


@pytest.mark.parametrize("sync", ["ef_sgd", "dgc", "powersgd", "local_ef_sign_sgd"])
def test_memoized_synchroniser_gives_the_same_prediction(sync: str) -> None:
    settings = settings_of("train_resnet.py", f"{EMULATED} 5 --sync {sync} --pipeline pipedream --accumulate 2".split())
    placement = grid(2, 4)
    job = build_job(
        settings, placement, emulated_costs(settings, placement), speed_between=partial(link_speed, settings, None)
    )
    shared, alone = (predict_job(replace(job, alike=alike), placement, memory_bytes=(0, 0)) for alike in (True, False))
    assert job.alike and shared == alone


class UnbatchedRun(TimedRun):
    """Simulates each request and reply as its own event through a session, as the fuzzer does."""

    coordinator_class = VirtualCoordinator
    client_class = VirtualClient


@pytest.mark.parametrize("delay_s", [0.0, 0.003])
@pytest.mark.parametrize("sync", ["preduce", "local_sgd", "hetpipe"])
def test_batched_requests_take_as_long_as_single_ones(sync: str, delay_s: float) -> None:
    words = f"{EMULATED} 12 --sync {sync} --hetero slow:pipeline=1,factor=1.7"
    settings = settings_of("train_resnet.py", words.split())
    layout = grid(2, 10)
    job = build_job(
        settings, layout, emulated_costs(settings, layout), speed_between=partial(link_speed, settings, None)
    )
    together, alone = (kind(replace(job, delay_s=delay_s)).run() for kind in (TimedRun, UnbatchedRun))
    assert not together.unfinished() and together.engine.count < alone.engine.count
    assert together.engine.now == pytest.approx(alone.engine.now, rel=1e-9)


@pytest.mark.parametrize(
    "words",
    [
        "--sync allreduce --pipeline 1f1b --clip-grad-norm 1",
        "--sync preduce",
        "--sync preduce --pipeline interleaved --hetero link:stage=0,bandwidth=100Mbit",
        "--sync local_sgd --local-steps 3",
        "--sync ef_sgd",
    ],
)
def test_run_ahead_saves_events_without_changing_times(words: str) -> None:
    """All pipelines share the link between two hosts. Timing noise keeps events from coinciding."""
    settings = settings_of("train_resnet.py", f"{EMULATED} 12 --bandwidth 1Gbit {words}".split())
    layout = Placement(
        "across", tuple(tuple(rcpu(f"w{stage % 2}", 5 * stage + n) for n in range(5)) for stage in range(3))
    )
    job = build_job(
        settings, layout, emulated_costs(settings, layout), speed_between=partial(link_speed, settings, None)
    )
    cores = dict.fromkeys(layout.hosts, SharedCores(0.2, 1e9))
    job = replace(job, cores=cores, activation_bytes=(200_000,) * len(job.activation_bytes))

    def run_job(*, ahead: bool) -> tuple[int, list[float]]:
        run = TimedRun(job)
        assert run.engine.allows_run_ahead
        run.engine.allows_run_ahead = ahead
        assert not run.run().unfinished()
        return run.engine.count, [each for one in run.timed_workers for each in (one.last, one.waited_s, one.batches)]

    (fewer, times) = run_job(ahead=True)
    (events, expected) = run_job(ahead=False)
    assert times == pytest.approx(expected, rel=1e-9) and fewer < events


def test_the_scaling_plot_has_the_core_synchronisers_and_the_commands_own() -> None:
    settings = settings_of("train_resnet.py", ["--emulate", "10,20", "--sync", "d_psgd"])
    tried = []

    def speed(settings, placement):
        tried.append((settings.synchroniser, settings.compressor))
        return 1.0

    scaling_curves(settings, grid(2, 2), speed, most=2, add_note=pytest.fail)
    others = ["preduce", "adpsgd", "local_sgd", "hetpipe", "d_psgd"]
    assert tried == [("allreduce", None), ("allreduce", "int8"), *((name, None) for name in others)]


def test_scaling_curves_rise_with_the_number_of_pipelines(tmp_path: Path) -> None:
    settings = settings_of("train_resnet.py", ["--emulate", "10,20,1", "--batch-size", "8"])
    said: list[str] = []

    def speed(settings: Settings, placement: Placement) -> float:
        return predict(settings, placement, profile=None).samples_per_s

    found = scaling_curves(
        settings, grid(2, 1), speed, names=["allreduce", "adpsgd", "gossip"], most=8, add_note=said.append
    )
    assert [count for count, _ in found["adpsgd"]] == [1, 4, 8]
    for curve in found.values():
        assert all(1.5 * slow < quick <= 4.01 * slow for (_, slow), (_, quick) in pairwise(curve))
    assert len(said) == 1 and said[0].startswith("without gossip: --sync gossip")
    draw_scaling(tmp_path / "growth.png", found, title="")
    assert (tmp_path / "growth.png").read_bytes().startswith(b"\x89PNG")


def test_a_script_without_a_profile_has_a_remedy() -> None:
    with pytest.raises(UserError, match="or --emulate FORWARD_MS,BACKWARD_MS"):
        predicted("--max-steps 3", grid(1, 2))


def test_benchmark_summarises_prediction_errors() -> None:
    path = Path(__file__).resolve().parents[3] / "bench" / "simulate.py"
    spec = importlib.util.spec_from_file_location("bench_simulate", path)
    assert spec is not None and spec.loader is not None
    bench = sys.modules["bench_simulate"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(bench)
    table = bench.markdown([bench.Pair("a", 102.0, 100.0), bench.Pair("b", 96.0, 100.0)])
    assert "| `b` | 96.0 | 100.0 | -4.0% |" in table
    assert table.endswith("mean error 3.0%, nine of ten below 4.0%, worst 4.0%")
    rounds = bench.markdown([bench.Pair("a", *both) for both in ((100.0, 80.0), (90.0, 100.0), (102.0, 110.0))])
    assert "| `a` | 100.0 (90.0 to 102.0) | 100.0 (80.0 to 110.0) | +0.0% |" in rounds
    assert rounds.endswith("single runs: mean error 14.1%, nine of ten below 25.0%, worst 25.0%")


def test_partial_reduce_is_predicted_for_steps_that_take_hours() -> None:
    found = predicted(
        "--emulate 5e6,1e7 --batch-size 8 --momentum 0 --max-steps 100 --preduce --pipeline dp", grid(1, 2)
    )
    assert found.samples_per_s == pytest.approx(2 * 8 / 1.5e4, rel=0.05)
