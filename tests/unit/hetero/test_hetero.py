"""Simulated stragglers and throttled links (--hetero): parsing, delays and bandwidth limits, on fake clocks."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.core.actions import Action, Handlers, Op
from pipeline.core.options.units import bytes_per_second
from pipeline.errors import UserError
from pipeline.hetero.emulator.precise_sleep import SpinClock
from pipeline.hetero.load import read_profile
from pipeline.hetero.parse import parse_profile, parse_trace
from pipeline.hetero.slowdowns import Selector, Slowdowns, check_places
from pipeline.hetero.straggler import Straggler, make_straggler
from pipeline.hetero.throttled_transport import ThrottledTransport, throttled
from pipeline.placement import Place
from pipeline.settings import Settings
from pipeline.stage.executor import Executor
from pipeline.transport.local import LocalTransport, local_transports
from tests.helpers import pipeline_harness as pipes
from tests.helpers.executor_parts import observed
from tests.helpers.pipeline_harness import Job, run_threads, small_mlp

ROOT = Path(__file__).resolve().parents[3]
HERE = Place(0, 0, "w0")
PLACES = tuple(Place(pipeline, stage, f"w{pipeline}") for pipeline in range(4) for stage in range(2))


def profile(text: str, **files: str) -> Slowdowns:
    return parse_profile(text, read={name.replace("_", "."): text for name, text in files.items()}.__getitem__)


def pauses(text: str, where: Place, *, seed: int = 0, count: int = 2000) -> list[float]:
    made = profile(text)
    ops = (Op.FORWARD, Op.BACKWARD)
    return [made.pause_before(where, Action(op, m), seed) for m in range(count) for op in ops]


# --- pauses


def test_bare_number_is_sdpipes_random_pause_profile() -> None:
    assert pauses("0.3", HERE) == pauses("random:probability=0.1,seconds=0.3", HERE)
    drawn = pauses("0.3", HERE)
    assert set(drawn) == {0.0, 0.3}
    share = sum(map(bool, drawn)) / len(drawn)
    assert abs(share - 0.1) < 4 * math.sqrt(0.09 / len(drawn))


@pytest.mark.parametrize("probability", [0.0, 0.5, 1.0])
def test_pauses_come_as_often_as_asked(probability: float) -> None:
    drawn = pauses(f"random:probability={probability},seconds=1", HERE)
    assert abs(sum(drawn) / len(drawn) - probability) <= 4 * math.sqrt(probability * (1 - probability) / len(drawn))


def test_pauses_depend_on_seed_place_and_op_and_on_nothing_else() -> None:
    assert pauses("0.1", HERE) == pauses("0.1", HERE._replace(host="elsewhere"))
    others = [pauses("0.1", HERE, seed=1), pauses("0.1", Place(1, 0, "w0")), pauses("0.1", Place(0, 1, "w0"))]
    assert all(other != pauses("0.1", HERE) for other in others)
    forwards = pauses("0.1", HERE)[::2]
    backwards = pauses("0.1", HERE)[1::2]
    assert forwards != backwards


def test_two_rules_draw_independently_and_add_up() -> None:
    one = pauses("0.1", HERE)
    two = pauses("0.1+0.1", HERE)
    assert set(two) == {0.0, 0.1, 0.2}
    assert all(both >= alone for both, alone in zip(two, one, strict=True))


# --- factors


def stretch(text: str, where: Place, took_s: float = 1.0, now_s: float = 1.0, **files: str) -> float:
    return profile(text, **files).stretch(where, took_s, now_s)


def test_a_slow_pipeline_lasts_factor_times_as_long() -> None:
    assert stretch("slow:pipeline=3,factor=5", Place(3, 1, "w0"), took_s=0.25) == 1.0
    assert stretch("slow:pipeline=3,factor=5", Place(2, 1, "w0")) == 0.0


def test_all_selectors_must_match_and_factors_multiply() -> None:
    both = "slow:pipeline=1,stage=0,factor=2+slow:host=w1,factor=3"
    factors = {place: 1 + stretch(both, place) for place in PLACES}
    assert {place: factor for place, factor in factors.items() if factor > 1} == {PLACES[2]: 6.0, PLACES[3]: 3.0}


def test_a_window_holds_for_ops_that_begin_in_it() -> None:
    text = "window:host=w0,factor=3,start=30,stop=90"
    began = {29.9: 0.0, 30.0: 2.0, 89.9: 2.0, 90.0: 0.0}
    assert {at: stretch(text, HERE, now_s=at + 1.0) for at in began} == began


def test_each_pipeline_in_turn_is_slow() -> None:
    places = [Place(pipeline, 0, "w0") for pipeline in range(3)]
    turns = parse_profile("turns:factor=5,lasts=10").on(places, seed=0)
    factors = {0.0: [5, 1, 1], 9.9: [5, 1, 1], 10.0: [1, 5, 1], 25.0: [1, 1, 5], 30.0: [5, 1, 1]}
    assert {at: [turns.factor(place, at) for place in places] for at in factors} == factors
    assert all(map(turns.slows, places))


def test_a_trace_holds_until_its_next_line() -> None:
    speeds = "time_s,speed\n10,0.5\n20,0.25  # busy\n\n30,1\n"
    began = {0.0: 0.0, 10.0: 1.0, 19.0: 1.0, 20.0: 3.0, 35.0: 0.0}
    assert {at: stretch("trace:a.csv", HERE, now_s=at + 1.0, a_csv=speeds) for at in began} == began


def test_the_columns_of_a_trace_are_pipelines_stages_or_hosts() -> None:
    made = profile("trace:a.csv,stage=1", a_csv="time_s,pipeline=0,host=w2\n0,0.5,0.25\n")
    factors = {place: made.factor(place, 0.0) for place in PLACES}
    assert {place for place, factor in factors.items() if factor > 1} == {PLACES[1], PLACES[5]}
    assert factors[PLACES[1]] == 2.0 and factors[PLACES[5]] == 4.0


# --- links


def test_a_link_is_limited_in_both_directions_and_the_least_bandwidth_holds() -> None:
    row = [Place(0, stage, "w0") for stage in range(4)]
    edges = profile("link:stage=0,bandwidth=100Mbit+link:bandwidth=1GB/s").edges(row)
    assert edges[0, 1] == edges[1, 0] == edges[3, 0] == 12.5e6
    assert edges[1, 2] == edges[2, 3] == 1e9
    assert profile("slow:factor=2").edges(row) == {}


def test_host_link_limit_applies_to_edges_that_leave_the_host() -> None:
    row = [Place(0, 0, "w0"), Place(0, 1, "w1"), Place(0, 2, "w1")]
    assert set(profile("link:host=w1,bandwidth=1e9").edges(row)) == {(0, 1), (1, 0), (0, 2), (2, 0)}


def test_bandwidth_units_are_parsed() -> None:
    assert bytes_per_second("12.3GB") == 12.3e9 and bytes_per_second(" 10 Gbit/s ") == 1.25e9


# --- files and usage errors


def test_profile_file_is_a_list_of_rules() -> None:
    text = (
        "- 0.2\n- slow:stage=1,factor=2\n- window: {host: w1, factor: 3, start: 30, stop: 90}\n- trace: {file: t.csv}\n"
    )
    files = {"dir/p.yml": text, "dir/t.csv": "time_s,speed\n0,0.5\n"}
    made = parse_profile("dir/p.yml+link:bandwidth=1e6", read=files.__getitem__)
    assert [pause.seconds for pause in made.pauses] == [0.2] and len(made.links) == 1
    assert made.factor(Place(0, 1, "w1"), 40.0) == 2 * 3 * 2


@pytest.mark.parametrize("file", sorted((ROOT / "config" / "hetero").glob("*.yml")), ids=lambda path: path.name)
def test_example_profiles_fit_two_stages_by_four_pipelines(file: Path) -> None:
    check_places(read_profile(str(file)), PLACES)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "often",
            "--hetero often: expected seconds (such as 0.1), a profile (such as slow:pipeline=3,factor=5), a "
            "FILE.yml, or one of ",
        ),
        ("bad_wroker", "; did you mean bad_worker?"),
        ("neighbors:scale=60", "; did you mean neighbours?"),
        ("-1", "--hetero -1: seconds is -1, not 0 or more; expected something like random:probability=0.1,seconds=0.1"),
        ("slow", "--hetero slow: factor is missing; expected something like slow:pipeline=3,factor=5"),
        ("slow:factor=0.5", "factor is 0.5, not 1 or more"),
        ("slow:factor=nan", "factor is nan, not 1 or more"),
        ("slow:factor=2,pipe=3", "unknown argument pipe"),
        ("slow:factor=2,pipeline=-1", "pipeline is '-1', not a whole number of at least 0"),
        ("slow:pipeline=3;factor=5", "pipeline=3;factor=5: factor is missing"),
        ("slow:5", "'5' is not KEY=VALUE"),
        ("slwo:factor=2", "unknown profile 'slwo'; choose from away, collect, flap, lengths, link, random, slow"),
        ("random:probability=2,seconds=1", "probability is 2, not a number from 0 to 1"),
        ("window:factor=2,start=9,stop=3", "stop=3 is not later than start=9"),
        ("turns:factor=5,lasts=0", "lasts is 0, not 0.001 or more"),
        ("link:bandwidth=fast", "bandwidth is 'fast', not a rate above 0"),
        ("link:bandwidth=0", "bandwidth is '0', not a rate above 0"),
        ("trace:", "file is missing; expected something like trace:FILE.csv"),
        ("0.1+", "--hetero : expected seconds"),
    ],
)
def test_invalid_profile_is_a_one_line_error(text: str, expected: str) -> None:
    with pytest.raises(UserError) as raised:
        Settings(hetero=text)
    assert expected in str(raised.value) and "\n" not in str(raised.value)


def test_settings_read_no_files() -> None:
    assert Settings(hetero="nowhere.yml+trace:nowhere.csv").hetero


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("slow:factor=2", "p.yml: expected a list of profiles"),
        ("- slow:factor=2\n- {slow: 3}", "p.yml, entry 2: expected slow:pipeline=3,factor=5"),
        ("- slow: {factor: 0}", "p.yml, entry 1: slow: factor is 0, not 1 or more"),
        ("- [", "p.yml: not YAML"),
    ],
)
def test_profile_file_error_names_the_entry(text: str, expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        profile("p.yml", p_yml=text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("speed\n1", "a.csv: expected a header line such as time_s,speed"),
        ("time_s,speed\n0,2", "a.csv, line 2: speeds must be above 0 and at most 1"),
        ("time_s,speed\n0,0", "a.csv, line 2: speeds must be above 0 and at most 1"),
        ("time_s,speed\n0,1\n0,1", "a.csv, line 3: time 0 comes after 0; sort the lines by time"),
        ("time_s,speed\n0,1,1", "a.csv, line 2: 3 numbers for 2 columns"),
        ("time_s,speed\n0,full", "a.csv, line 2: 0,full is not all numeric"),
        ("time_s,worker=1\n0,1", "column 'worker=1' is not recognised; name it speed"),
    ],
)
def test_trace_file_error_names_the_line(text: str, expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        parse_trace(text, file="a.csv", selector=Selector(text="trace:a.csv"))


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"nowhere.yml: No such file or directory; use a file"):
        read_profile(str(tmp_path / "nowhere.yml"))


@pytest.mark.parametrize("text", ["slow:pipeline=4,factor=2", "slow:host=w9,factor=2", "link:stage=2,bandwidth=1e6"])
def test_rule_that_selects_nothing_is_rejected(text: str) -> None:
    with pytest.raises(UserError, match=r"selects nothing in this layout, which has pipelines 0 to 3, stages 0 to 1"):
        check_places(profile(text), PLACES)


def test_a_host_that_holds_a_whole_pipeline_has_no_link_to_limit() -> None:
    with pytest.raises(UserError, match="link:host=w1"):
        check_places(profile("link:host=w1,bandwidth=1e6"), PLACES)
    check_places(profile("slow:host=w1,factor=2+link:bandwidth=1e6+0.1"), PLACES)


# --- stragglers


@dataclass
class FakeClock:
    """A fake clock that advances on waits and work, and records them in order."""

    time_s: float = 100.0
    said: list[str] = field(default_factory=list)

    def now(self) -> float:
        return self.time_s

    def wait(self, seconds: float) -> None:
        self.said.append(f"wait {seconds:g}")
        self.time_s += seconds

    def work(self, seconds: float) -> Callable[[Action], None]:
        def act(action: Action) -> None:
            self.said.append(str(action))
            self.time_s += seconds

        return act

    def say(self, what: str) -> Callable[[], None]:
        return lambda: self.said.append(what)


def handlers_of(watch: FakeClock, text: str, **options: Any) -> Handlers:
    straggler = Straggler(profile(text), HERE, seed=0, clock=watch, **options)
    work = {op: watch.work(2.0) for op in (Op.FORWARD, Op.BACKWARD, Op.SEND_ACTIVATION, Op.UPDATE)}
    return observed(work, straggler)


def test_stages_of_one_worker_draw_pauses_independently() -> None:
    made = profile("random:probability=0.5,seconds=1")
    seed = 3
    first, second = (
        [made.pause_before(HERE, Action(Op.FORWARD, m, stage), seed) for m in range(64)] for stage in (0, 2)
    )
    assert first != second and 0 < sum(first) < 64 > sum(second) > 0


def test_forwards_and_backwards_are_slowed_and_nothing_else() -> None:
    watch = FakeClock()
    handlers = handlers_of(watch, "slow:factor=2.5+random:probability=1,seconds=7")
    for op in (Op.FORWARD, Op.SEND_ACTIVATION, Op.BACKWARD, Op.UPDATE):
        handlers[op](Action(op, 4))
    assert watch.said == ["wait 7", "F4", "wait 3", "SA4", "wait 7", "B4", "wait 3", "U4"]


def test_time_spent_waiting_for_weights_is_not_stretched() -> None:
    watch = FakeClock()
    handlers_of(watch, "slow:factor=3", paused_s=lambda: 1.5 * watch.said.count("F0"))[Op.FORWARD](
        Action(Op.FORWARD, 0)
    )
    assert watch.said == ["F0", "wait 1"]


def test_times_count_from_the_first_op() -> None:
    watch = FakeClock()
    handlers = handlers_of(watch, "window:factor=2,start=3,stop=5")
    for microbatch in range(4):  # they begin at 0, 2, 4 and, the third one slowed, 8
        handlers[Op.FORWARD](Action(Op.FORWARD, microbatch))
    assert watch.said == ["F0", "F1", "F2", "wait 2", "F3"]


def test_a_straggler_waits_for_its_device_before_a_pause() -> None:
    watch = FakeClock()
    options = {"synchronize": watch.say("settle")}
    handlers_of(watch, "random:probability=1,seconds=7", **options)[Op.FORWARD](Action(Op.FORWARD, 0))
    assert watch.said == ["settle", "wait 7", "F0"]
    watch.said.clear()
    handlers_of(watch, "slow:factor=2", **options)[Op.FORWARD](Action(Op.FORWARD, 1))
    assert watch.said == ["settle", "F1", "settle", "wait 2"]


@pytest.mark.parametrize(
    "text",
    [
        "window:factor=3,start=1000,stop=2000",
        "slow:factor=1",
        "random:probability=0,seconds=7",
        "window:factor=3,start=1000,stop=2000+random:probability=0,seconds=7",
    ],
)
def test_a_rule_that_does_not_fire_never_waits_for_the_device(text: str) -> None:
    watch = FakeClock()
    handlers = handlers_of(watch, text, synchronize=watch.say("settle"))
    for op in (Op.FORWARD, Op.BACKWARD):
        handlers[op](Action(op, 0))
    assert watch.said == ["F0", "B0"]


def test_a_slowed_pass_waits_for_the_queue_first_and_only_its_own_time_is_multiplied() -> None:
    watch = FakeClock()
    queued_s = []

    def finish_queue() -> None:
        watch.time_s += sum(queued_s)
        queued_s.clear()

    straggler = Straggler(
        profile("window:factor=3,start=1,stop=20"), HERE, seed=0, clock=watch, synchronize=finish_queue
    )
    queued = []
    for microbatch, host_s in enumerate([0, 0, 1, 20, 0]):
        watch.time_s += host_s
        observed({Op.FORWARD: lambda action: queued_s.append(2.0)}, straggler)[Op.FORWARD](
            Action(Op.FORWARD, microbatch)
        )
        queued.append(len(queued_s))
    assert queued == [1, 2, 0, 1, 2]
    assert watch.said == ["wait 4"]


def test_unaffected_worker_gets_no_straggler() -> None:
    made = profile("slow:pipeline=3,factor=2+link:bandwidth=1e6")
    cpu = torch.device("cpu")
    assert make_straggler(made, HERE, seed=0, device=cpu) is None
    assert make_straggler(made, Place(3, 0, "w0"), seed=0, device=cpu) is not None


def test_spin_clock_is_never_early_and_barely_late() -> None:
    clock = SpinClock()
    late = []
    for _ in range(20):
        moment = clock.now() + 0.002
        clock.wait_until(moment)
        late.append(clock.now() - moment)
    assert min(late) >= 0
    assert min(late) < 0.002, "a busy machine may be late most of the time"
    clock.wait_until(moment)  # a time in the past returns immediately


def test_slowing_down_changes_nothing_but_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job(model=small_mlp(), counts=(4, 4), schedule="1f1b", microbatches=2)
    _, plain = run_threads(job, local_transports(2, timeout_s=60))
    watch = FakeClock()
    slowdowns = profile("random:probability=0.5,seconds=1+slow:factor=3")

    def slowed_executor(*arguments, **options):
        return Executor(*arguments, observers=[Straggler(slowdowns, HERE, seed=0, clock=watch)], **options)

    monkeypatch.setattr(pipes, "Executor", slowed_executor)
    _, slow = run_threads(job, local_transports(2, timeout_s=60))
    assert watch.said.count("wait 1") > 0
    assert plain.keys() == slow.keys() and all(torch.equal(plain[name], slow[name]) for name in plain)


# --- throttled transport


class FakeLinkClock:
    """A fake nanosecond clock that records its waits; `passes` simulates work."""

    def __init__(self) -> None:
        self.time_ns = 5_000_000_000
        self.waited: list[float] = []

    def now_ns(self) -> int:
        return self.time_ns

    def wait(self, seconds: float) -> None:
        self.waited.append(round(seconds, 6))
        self.passes(seconds)

    def passes(self, seconds: float) -> None:
        self.time_ns += round(seconds * 1e9)


def limited_pair(limits: dict[tuple[int, int], float], air: FakeLinkClock) -> list[ThrottledTransport]:
    return [
        ThrottledTransport(inner, stage=stage, limits=limits, now_ns=air.now_ns, wait=air.wait)
        for stage, inner in enumerate(local_transports(2, timeout_s=10))
    ]


KILOBYTE = (torch.arange(250, dtype=torch.float32),)  # 1000 bytes


def test_messages_queue_on_the_link_without_blocking_the_sender() -> None:
    air = FakeLinkClock()
    first, second = limited_pair({(0, 1): 1e3}, air)
    for microbatch in range(3):
        first.send(1, "A", microbatch, KILOBYTE)
    assert air.waited == [], "sending does not wait"
    assert first.bytes_sent == 3000, "without the stamps"
    air.passes(0.25)
    assert torch.equal(second.recv(0, "A", 0)[0], KILOBYTE[0])
    air.passes(0.5)
    second.recv(0, "A", 1)
    air.passes(1.5)
    second.recv(0, "A", 2)
    assert air.waited == [0.75, 0.5]


def test_the_other_direction_and_other_links_are_free() -> None:
    air = FakeLinkClock()
    first, second = limited_pair({(0, 1): 1e3}, air)
    second.send(0, "G", 0, KILOBYTE)
    assert len(first.recv(1, "G", 0)) == 1 and air.waited == []


def test_channels_share_a_link_and_idle_time_earns_no_credit() -> None:
    air = FakeLinkClock()
    first, second = limited_pair({(0, 1): 1e3}, air)
    air.passes(60)
    first.send(1, "A", 0, KILOBYTE)
    first.send(1, "N", 0, KILOBYTE)
    first.send(1, "A", 1, ())
    second.recv(0, "N", 0)
    second.recv(0, "A", 0)
    assert second.recv(0, "A", 1) == () and air.waited == [2.0]


def test_flush_waits_until_the_link_is_free() -> None:
    air = FakeLinkClock()
    first, _ = limited_pair({(0, 1): 1e3}, air)
    first.flush()
    first.send(1, "A", 0, KILOBYTE)
    air.passes(0.25)
    first.flush()
    first.close()
    assert air.waited == [0.75]


def test_a_validation_is_not_slowed() -> None:
    air = FakeLinkClock()
    first, second = limited_pair({(0, 1): 1e3}, air)
    first.limited = second.limited = False
    first.send(1, "A", 0, KILOBYTE)
    second.recv(0, "A", 0)
    first.flush()
    assert air.waited == []


def test_clock_skew_delays_a_message_by_at_most_its_transfer_time() -> None:
    air = FakeLinkClock()
    ahead = FakeLinkClock()
    ahead.passes(3600)
    ends = local_transports(2, timeout_s=10)
    first, second = (
        ThrottledTransport(ends[stage], stage=stage, limits={(0, 1): 1e3}, now_ns=clock.now_ns, wait=clock.wait)
        for stage, clock in enumerate((ahead, air))
    )
    first.send(1, "A", 0, KILOBYTE)
    second.recv(0, "A", 0)
    assert air.waited == [1.0]


def test_only_limited_stages_are_wrapped() -> None:
    row = [Place(0, stage, f"w{stage}") for stage in range(3)]
    ends = local_transports(3)
    made = profile("link:host=w0,stage=0,bandwidth=1e6")
    assert isinstance(throttled(ends[0], made, row, stage=0), ThrottledTransport)
    assert throttled(ends[1], profile("slow:factor=2"), row, stage=1) is ends[1]


JOBS = {
    "pipedream": Job(model=small_mlp(), counts=(4, 4), schedule="pipedream"),
    "interleaved": Job(
        model=small_mlp(), counts=(2, 2, 2, 2), schedule="interleaved", stages_per_worker=2, microbatches=3
    ),
}


@pytest.mark.parametrize("job", JOBS.values(), ids=JOBS)
def test_throttling_does_not_change_the_weights(job: Job) -> None:
    def transports() -> list[LocalTransport]:
        return local_transports(2, stages_per_worker=job.stages_per_worker, timeout_s=60)

    _, plain = run_threads(job, transports())
    limits = {(0, 1): 1e5, (1, 0): 1e5}  # 384 bytes a message: 4 ms
    ends = [ThrottledTransport(end, stage=s, limits=limits) for s, end in enumerate(transports())]
    _, slow = run_threads(job, ends)
    assert all(torch.equal(plain[name], slow[name]) for name in plain)
