"""The group scheduler: single decisions, and invariants under random events. `test_des_jobs` has whole jobs."""

import heapq
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.coordination.groups.events import Entered, Final, Form, Left, Ready, Tick, WakeAt
from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from tests.fuzz.coordinator import CheckedScheduler

# --- single decisions


def forms(commands: Sequence[Form | WakeAt]) -> list[tuple[int, ...]]:
    return [command.members for command in commands if isinstance(command, Form)]


def wake(commands: Sequence[Form | WakeAt]) -> float:
    (time,) = [command.time for command in commands if isinstance(command, WakeAt)]
    return time


def test_round_closes_when_all_replicas_are_ready() -> None:
    scheduler = GroupScheduler(1, 3, Rules())
    assert forms(scheduler.handle(Ready(0, 2, 1), 0.0)) == []
    assert forms(scheduler.handle(Ready(0, 0, 1), 0.0005)) == []
    assert scheduler.waiting(0) == (0, 2)
    (form,) = scheduler.handle(Ready(0, 1, 1), 0.001)
    assert form == Form(0, 1, (0, 1, 2), "all who work are here")
    assert scheduler.waiting(0) == ()


def test_round_closes_at_its_deadline_without_stragglers() -> None:
    scheduler = GroupScheduler(1, 3, Rules(wait="reference"))
    deadline = wake(scheduler.handle(Ready(0, 2, 1), 10.0))
    scheduler.handle(Ready(0, 0, 1), 10.0003)
    assert deadline == 10.0 + 1e-3
    (form,) = scheduler.handle(Tick(), deadline)
    assert isinstance(form, Form) and form.members == (0, 2) and "over" in form.reason


def test_sdpipe_wait_doubles_after_a_singleton_and_shrinks_after_a_group() -> None:
    scheduler = GroupScheduler(1, 2, Rules(wait="reference", connect_within=1000))
    waits = []
    now = 0.0
    for _ in range(6):
        deadline = wake(scheduler.handle(Ready(0, 0, 1), now))
        waits.append(deadline - now)
        scheduler.handle(Tick(), deadline)
        now += 1
    assert waits == pytest.approx([0.001, 0.002, 0.004, 0.008, 0.01, 0.01])
    for _ in range(100):
        now += 1
        scheduler.handle(Ready(0, 0, 1), now)
        scheduler.handle(Ready(0, 1, 1), now)
    assert wake(scheduler.handle(Ready(0, 0, 1), now + 1)) - now - 1 == pytest.approx(1e-5)


def test_tick_at_the_deadline_closes_the_round_despite_rounding() -> None:
    """`now - since >= wait` stays false for some floats, so the scheduler has to store the deadline itself."""
    for number in range(1000):
        now = draw(number) % 10**12 / 10**3 + 0.1 * number  # large, and inexact in binary
        for rules in (Rules(), Rules(wait="reference")):
            scheduler = GroupScheduler(1, 2, rules)
            deadline = wake(scheduler.handle(Ready(0, 0, 1), now))
            assert forms(scheduler.handle(Tick(), deadline)) == [(0,)]


def test_two_fast_replicas_do_not_exclude_a_third_forever() -> None:
    """The connectivity rule takes precedence over a full group."""
    scheduler = GroupScheduler(1, 3, Rules(max_group=2, connect_within=10, wait="reference"))
    limit = 10
    for round_ in range(30):
        scheduler.handle(Ready(0, 0, round_), round_)
        scheduler.handle(Ready(0, 1, round_), round_)
        if not forms(scheduler.handle(Tick(), round_ + 0.5)):
            break
    assert round_ < limit and scheduler.holding == 0 and scheduler.waiting(0) == (0, 1)
    assert scheduler.handle(Tick(), 1e6) == [], "time cannot change the answer"
    first, second = forms(scheduler.handle(Ready(0, 2, 0), 1e6))
    assert first == (0, 2) and second == (1,)
    assert scheduler.holding is None


def test_straggler_is_waited_for_only_at_the_connectivity_bound() -> None:
    scheduler = GroupScheduler(1, 2, Rules(connect_within=5, wait="reference"))
    for step in range(4):
        scheduler.handle(Ready(0, 0, step), step)
        assert forms(scheduler.handle(Tick(), step + 0.5)) == [(0,)]
    scheduler.handle(Ready(0, 0, 4), 4)
    assert scheduler.handle(Tick(), 100.0) == [], "the fifth round has to connect"
    (form,) = scheduler.handle(Ready(0, 1, 0), 101.0)
    assert form == Form(0, 5, (0, 1), "connects replicas that had not met in 4 rounds")


def test_large_group_is_split_evenly_by_least_recent_contact() -> None:
    scheduler = GroupScheduler(1, 8, Rules(max_group=2, wait="reference", connect_within=1000))
    met = Counter()
    for round_ in range(7):
        formed = []
        for pipeline in range(8):
            formed += forms(scheduler.handle(Ready(0, pipeline, round_), round_))
        assert sorted(map(len, formed)) == [2, 2, 2, 2]
        met.update(formed)
    assert max(met.values()) <= 2 and len(met) >= 20, "7 rounds of 28 possible pairs"


@given(st.integers(2, 40), st.integers(2, 9))
def test_splitting_avoids_singleton_groups(count: int, max_group: int) -> None:
    scheduler = GroupScheduler(1, count, Rules(max_group=max_group))
    sizes = sorted(
        len(form) for pipeline in range(count) for form in forms(scheduler.handle(Ready(0, pipeline, 1), 0.0))
    )
    assert sum(sizes) == count and sizes[-1] <= max_group
    assert sizes.count(1) == (count % 2 if max_group == 2 else 0)
    assert len(sizes) == -(-count // max_group)


def test_final_round_waits_for_all_while_ordinary_rounds_continue() -> None:
    scheduler = GroupScheduler(1, 3, Rules())
    assert forms(scheduler.handle(Final(0, 1), 0.0)) == []
    scheduler.handle(Ready(0, 0, 1), 0.0)
    assert forms(scheduler.handle(Ready(0, 2, 1), 0.0)) == [(0, 2)], "nobody waits for one who has drained"
    scheduler.handle(Final(0, 2), 0.1)
    (form,) = scheduler.handle(Final(0, 0), 0.2)
    assert isinstance(form, Form) and form.members == (0, 1, 2) and form.final
    assert scheduler.sizes == Counter({2: 1}), "final rounds are not counted"


@pytest.mark.parametrize("policy", ["partial", "all", "matching"])
def test_departed_pipeline_is_not_waited_for(policy: Any) -> None:
    scheduler = GroupScheduler(1, 3, Rules(policy=policy, connect_within=1))
    for pipeline in (0, 1):
        scheduler.handle(Ready(0, pipeline, 1), 0.0)
    scheduler.handle(Left((2,)), 0.0)
    assert scheduler.waiting(0) == ()
    scheduler.handle(Final(0, 0), 1.0)
    assert forms(scheduler.handle(Left((1,)), 2.0)) == [(0,)], "its final round"
    assert scheduler.live == {0}


def test_duplicate_or_invalid_events_are_rejected() -> None:
    scheduler = GroupScheduler(2, 2, Rules(), live=[0])
    scheduler.handle(Final(0, 0), 0.0)
    scheduler.handle(Entered(1), 0.0)
    with pytest.raises(ValueError, match="pipeline 1 of 2 joins"):
        scheduler.handle(Entered(1), 0.0)
    scheduler.handle(Left((1,)), 0.0)
    with pytest.raises(ValueError, match="not live"):
        scheduler.handle(Ready(0, 1, 1), 0.0)
    with pytest.raises(ValueError, match="stage 2"):
        scheduler.handle(Ready(2, 0, 1), 0.0)
    waiting = GroupScheduler(1, 2, Rules())
    waiting.handle(Ready(0, 0, 1), 0.0)
    with pytest.raises(ValueError, match="is already waiting"):
        waiting.handle(Final(0, 0), 0.0)


def test_invalid_rules_are_rejected() -> None:
    with pytest.raises(UserError, match="unknown policy 'some'; choose from"):
        Rules(policy="some")  # type: ignore[arg-type]
    with pytest.raises(UserError, match="--max-group 1"):
        Rules(max_group=1)
    with pytest.raises(UserError, match="--connect-within 0"):
        Rules(connect_within=0)


def test_matchings_are_drawn_per_step_and_only_equal_steps_pair() -> None:
    scheduler = GroupScheduler(1, 5, Rules(policy="matching", seed=3))
    pairs = set()
    for step in range(20):
        formed = []
        for pipeline in range(5):
            formed += forms(scheduler.handle(Ready(0, pipeline, step), 0.0))
        assert sorted(map(len, formed)) == [1, 2, 2] and sorted(sum(formed, ())) == [0, 1, 2, 3, 4]
        pairs.update(form for form in formed if len(form) == 2)
    assert len(pairs) == 10, "all of them in 20 steps"


def test_a_partner_that_has_passed_a_step_is_not_waited_for() -> None:
    scheduler = GroupScheduler(1, 2, Rules(policy="matching"))
    assert forms(scheduler.handle(Ready(0, 0, 1), 0.0)) == []
    assert forms(scheduler.handle(Ready(0, 1, 5), 0.0)) == [(0,)]
    assert forms(scheduler.handle(Ready(0, 0, 5), 0.0)) == [(0, 1)]


def test_host_scope_groups_by_host_and_the_default_scope_groups_all() -> None:
    scheduler = GroupScheduler(1, 4, Rules(policy="all"), hosts=[["a", "a", "b", "b"]])
    scheduler.handle(Ready(0, 0, 1, "host"), 0.0)
    scheduler.handle(Ready(0, 2, 1, "host"), 0.0)
    assert forms(scheduler.handle(Ready(0, 1, 1, "host"), 0.0)) == [(0, 1)]
    assert forms(scheduler.handle(Ready(0, 0, 2), 0.0)) == []
    assert forms(scheduler.handle(Ready(0, 1, 2), 0.0)) == []
    assert forms(scheduler.handle(Ready(0, 3, 2), 0.0)) == [(2,)], "3 waits for all: nobody else of b can come"
    assert forms(scheduler.handle(Ready(0, 2, 2), 0.0)) == [(0, 1, 2, 3)]


@pytest.mark.parametrize("is_final", [False, True])
def test_joiner_takes_part_in_its_hosts_rounds_only_after_a_round_of_all(is_final: bool) -> None:
    """Otherwise 1 would meet 0 in step 2 at stage 0, and wait for a later round at stage 1, which can deadlock."""
    scheduler = GroupScheduler(2, 2, Rules(policy="all"), live=[0])
    scheduler.handle(Ready(1, 0, 2, "host"), 0.0)
    scheduler.handle(Entered(1), 0.0)
    assert forms(scheduler.handle(Ready(1, 1, 2, "host"), 0.0)) == [(1,)]
    assert forms(scheduler.handle(Ready(0, 0, 2, "host"), 0.0)) == [(0,)]
    assert forms(scheduler.handle(Ready(0, 1, 2, "host"), 0.0)) == [(1,)]
    for stage in (1, 0):
        for pipeline in (0, 1):
            scheduler.handle(Final(stage, pipeline) if is_final else Ready(stage, pipeline, 4), 0.0)
        assert forms(scheduler.handle(Ready(stage, 1, 6, "host"), 0.0)) == []
        assert forms(scheduler.handle(Ready(stage, 0, 6, "host"), 0.0)) == [(0, 1)]


def test_joiner_skips_rounds_that_another_stage_has_completed() -> None:
    """Otherwise 0 would meet 1 in step 6 at stage 0 but in step 5 at stage 1, which can deadlock."""
    scheduler = GroupScheduler(2, 2, Rules(policy="all"), live=[0])
    scheduler.handle(Ready(1, 0, 5), 0.0)
    scheduler.handle(Entered(1), 0.0)
    assert forms(scheduler.handle(Ready(0, 1, 1), 0.0)) == [], "it waits for the next meeting of stage 0"
    assert forms(scheduler.handle(Ready(0, 0, 5), 0.0)) == [(0,)]
    assert forms(scheduler.handle(Ready(0, 0, 6), 0.0)) == [(0, 1)]
    assert forms(scheduler.handle(Ready(1, 0, 6), 0.0)) == []
    assert forms(scheduler.handle(Ready(1, 1, 1), 0.0)) == [(0, 1)]


def formed(scheduler: GroupScheduler, *events: Ready | Final | Left | Entered) -> list[tuple[int, ...]]:
    return [members for event in events for members in forms(scheduler.handle(event, 0.0))]


def test_final_average_realigns_the_round_counts_of_all_stages() -> None:
    scheduler = GroupScheduler(2, 2, Rules(policy="all"))
    formed(scheduler, *(Ready(stage, pipeline, 1) for stage in (0, 1) for pipeline in (0, 1)))
    formed(scheduler, Final(0, 1), Final(1, 1), Ready(0, 0, 2), Ready(1, 0, 2))
    assert formed(scheduler, Final(1, 0), Left((0,))) == [(0, 1), (1,)], "0 is lost between the two stages' averages"
    assert formed(scheduler, Entered(0), Ready(0, 1, 3), Ready(0, 0, 3)) == [(0, 1)]


def test_joiner_does_not_skip_the_final_average_for_a_lost_pipelines_round() -> None:
    scheduler = GroupScheduler(2, 3, Rules(policy="all"), live=[0, 1])
    assert formed(scheduler, Ready(1, 0, 1), Ready(1, 1, 1), Final(1, 0), Ready(1, 1, 2)) == [(0, 1), (1,)]
    assert formed(scheduler, Entered(2), Left((1,)), Ready(0, 2, 3), Ready(0, 0, 1)) == [(0,)]
    assert formed(scheduler, Final(0, 0)) == [(2,)]
    assert formed(scheduler, Final(0, 2)) == [(0, 2)]


def test_two_joiners_meet_at_the_same_round_on_every_stage() -> None:
    scheduler = GroupScheduler(2, 3, Rules(policy="all"), live=[0])
    assert formed(scheduler, Ready(1, 0, 1), Entered(1), Ready(1, 0, 2), Ready(1, 1, 2)) == [(0,), (0, 1)]
    assert formed(scheduler, Entered(2), Left((0,)), Ready(0, 2, 3), Ready(0, 1, 2)) == [(1,)]
    assert formed(scheduler, Ready(0, 1, 3)) == [(1, 2)]


# --- invariants under any order of events

operations = st.lists(
    st.tuples(
        st.sampled_from(["ready"] * 12 + ["final", "left", "joined", "tick"]), st.integers(0, 2), st.integers(0, 5)
    ),
    max_size=80,
)
any_rules = st.builds(
    Rules,
    policy=st.sampled_from(["partial", "partial", "all", "matching"]),
    max_group=st.integers(2, 5),
    connect_within=st.none() | st.integers(1, 30),
    wait=st.sampled_from(["adaptive", "hidden", "reference"]),
    seed=st.integers(0, 3),
)


@settings(max_examples=200, deadline=None)
@given(
    any_rules, st.integers(1, 3), st.integers(1, 6), operations, st.lists(st.floats(0, 0.02), min_size=80, max_size=80)
)
def test_groups_are_disjoint_answered_once_and_connected(
    rules: Rules, stages: int, pipelines: int, todo: list[tuple[str, int, int]], pauses: list[float]
) -> None:
    """After any sequence of events, all replicas can drain and every request gets a reply."""
    scheduler = CheckedScheduler(stages, pipelines, rules)
    steps = Counter[tuple[int, int]]()
    now = 0.0
    wakes: list[float] = []

    def handle(event: Ready | Final | Left | Entered | Tick) -> None:
        for command in scheduler.handle(event, now):
            if isinstance(command, WakeAt):
                heapq.heappush(wakes, command.time)

    for (name, stage, pipeline), pause in zip(todo, pauses, strict=False):
        now += pause
        stage = stage % stages
        pipeline = pipeline % pipelines
        free = pipeline in scheduler.live and pipeline not in scheduler.open[stage]
        if name == "ready" and free:
            steps[stage, pipeline] += 1
            handle(Ready(stage, pipeline, steps[stage, pipeline]))
        elif name == "final" and free:
            handle(Final(stage, pipeline))
        elif name == "left" and pipeline in scheduler.live:
            handle(Left((pipeline,)))
        elif name == "joined" and pipeline not in scheduler.live:
            handle(Entered(pipeline))
        elif name == "tick":
            handle(Tick())
    for _ in range(2 * stages * pipelines + 2):  # drain every replica; a joiner may need two finals
        for stage in range(stages):
            for pipeline in sorted(scheduler.live):
                if pipeline not in scheduler.open[stage] and scheduler.open[stage]:
                    handle(Final(stage, pipeline))
        while wakes:
            now = max(now, heapq.heappop(wakes))
            handle(Tick())
    assert "ready" not in [kind for waiting in scheduler.open for kind in waiting.values()]


def test_hidden_wait_avoids_singleton_groups_when_phases_drift() -> None:
    """With overlapped sync, replicas keep computing after a request, so their phases drift and waiting is free."""
    alone = {}
    for wait in ("hidden", "reference"):
        scheduler = GroupScheduler(1, 4, Rules(wait=wait))
        events = [(0.005, p) for p in range(4)]
        wakes = []
        for step in range(1600):
            now, pipeline = heapq.heappop(events)
            while wakes and wakes[0] <= now:
                time = heapq.heappop(wakes)
                wakes += [c.time for c in scheduler.handle(Tick(), time) if isinstance(c, WakeAt)]
            if pipeline not in scheduler.waiting(0):
                commands = scheduler.handle(Ready(0, pipeline, step), now)
                wakes += [c.time for c in commands if isinstance(c, WakeAt)]
            heapq.heappush(events, (now + 0.005 * (1 + (draw(step) % 201 - 100) / 1000), pipeline))
        total = sum(size * times for size, times in scheduler.sizes.items())
        alone[wait] = scheduler.sizes[1] / total
    assert alone["hidden"] < 0.01 < alone["reference"]


@pytest.mark.parametrize(("first_step_s", "wait_s"), [(0.001, 0.002), (2.0, 0.2), (60.0, 1.0)])
def test_the_first_round_waits_for_a_tenth_of_the_first_step(first_step_s: float, wait_s: float) -> None:
    scheduler = GroupScheduler(1, 2, Rules())
    assert scheduler.handle(Ready(0, 0, 1, elapsed_s=first_step_s), 0.0) == [WakeAt(wait_s)]
    (form,) = scheduler.handle(Ready(0, 1, 1, elapsed_s=first_step_s), 0.9 * wait_s)
    assert form.members == (0, 1)
