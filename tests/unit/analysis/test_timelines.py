"""Trace analysis: clock alignment, compute time, causes of waiting, and what-if replays."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace

import pytest

from heturun.__main__ import main
from pipeline.analysis.simulate import build_job, link_speed, predict, settings_of
from pipeline.analysis.stage_costs import emulated_costs
from pipeline.analysis.trace_replay import replay_throughput, resimulator
from pipeline.analysis.wait_analysis import Cause, History, analyse_spans, causes_of_waiting, recorded_spans
from pipeline.analysis.what_if import (
    BASELINE,
    Scenario,
    factors_to_match_peers,
    gains,
    planned,
    planned_bubble,
    replay,
    speed,
)
from pipeline.cluster.launcher_client import LauncherClient
from pipeline.core.actions import Action, Op
from pipeline.core.clock_offset import HostClock, estimate_offset
from pipeline.core.options.flags import from_values
from pipeline.core.trace import Recorder, Span
from pipeline.errors import UserError
from pipeline.hetero.parse import parse_profile
from pipeline.placement import Device, Place, Placement, grid
from pipeline.report.recording import (
    Recording,
    align_clocks,
    longest_segment,
    of_last_run,
    read_recordings,
    write_recording,
)
from pipeline.report.summary import RankReport
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.schedules.validator import WorkerId, simulate
from pipeline.settings import Settings
from pipeline.simulation.events.tracing import SpanRecorder
from pipeline.simulation.perf.run import TimedRun
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from tests.conftest import thorough
from tests.fuzz.run import record_job
from tests.fuzz.spec import CheckedJob
from tests.integration.test_jobs import heturun
from tests.unit.cluster.test_authentication import KEY, hub

pytestmark = pytest.mark.forkable

COSTS = {Op.FORWARD: 0.010, Op.BACKWARD: 0.020, Op.UPDATE: 0.001, Op.REDUCE: 0.003}
COSTS |= {Op.BACKWARD_INPUTS: 0.012, Op.BACKWARD_WEIGHTS: 0.008}
TRAVEL_S = 0.002


def job(name: str, shape: PipelineSpec, count: int, pace: Mapping[WorkerId, float] | None = None) -> list[Span]:
    """Return the spans of a job with known costs. As in an executor, a wait starts when the worker reaches it."""
    pace = pace or {}

    def cost(pipeline: int, worker: int, action: Action) -> float:
        return COSTS.get(action.op, 0.0) * (pace.get((pipeline, worker), 1.0) if action.op.traits.computes else 1.0)

    places = [(pipeline, worker) for pipeline in range(shape.replicas) for worker in range(shape.workers)]
    programs = {place: program(SCHEDULES[name], shape, place[1], range(count)) for place in places}
    ends: dict[WorkerId, float] = dict.fromkeys(places, 0.0)
    found = []
    for span in simulate(programs, cost=cost, travel=lambda *_: TRAVEL_S):
        found.append(span._replace(start=ends[span[:2]]))
        ends[span[:2]] = span.end
    return found


def length_s(spans: Sequence[Span]) -> float:
    return max(span.end for span in spans) - min(span.start for span in spans)


JOBS = {
    "gpipe": ("gpipe", PipelineSpec(stages=3, microbatches=4), 16),
    "1f1b, replicas": ("1f1b", PipelineSpec(stages=3, microbatches=4, replicas=2), 16),
    "interleaved, a norm": ("interleaved", PipelineSpec(stages=4, stages_per_worker=2, microbatches=4, norm=True), 12),
    "zero-bubble": ("zb-interleaved", PipelineSpec(stages=4, stages_per_worker=2, microbatches=4, replicas=2), 12),
    "pipedream, tied": ("pipedream", PipelineSpec(stages=3, tie=(0, 2)), 20),
    "replicas alone": ("dp", PipelineSpec(stages=1, replicas=3), 10),
}


@pytest.mark.parametrize("factor", [1.2, 1.5, 2.0])
@pytest.mark.parametrize("which", JOBS)
def test_replay_without_a_slowdown_matches_the_job_without_it(which: str, factor: float) -> None:
    name, shape, count = JOBS[which]
    slow = (shape.replicas - 1, shape.workers - 1)
    history = analyse_spans(job(name, shape, count, {slow: factor}))
    assert length_s(replay(history)) == pytest.approx(length_s(job(name, shape, count, {slow: factor})))
    improved = replay(history, Scenario(factors={slow: 1 / factor}))
    assert length_s(improved) == pytest.approx(length_s(job(name, shape, count)), rel=1e-3)


def timed(words: str, layout: str | Placement) -> History:
    """Simulate an emulated run, with random delays and overlapped all-reduce, and return its analysed history."""
    settings = settings_of("train_resnet.py", f"--batch-size 8 --momentum 0 --max-steps 60 {words}".split())
    placement = grid(*map(int, layout.split("x"))) if isinstance(layout, str) else layout
    job = build_job(
        settings, placement, emulated_costs(settings, placement), speed_between=partial(link_speed, settings, None)
    )
    run = TimedRun(job)
    recorders = []

    def watched(place: Place) -> list[SpanRecorder]:
        recorders.append(Recorder(pipeline=place.pipeline, stage=place.stage, steps=1, actions=10_000))
        return [SpanRecorder(recorders[-1], now=run.engine.time)]

    run.watched = watched
    run.run()
    return analyse_spans([span for recorder in recorders for span in recorder.spans()])


@pytest.mark.parametrize("chance", ["random:probability=0.15,seconds=0.03", "lengths:spread=0.3"])
@pytest.mark.parametrize("layout", ["1x4", "2x2"])
def test_replay_keeps_random_delays_and_slack_between_replicas(layout: str, chance: str) -> None:
    """A replica waits for others to start an all-reduce, not for their backward passes. Random delays are kept."""
    words = "--emulate 20,40,0.1 --pipeline pipedream --hetero"
    history = timed(f"{words} slow:pipeline=1,factor=1.5+{chance}", layout)
    improved = timed(f"{words} {chance}", layout)
    assert speed(replay(history)) == pytest.approx(speed(recorded_spans(history)), rel=1e-3)
    scenario = Scenario(
        factors=factors_to_match_peers(history, [worker_id for worker_id in history if worker_id[0] == 1])
    )
    assert speed(replay(history, scenario)) == pytest.approx(speed(recorded_spans(improved)), rel=0.02)


@thorough(except_cases=["2x3-*--preduce --no-overlap-sync"])
@pytest.mark.parametrize(
    ("layout", "way"),
    [
        ("1x4", "--pipeline dp --preduce --no-overlap-sync"),
        ("2x3", "--pipeline pipedream --preduce --no-overlap-sync"),
        ("2x3", "--pipeline pipedream --preduce --overlap-sync"),
        ("2x3", "--pipeline hetpipe"),
        ("1x4", "--pipeline dp --sync d_psgd"),
    ],
)
def test_predicted_gain_of_elastic_replicas_accounts_for_regrouping_and_rebalancing(layout: str, way: str) -> None:
    """Replaying the recorded actions alone would predict only a third of HetPipe's gain."""
    words = f"--emulate 100,200,0.1 {way}"
    stages, pipelines = map(int, layout.split("x"))
    history = timed(f"{words} --hetero slow:pipeline=1,factor=3", layout)

    def simulated(hetero: str) -> float:
        settings = settings_of("train_resnet.py", f"--batch-size 8 --momentum 0 --max-steps 200 {words}".split())
        return predict(replace(settings, hetero=hetero), grid(stages, pipelines), profile=None).samples_per_s

    settings = settings_of("train_resnet.py", f"--batch-size 8 --momentum 0 {words}".split())
    again = partial(replay_throughput, settings, history, dict.fromkeys(history, "localhost"))
    found = gains(history, dict.fromkeys(history, "localhost"), again)["pipeline 1 as fast as the others"]
    assert found == pytest.approx(simulated("0") / simulated("slow:pipeline=1,factor=3") - 1, abs=0.03)


@pytest.mark.parametrize("names", ["ab", "aabb", "aaaa"])
@pytest.mark.parametrize(
    "way", ["--local-sgd --local-steps 1 --compressor int8", "--sync signum", "--sync deep_squeeze --compressor int8"]
)
def test_a_replayed_exchange_takes_its_recorded_time(way: str, names: str) -> None:
    words = f"--emulate 10,20,200 --bandwidth 1Gbit --pipeline dp {way}"
    devices = tuple(Device(name, "cpu", number) for number, name in enumerate(names))
    history = timed(f"{words} --max-steps 12", Placement("hosts", (devices,)))
    settings = settings_of("train_resnet.py", f"--batch-size 8 --momentum 0 {words}".split())
    hosts = {(pipeline, 0): name for pipeline, name in enumerate(names)}
    replayed = replay_throughput(settings, history, hosts, Scenario(), updates=40)
    starts = [entry.start for entry in history[0, 0] if entry.action.op is Op.FORWARD]
    assert len(names) * 8 / replayed == pytest.approx(starts[6] - starts[5], rel=0.05)


def test_a_replay_does_not_take_a_round_without_partners_for_an_exchange() -> None:
    words = "--emulate 100,200,20 --bandwidth 500Mbit --pipeline dp --preduce --no-overlap-sync"
    placement = Placement("hosts", ((Device("a", "cpu", 0), Device("b", "cpu", 0)),))
    history = timed(f"{words} --hetero slow:pipeline=1,factor=3", placement)
    settings = settings_of("train_resnet.py", f"--batch-size 8 --momentum 0 --max-steps 60 {words}".split())
    hosts = {(0, 0): "a", (1, 0): "b"}
    as_fast = Scenario(factors=factors_to_match_peers(history, [(1, 0)]))
    replayed = replay_throughput(settings, history, hosts, as_fast, updates=60)
    assert replayed == pytest.approx(predict(settings, placement, profile=None).samples_per_s, rel=0.05)


@pytest.mark.parametrize(("flags", "fits"), [("--team 3", True), ("--team 2", False), ("--min-replicas 4", False)])
def test_what_ifs_are_simulated_only_if_the_traced_pipelines_fit_the_settings(flags, fits):
    words = "--emulate 100,200,0.1 --pipeline dp --local-sgd"
    history = timed(words, "1x3")
    settings = settings_of("train_resnet.py", f"--batch-size 8 {words} {flags}".split())
    run = SimpleNamespace(history=history, settings=asdict(settings), hosts=dict.fromkeys(history, "localhost"))
    assert (resimulator(run) is not None) == fits


def test_compute_time_identifies_the_slow_worker_despite_equal_wall_times() -> None:
    history = analyse_spans(job("1f1b", PipelineSpec(stages=2, microbatches=4, replicas=2), 32, {(1, 0): 1.5}))
    walls = [entries[-1].over - entries[0].start for entries in history.values()]
    assert max(walls) < 1.1 * min(walls)
    own = {worker_id: sum(entry.compute_s for entry in entries) for worker_id, entries in history.items()}
    assert own[1, 0] == pytest.approx(1.5 * own[0, 0])
    assert own[0, 0] == pytest.approx(32 * 0.030 + 8 * 0.001)


def test_all_waiting_is_attributed_to_the_worker_that_was_computing() -> None:
    """Stage 0 waits for stage 1, which waits for stage 2, so stage 2 is the cause of both waits."""
    history = analyse_spans(job("pipedream", PipelineSpec(stages=3), 40, {(0, 2): 3.0}))
    found = causes_of_waiting(history)
    waited_s = sum(entry.waited_s for entries in history.values() for entry in entries)
    assert next(iter(found)) == Cause((0, 2), "computes") and found[Cause((0, 2), "computes")] > 0.75 * waited_s
    assert sum(found.values()) == pytest.approx(waited_s)


def test_all_reduce_waiting_is_attributed_to_the_slow_replica() -> None:
    found = causes_of_waiting(analyse_spans(job("dp", PipelineSpec(stages=1, replicas=3), 10, {(2, 0): 2.0})))
    assert list(found) == [Cause((2, 0), "computes"), Cause(None, "gradients are summed over the replicas")]
    assert found[Cause((2, 0), "computes")] == pytest.approx(2 * (10 * 0.030 + 9 * 0.001)), "not for its last update"


def test_an_average_waits_for_the_replica_that_pauses() -> None:
    """Weights are averaged when the last member of the group arrives. Until then the others wait, not compute."""
    pauses = "random:probability=0.1,seconds=0.5"
    history = timed(f"--pipeline dp --preduce --no-overlap-sync --hetero {pauses} --emulate 100,200", "1x8")
    whole_s = sum(entries[-1].over - entries[0].start for entries in history.values())
    (cause, waited_s), *_ = causes_of_waiting(history).items()
    assert cause == Cause(None, "replicas look for partners, or average weights")
    assert 0.02 < waited_s / whole_s < 0.1, "they ask when they are through, and wait for nobody who still computes"
    assert gains(history, dict.fromkeys(history, "w0"))["no waiting for averaging"] > 0.02
    assert planned_bubble(history) == pytest.approx(0, abs=1e-9), "those who paused have had fewer batches"


def test_what_if_scenarios_are_named_and_ranked_by_their_gain() -> None:
    name = "1f1b"
    shape = PipelineSpec(stages=2, microbatches=4, replicas=2)
    history = analyse_spans(job(name, shape, 32, {(1, 0): 1.5, (1, 1): 1.5}))
    hosts = {(pipeline, stage): f"w{pipeline}" for pipeline in range(2) for stage in range(2)}
    found = gains(history, hosts)
    faster = length_s(replay(history)) / length_s(job(name, shape, 32)) - 1
    assert next(iter(found)) == "host w1 as fast as the others"
    assert found["host w1 as fast as the others"] == pytest.approx(faster, rel=0.01)
    assert "host w0 as fast as the others" not in found
    assert found["evenly partitioned stages"] == pytest.approx(0.0, abs=1e-6) and found["no waiting for averaging"] > 0
    assert "pipeline 1 as fast as the others" in gains(history, dict.fromkeys(history, "here"))


def test_the_planned_bubble_is_the_textbook_one_however_uneven_the_job_was() -> None:
    history = analyse_spans(job("gpipe", PipelineSpec(stages=4, microbatches=8), 8, {(0, 1): 2.0}))
    times = planned(history)
    busy_s = sum(span.end - span.start for span in times)
    updates = 4 * 0.001 * 1.25
    assert (busy_s - updates) / 4 / (length_s(times) - updates / 4) == pytest.approx(8 / (8 + 4 - 1))


def test_ring_buffers_are_trimmed_to_their_common_microbatches() -> None:
    spans = job("pipedream", PipelineSpec(stages=3), 30)
    torn = [span for span in spans if span.start > 0.2 + 0.1 * span.stage]
    history = analyse_spans(torn)
    numbers = [{entry.action.microbatch for entry in entries} for entries in history.values()]
    assert numbers[0] == numbers[1] == numbers[2] and 10 < len(numbers[0]) < 30
    assert speed(replay(history, BASELINE)) == pytest.approx(speed(replay(analyse_spans(spans))), rel=0.1)
    assert analyse_spans(spans[:4]) == {}


# --- files and clocks


def report(pipeline: int, host: str, spans: Sequence[Span], **values: object) -> RankReport:
    made = RankReport(
        rank=pipeline, host=host, device="cpu", pipeline=pipeline, stage=0, samples=1, seconds=1.0, versions=1,
        peak_bytes=0, bytes_sent=0, spans=tuple(spans),
    )  # fmt: skip
    return replace(made, **values)


def test_recorder_keeps_the_latest_whole_steps_within_its_capacity() -> None:
    recorder = Recorder(pipeline=0, stage=0, steps=2, actions=10)
    for step in range(100):
        for action in range(3):
            recorder.record(f"F{3 * step + action}", step, step + 1)
        recorder.end_step()
    assert [span.action for span in recorder.spans()] == [f"F{number}" for number in range(291, 300)]
    assert [span.action for span in recorder.spans(steps=1)] == ["F297", "F298", "F299"]


def test_clock_offset_is_estimated_from_the_round_trip_midpoint() -> None:
    assert estimate_offset(10.0, 13.5, 11.0) == HostClock(3.0, 0.5)
    with hub() as launcher:
        control = LauncherClient(f"127.0.0.1:{launcher.port}", KEY.hex(), 0)
        clock = control.host_clock()
        control.close()
    assert 0 < clock.within_s < 20 and abs(clock.behind_s) <= clock.within_s, "it is the same clock"


def test_ranks_of_a_host_use_its_most_precise_clock_offset() -> None:
    spans = [Span(0, 0, "F0", 5.0, 6.0)]
    readings = [("w0", HostClock(0.0, 0.1)), ("w1", HostClock(2.0, 0.5)), ("w1", HostClock(1.0, 0.01)), ("w2", None)]
    found = align_clocks([Recording(report(0, host, spans), clock or HostClock()) for host, clock in readings])
    assert [each.report.spans[0].start for each in found] == [5.0, 6.0, 6.0, 5.0]


def test_recordings_round_trip_and_exclude_earlier_runs(tmp_path: Path) -> None:
    old, new = (
        [Recording(report(p, f"w{p}", [Span(p, 0, "F0", at, at + 1)], stretches=((at - 1, at + 2),))) for p in range(n)]
        for at, n in ((100.0, 3), (200.0, 2))
    )
    for recording in (*old, *new):
        write_recording(tmp_path, recording)
    assert read_recordings(tmp_path) == new
    assert of_last_run([*old, *new]) == new


def test_longest_segment_is_the_same_for_all_ranks() -> None:
    early = [Span(0, 0, f"F{n}", n, n + 1) for n in range(3)]
    late = [Span(0, 0, "F9", 10 + n, 11 + n) for n in range(5)]
    ranks = [report(p, "w", [*early, *late], stretches=((0, 4), (10, 16))) for p in range(2)]
    assert longest_segment(ranks) == [*late, *late]


def test_directory_without_a_trace_is_a_usage_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["trace", str(tmp_path)]) == 2
    assert "pass a directory that a run with --trace has written" in capsys.readouterr().err
    (tmp_path / "pipeline-0-stage-0.json").write_text("[1]")
    with pytest.raises(UserError, match="not a file written by --trace"):
        read_recordings(tmp_path)


# --- whole jobs


@thorough
def test_simulated_traces_can_be_compared_side_by_side(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folders = [tmp_path / "even", tmp_path / "slow"]
    for folder, hetero in zip(folders, ("0", "slow:stage=1,factor=2"), strict=True):
        record_job(CheckedJob(sync=PartialReduce, stages=2, epochs=1, hetero=parse_profile(hetero)), folder)
    assert main(["trace", *map(str, folders)]) == 0
    text = capsys.readouterr().out
    (row,) = [line for line in text.splitlines() if line.startswith("pipeline 1 stage 1: compute ms")]
    even_ms, slow_ms, ratio = row.split()[-3:]
    assert (float(even_ms), float(slow_ms)) == (pytest.approx(3, rel=0.02), pytest.approx(6, rel=0.02)), ratio
    assert "stage 1 on a computes" in text and "evenly partitioned stages" in text
    for path in (
        *(folder / "timeline.png" for folder in folders),
        folders[1] / "beside.png",
        folders[0] / "trace.json",
    ):
        assert path.stat().st_size > 1000


@thorough
@pytest.mark.integration
def test_a_job_is_recorded_and_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    heturun(tmp_path, "local_2x2", launcher="local", epochs=4, trace=str(tmp_path / "trace"))
    assert main(["trace", str(tmp_path / "trace")]) == 0
    text = capsys.readouterr().out
    assert "clocks agree to " in text and "no waiting for averaging" in text
    assert from_values(Settings, read_recordings(tmp_path / "trace")[0].settings or {}).epochs == 4
    for worker_id in ("pipeline 0 stage 0", "pipeline 1 stage 1"):
        assert f"{worker_id}: compute ms per micro-batch" in text


# --- colours


def perceived_lab(colour: str, eyes: Sequence[Sequence[float]]) -> tuple[float, float, float]:
    """Return a colour's CIE Lab value under a colour vision matrix for linear RGB (Machado et al., 2009)."""
    linear = [((c / 255 + 0.055) / 1.055) ** 2.4 if c > 10 else c / 255 / 12.92 for c in bytes.fromhex(colour[1:])]
    r, g, b = (min(1.0, max(0.0, sum(m * c for m, c in zip(row, linear, strict=True)))) for row in eyes)
    x = (0.4124 * r + 0.3576 * g + 0.1805 * b) / 0.9505
    y = 0.2126 * r + 0.7152 * g + 0.0722 * b
    z = (0.0193 * r + 0.1192 * g + 0.9505 * b) / 1.089
    fx, fy, fz = (t ** (1 / 3) if t > 0.008856 else 7.787 * t + 16 / 116 for t in (x, y, z))
    return 116 * fy - 16, 500 * (fx - fy), 200 * (fy - fz)


EYES = {
    "all cones": ((1, 0, 0), (0, 1, 0), (0, 0, 1)),
    "no red": ((0.152286, 1.052583, -0.204868), (0.114503, 0.786281, 0.099216), (-0.003882, -0.048116, 1.051998)),
    "no green": ((0.367322, 0.860646, -0.227968), (0.280085, 0.672501, 0.047413), (-0.011820, 0.042940, 0.968881)),
    "no blue": ((1.255528, -0.076749, -0.178779), (-0.078411, 0.930809, 0.147602), (0.004733, 0.691367, 0.303900)),
}


@pytest.mark.parametrize("eyes", EYES)
def test_timeline_colours_are_distinct_under_colour_blindness(eyes: str) -> None:
    colours = sorted({op.traits.box.colour for op in Op})
    distances = {
        pair: math.dist(*(perceived_lab(colour, EYES[eyes]) for colour in pair)) for pair in combinations(colours, 2)
    }
    assert min(distances.values()) > 10, min(distances, key=lambda pair: distances[pair])
