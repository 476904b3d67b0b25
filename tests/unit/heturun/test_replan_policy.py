"""The policy of --replan: single decisions, and seeded sequences of faults together with the choice of snapshots."""

from collections import Counter
from itertools import pairwise
from random import Random

import pytest

from heturun.launch.supervisor.faults import USERS_TIMEOUT, Cause
from heturun.launch.supervisor.recovery import Kind, Part
from heturun.replan.policy import (
    HOST_LOSSES,
    WORKER_LOSSES,
    Decision,
    Ending,
    ReplanRules,
    ReplanState,
    Situation,
    Step,
)
from heturun.replan.slowdowns import SpeedChange, Timing
from pipeline.cluster.snapshots.plan import SnapshotId, copies, newest_complete, obsolete
from pipeline.placement import Device
from tests.conftest import thorough

AB = frozenset("ab")
STEADY = Situation(AB, used=AB)


def training(*, pause_s: float = 10.0, max_restarts: int = 0) -> ReplanState:
    """Return the state of a job that has trained on the hosts a and b since time 0."""
    return ReplanState(rules=ReplanRules(max_restarts=max_restarts), paused_at=-pause_s).launched(AB).training(AB, 0.0)


def computing(ratios: dict[str, float]) -> dict[str, Timing]:
    return {worker: Timing(ratio, ratio) for worker, ratio in ratios.items()}


def decisions(state: ReplanState, times: list[dict[str, float]]) -> list[tuple[int, Decision]]:
    """Return what is decided while one measurement arrives each second."""
    found = []
    for now, each in enumerate(times):
        state, decision = state.measured(computing(each), now).decide(STEADY, now)
        if decision is not None:
            state = state.planned()
            found.append((now, decision))
    return found


@pytest.mark.parametrize(("seconds", "slower", "planned"), [(4, 1.5, 1.0), (4, 3.0, 3.0), (40, 1.5, 1.5)])
def test_a_short_measurement_moves_work_only_on_a_clear_difference(seconds, slower, planned) -> None:
    state = training()
    for now in range(seconds):
        state = state.measured(computing({"x": 2.0, "y": 2.0 * slower}), now)
    assert state.estimates().compute_ratios == {"x": 2.0, "y": 2.0 * planned}


def test_a_worker_that_stays_slow_is_named_once_the_patience_is_over() -> None:
    even = {"x": 1.0, "y": 1.0, "z": 1.0}
    slow = {"x": 1.0, "y": 3.0, "z": 1.0}
    ((now, decision),) = decisions(training(), [even] * 20 + [slow] * 40)
    assert (now, decision.step, decision.reason) == (50, Step.PLAN, "y computes 3.0 times slower than predicted")
    assert decision.change == SpeedChange("y", since=20, factor=pytest.approx(3.0), measurements=31)
    assert decisions(training(), [{"x": 1.0, "y": 3.0}] * 40)[0][1].reason == decision.reason
    assert decisions(training(), ([slow] * 9 + [{**slow, "x": 3.0, "z": 3.0}]) * 4)[0][0] == 30
    assert decisions(training(), [{**even, "y": 0.5}] * 40)[0][1].reason == "y computes 2.0 times faster than predicted"


def test_passing_slowdowns_and_errors_that_all_workers_share_start_no_planning() -> None:
    even = {"x": 1.0, "y": 1.0, "z": 1.0}
    assert not decisions(training(), ([{**even, "y": 3.0}] * 20 + [even] * 10) * 10)
    assert not decisions(training(), [{**even, "xyz"[second // 20 % 3]: 3.0} for second in range(300)])
    assert not decisions(training(), [{"x": 4.0, "y": 4.3, "z": 3.8}] * 300)


@pytest.mark.parametrize(("planned_earlier", "expected"), [(True, Decision(Step.PLAN, "host d joined")), (False, None)])
def test_a_host_that_joins_while_the_job_drains_is_planned_for(planned_earlier, expected) -> None:
    three = frozenset("abc")
    four = frozenset("abcd")
    state, _ = training().decide(STEADY._replace(hosts=three), 1.0)
    state = state.draining(2.0, optional=True).launched(four, planned_earlier=planned_earlier).training(three, 3.0)
    assert state.decide(Situation(four, used=three), 1000.0)[1] == expected


def test_each_change_of_hosts_is_planned_for_once_and_only_while_the_job_trains() -> None:
    joined = STEADY._replace(hosts=frozenset("abc"))
    starting, decision = training().launched(AB).decide(joined, 1.0)
    assert decision is None
    for state in (training(), starting.draining(0.0, optional=False).training(AB, 1.0)):
        state, decision = state.decide(joined, 2.0)
        assert decision == Decision(Step.PLAN, "host c joined") and state.decide(joined, 3.0)[1] is None
    state, _ = state.decide(STEADY, 4.0)
    assert state.decide(joined, 5.0)[1] == Decision(Step.PLAN, "host c joined")
    assert state.decide(STEADY._replace(lost=frozenset({1})), 5.0)[1] == Decision(
        Step.PLAN, "pipeline 1 is lost", restores=True
    )


def test_a_leaving_host_makes_the_job_save_only_if_it_is_needed_and_there_is_something_to_save() -> None:
    leaves = Situation(frozenset("a"), leaving=frozenset("b"), used=AB)
    assert training().decide(leaves, 1.0)[1] == Decision(Step.DRAIN, "host b leaves")
    assert training().launched(AB).decide(leaves, 1.0)[1] == Decision(Step.STOP, "host b leaves")
    assert training().launched(AB).decide(leaves._replace(saves=True), 1.0)[1] == Decision(Step.DRAIN, "host b leaves")
    idle = leaves._replace(used=frozenset("a"))
    assert training().decide(idle, 1.0)[1] is None
    assert training().decide(idle._replace(coordinator="b"), 1.0)[1] == Decision(Step.DRAIN, "host b leaves")
    assert training().decide(idle._replace(coordinator="c"), 1.0)[1] == Decision(
        Step.STOP, "the coordinator's host c is lost"
    )


@pytest.mark.parametrize(
    ("pause_s", "proposed", "left_s", "pays"),
    [
        (10, 109, 1e9, False),
        (10, 111, 1e9, True),
        (100, 119, 1e9, False),  # 500 s at 119 do less than 600 s at 100
        (100, 121, 1e9, True),
        (10, 200, 9, False),
        (10, 200, 21, True),
        (900, 300, 1e9, True),  # a very slow start-up does not rule out every relaunch
    ],
)
def test_a_relaunch_must_repay_its_pause(pause_s: float, proposed: float, left_s: float, pays: bool) -> None:
    assert training(pause_s=pause_s).repays(100, proposed, left_s=left_s) is pays


@pytest.mark.parametrize(
    ("proposed", "transfer_s", "left_s", "pays"),
    [(150, 160, 1e9, True), (150, 180, 1e9, False), (300, 1200, 1900, True), (300, 1200, 1700, False)],
)
def test_a_relaunch_must_also_repay_its_transfer(proposed: float, transfer_s: float, left_s: float, pays: bool) -> None:
    assert training(pause_s=30).repays(100, proposed, left_s=left_s, transfer_s=transfer_s) is pays


def test_a_lasting_difference_may_repay_a_long_pause_later_but_still_needs_the_least_gain() -> None:
    state = training(pause_s=200)
    assert not state.repays(100, 115)
    assert state.repays(100, 115, lasts=True)
    assert not state.repays(100, 115, lasts=True, left_s=1000)
    assert not state.repays(100, 109, lasts=True)


def test_a_hosts_first_start_counts_as_a_pause_without_its_downloads() -> None:
    def started(state: ReplanState, hosts: str, *, setup_s: float) -> ReplanState:
        state = state.draining(1000, optional=True).launched(frozenset(hosts))
        return state.training(frozenset(hosts), 1000 + setup_s + 5, reported_at=1000 + setup_s)

    new = ReplanState(rules=ReplanRules(), paused_at=None)
    assert started(new, "ab", setup_s=4).pause_s == 9
    first = started(new, "ab", setup_s=600)
    assert first.pause_s == 15
    relaunched = started(first, "ab", setup_s=40)
    assert relaunched.pause_s == 45, "what the same hosts repeat is part of every pause"
    assert started(relaunched, "abc", setup_s=600).pause_s == 50


def test_the_last_relaunch_s_transfer_is_not_charged_to_the_next() -> None:
    state = training(pause_s=30).draining(1000, optional=True, transfer_s=500)
    state, _ = state.ended(Ending(Cause.DRAINED, saved=True), 1001)
    state = state.launched(None).training(frozenset(), 1530)
    assert state.repays(100, 120)
    assert not state.repays(100, 120, transfer_s=500)


def steps_after(state: ReplanState, endings: list[Ending]) -> list[Step]:
    found = []
    state = state.waited(0.0)  # an attempt begins only in a pause
    for ending in endings:
        state, decision = state.launched(AB).training(AB, 1.0).ended(ending, 2.0)
        found.append(decision.step)
    return found


def test_a_failing_script_starts_again_only_as_often_as_max_restarts_allows() -> None:
    failed = Ending(Cause.SCRIPT_FAILED, "a", saved=True)
    assert steps_after(training(), [failed]) == [Step.END]
    assert steps_after(training(max_restarts=2), [failed] * 3) == [Step.RELAUNCH, Step.RELAUNCH, Step.END]
    assert steps_after(training(max_restarts=2), [Ending(Cause.USAGE_ERROR, "a")]) == [Step.END]


def test_losses_end_the_job_only_if_nothing_is_saved_between_them() -> None:
    killed = Ending(Cause.WORKER_LOST, "a")
    assert steps_after(training(), [killed] * 5) == [Step.RELAUNCH] * 4 + [Step.END]
    assert Step.END not in steps_after(training(), ([killed] * 4 + [killed._replace(saved=True)]) * 10)


@pytest.mark.parametrize("has_stepped", [True, False])
@pytest.mark.parametrize("has_hung", [True, False])
def test_a_device_that_hangs_twice_is_left_out_but_not_one_whose_worker_is_killed(has_hung, has_stepped) -> None:
    device = Device("b", "gpu", 3)
    ending = Ending(Cause.WORKER_LOST, "b", devices=(device,), has_hung=has_hung, has_stepped=has_stepped)
    state = training()
    left_out = []
    for now in (400.0, 800.0):
        state, decision = state.launched(AB).ended(ending, now)
        assert decision.step is Step.RELAUNCH
        left_out.append(Part(Kind.DEVICE, device) in state.recovery.left_out(now))
    assert left_out == [False, has_hung]


@pytest.mark.parametrize(("may_pass", "step"), [(True, Step.REVERT), (False, Step.RELAUNCH)])
def test_a_new_layout_is_not_blamed_for_a_validation_that_has_failed_on_the_old_one(may_pass, step) -> None:
    state, _ = training(max_restarts=9).ended(Ending(Cause.SCRIPT_FAILED, "a", saved=True, error="KeyError"), 5.0)
    again = Ending(Cause.SCRIPT_FAILED, "a", new_layout=True, error="KeyError", may_pass=may_pass, trained_hosts=AB)
    assert state.launched(AB).ended(again, 9.0)[1].step is step


def test_a_new_host_or_layout_that_does_not_start_does_not_end_the_job() -> None:
    starting = training().draining(5.0, optional=True).launched(frozenset("abc"))
    assert starting.ended(Ending(Cause.SCRIPT_FAILED, "c", new_layout=True), 9.0)[1].step is Step.EXPEL
    state, decision = starting.ended(Ending(Cause.USAGE_ERROR, "a", new_layout=True), 9.0)
    assert decision.step is Step.REVERT
    assert state.launched(AB).ended(Ending(Cause.USAGE_ERROR, "a"), 12.0)[1].step is Step.END


def test_after_a_revert_every_obstacle_is_waited_for_until_the_announced_time_is_over() -> None:
    outage = Ending(Cause.SCRIPT_FAILED, "a", new_layout=True, error="down", may_pass=True, trained_hosts=AB)
    state, decision = training().launched(AB).ended(outage, 0.0)
    assert decision.step is Step.REVERT
    now = 0.0
    while True:
        state, decision = state.launched(AB).ended(outage, now)
        if decision.step is Step.END:
            break
        assert decision.step is Step.RELAUNCH and decision.delay_s > 0
        now += decision.delay_s
    assert now == state.rules.wait_s


def test_a_job_that_has_trained_since_its_revert_may_revert_again() -> None:
    outage = Ending(Cause.SCRIPT_FAILED, "a", new_layout=True, error="down", may_pass=True, trained_hosts=AB)
    state, _ = training().launched(AB).ended(outage, 0.0)
    state, _ = state.launched(AB).training(AB, 5.0).ended(Ending(Cause.DRAINED, saved=True), 9.0)
    assert state.launched(AB).ended(outage, 12.0)[1].step is Step.REVERT


FULL = Ending(Cause.SCRIPT_FAILED, "b", is_borrowed=True, is_alone=True, error="full", out_of_memory=True)
BUG = FULL._replace(error="KeyError", out_of_memory=False)
KILLED = BUG._replace(cause=Cause.WORKER_LOST, error="")


def steps_after_training(state: ReplanState, *endings: Ending) -> list[str]:
    steps = []
    state = state.waited(0.0)
    for ending in endings:
        state, decision = state.launched(AB).training(frozenset("abc"), 0.0).ended(ending, 1.0)
        steps.append(decision.step.name)
    return steps


@pytest.mark.parametrize(
    ("endings", "steps"),
    [
        ([FULL, FULL._replace(host="a", is_borrowed=False)], "LEAVE_OUT END"),
        ([FULL, FULL._replace(host="c")], "LEAVE_OUT END"),
        ([FULL, FULL._replace(host="c", saved=True)], "LEAVE_OUT LEAVE_OUT"),
        ([BUG, BUG._replace(host="c", saved=True)], "LEAVE_OUT END"),
        ([BUG, BUG._replace(host="c", error="OSError")], "LEAVE_OUT LEAVE_OUT"),
        ([BUG._replace(is_alone=False)], "END"),
        ([KILLED, KILLED], "RELAUNCH LEAVE_OUT"),
        ([BUG] * WORKER_LOSSES + [BUG], "LEAVE_OUT " * WORKER_LOSSES + "END"),
        ([BUG._replace(cause=Cause.HOST_DIFFERS)], "EXPEL"),
        ([BUG._replace(cause=Cause.HOST_DIFFERS, is_borrowed=False)], "END"),
    ],
)
def test_a_joined_host_that_fails_alone_is_left_out_unless_the_failure_recurs(endings, steps) -> None:
    assert steps_after_training(training(), *endings) == steps.split()


def test_a_host_is_left_out_twice_as_long_each_time_and_is_then_planned_for() -> None:
    state = training()
    host = Part(Kind.HOST, "b")
    seconds = []
    for _ in range(3):
        state, _ = state.ended(FULL._replace(saved=True), 1.0)
        seconds.append(state.recovery.of(host).delay_s)
    assert seconds == [60, 120, 240]
    state = state.launched(AB, left_out=frozenset({host})).training(frozenset("a"), 2.0)
    state, decision = state.decide(Situation(AB, left_out=frozenset({host})), 3.0)
    assert decision is None
    assert state.decide(Situation(AB), 4.0)[1] == Decision(Step.PLAN, "host b can be retried", restores=True)


def test_a_first_layout_that_lacks_memory_is_planned_anew_if_hosts_may_join() -> None:
    starting = ReplanState(rules=ReplanRules(), paused_at=0.0).launched(AB)
    short = Ending(Cause.USAGE_ERROR, "a", out_of_memory=True, admits_hosts=True)
    assert starting.ended(short, 1.0)[1].step is Step.SHRINK
    assert starting.ended(short._replace(admits_hosts=False), 1.0)[1].step is Step.END
    assert starting.ended(short._replace(out_of_memory=False), 1.0)[1].step is Step.END
    assert starting.ended(BUG._replace(is_known=False), 1.0)[1].step is Step.EXPEL


class Simulation:
    """A job on a virtual clock that makes one update per tick, and hosts with snapshots on their disks.

    `written` is the truth against which the choice of a snapshot is checked; the choice sees only the inventories.
    """

    TICK_S, FAULTY_S, END_S, EVERY = 10.0, 900.0, 4500.0, 4  # a snapshot every 4 ticks

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.flaw = self.random.choice([None] * 5 + ["raises", "is killed", "bad host", "never as predicted"])
        self.disks: dict[str, dict[SnapshotId, set[int]]] = {name: {} for name in "abcde"}
        self.hosts = set("abc")
        self.leaving = set[str]()
        self.state = ReplanState(rules=ReplanRules(max_restarts=seed % 3), paused_at=0.0)
        self.written: dict[SnapshotId, set[int]] = {}
        self.now = 0.0
        self.step = 0
        self.attempt = -1
        self.saved = 0
        self.trained = frozenset[str]()
        self.launches: list[float] = []
        self.seen = Counter[object]()

    def run(self) -> bool:
        """Return whether the job still runs at the end."""
        used = frozenset(self.hosts)
        while self.now < self.END_S:
            self.launch(used)
            before = self.saved
            (cause, host) = self.train(used)
            if cause is None:
                break
            self.tend(times=1)
            self.hosts = self.hosts - self.leaving
            self.leaving = set()
            ending = Ending(cause, host, self.saved > before, bool(self.trained) and used != self.trained)
            self.state, decision = self.state.ended(ending, self.now)
            self.seen[decision.step] += 1
            if decision.step is Step.END:
                return False
            self.hosts -= {host} if decision.step is Step.EXPEL and host != "a" else set()
            reverts = decision.step is Step.REVERT and self.trained <= self.hosts
            used = self.trained if reverts else frozenset(self.hosts)
        return True

    def inventories(self) -> dict[str, dict[SnapshotId, set[int]]]:
        return {host: self.disks[host] for host in self.hosts}

    def launch(self, used: frozenset[str]) -> None:
        held = [(name, part) for host in self.hosts for name, parts in self.disks[host].items() for part in parts]
        whole = {name for name, _ in held if all((name, part) in held for part in range(name.parts))}
        chosen = newest_complete(self.inventories())
        assert chosen == max(whole, default=None)
        assert chosen is None or self.written[chosen] == set(range(chosen.parts))
        self.seen["passed over"] += any(chosen is not None and name > chosen for name, _ in held)
        self.attempt = self.attempt + 1
        self.step = 0 if chosen is None else chosen.step
        self.saved, self.state = self.step, self.state.launched(frozenset(self.hosts))
        self.launches.append(self.now)

    def train(self, used: frozenset[str]) -> tuple[Cause | None, str | None]:
        begins = self.now + self.random.choice([1, 2, 3]) * self.TICK_S
        while self.now < self.END_S:
            self.now += self.TICK_S
            if self.now >= begins:
                if self.flaw == "bad host" and "e" in used:
                    return Cause.SCRIPT_FAILED, "e"
                self.state, self.trained, self.step = self.state.training(used, self.now), used, self.step + 1
                if self.step >= 30 and self.flaw in ("raises", "is killed"):
                    return Cause.SCRIPT_FAILED if self.flaw == "raises" else Cause.WORKER_LOST, "a"
                slow = 3.0 if self.flaw == "never as predicted" else self.random.uniform(0.9, 1.1)
                self.state = self.state.measured(computing({"x": 1.0, "y": slow}), self.now)
            failure = self.fault(used) if self.now < self.FAULTY_S else None
            if self.now >= begins and self.step % self.EVERY == 0:
                self.save(used, interrupted=failure is not None)
            if failure is not None:
                return failure
            situation = Situation(frozenset(self.hosts - self.leaving), frozenset(self.leaving), used)
            self.state, decision = self.state.decide(situation, self.now)
            if decision is not None and decision.step is Step.PLAN:
                self.state = self.state.planned()
                if not self.state.repays(1.0, 2.0 if "slower" in decision.reason else len(self.hosts) / len(used)):
                    continue
            if decision is not None:
                self.state = self.state.draining(self.now, optional=decision.step is Step.PLAN)
                if decision.step is not Step.STOP:
                    self.save(used, interrupted=False)
                return Cause.DRAINED, None
        return None, None

    def fault(self, used: frozenset[str]) -> tuple[Cause, str] | None:
        """Perhaps let a fault happen, and return it if it ends the attempt. The launcher is on host a."""
        host = self.random.choice("bcde")
        draw = self.random.randrange(40)
        if draw < 4:
            self.hosts.add(host)
        elif draw < 6 and host in self.hosts:
            self.hosts.remove(host)
            self.disks[host] = self.disks[host] if draw == 4 else {}
            return (Cause.HOST_LOST, host) if host in used else None
        elif draw == 6 and host in used:
            self.leaving.add(host)
        elif draw == 7 and host in used:
            return Cause.WORKER_LOST, host
        elif draw == 8 and self.disks[host]:  # its checksums no longer agree
            self.disks[host][max(self.disks[host])].clear()
        return None

    def save(self, used: frozenset[str], *, interrupted: bool) -> None:
        name = SnapshotId(self.attempt, self.step, len(used))
        for part, host in enumerate(sorted(used)):
            if host in self.hosts and not (interrupted and self.random.random() < 0.5):
                self.disks[host].setdefault(name, set()).add(part)
                self.written.setdefault(name, set()).add(part)
        if not interrupted:
            self.saved = self.step
            if self.now < self.FAULTY_S or self.step % (16 * self.EVERY) == 0:  # afterwards no disk is lost
                self.tend(times=2)

    def tend(self, *, times: int) -> None:
        for copy in copies(self.inventories(), self.leaving, times=times):
            self.disks[copy.target].setdefault(copy.snapshot, set()).add(copy.part)
        for name in obsolete(self.inventories()):
            for disk in self.inventories().values():
                disk.pop(name, None)


@thorough(except_cases=["50"])
@pytest.mark.parametrize("sequences", [50, 1000])
def test_seeded_faults_never_load_an_incomplete_snapshot_or_relaunch_for_ever(sequences: int) -> None:
    seen = Counter[object]()
    for seed in range(sequences):
        simulation = Simulation(seed)
        runs = simulation.run()
        flaw = simulation.flaw
        late = [when for when in simulation.launches if when > simulation.FAULTY_S]
        if flaw in ("raises", "is killed"):
            assert not runs and len(simulation.launches) <= 2 * (HOST_LOSSES + WORKER_LOSSES), seed
        elif flaw == "never as predicted":  # ever more rarely
            gaps = [later - earlier for earlier, later in pairwise(late)]
            assert runs and len(late) <= 10 and all(gap > 300 for gap in gaps[-1:]), (seed, late)
        else:
            assert runs and len(late) <= 3, (seed, late)
        seen += simulation.seen
    assert all(seen[each] >= sequences / 50 for each in ("passed over", Step.RELAUNCH, Step.EXPEL, Step.END)), seen


def test_the_third_timeout_in_the_users_code_since_a_save_ends_the_job() -> None:
    state = training()
    decided = []
    for now, saved in enumerate([True, False, True, False, False]):
        state, decision = state.ended(Ending(Cause.WORKER_LOST, error=USERS_TIMEOUT, saved=saved), 100.0 * now)
        state = state.launched(AB)
        decided.append(decision.step)
    assert decided == [Step.RELAUNCH] * 4 + [Step.END] and "raise --timeout" in decision.reason
