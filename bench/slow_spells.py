"""What --replan gains or loses when slowdowns come and go, on a virtual clock.

    python bench/slow_spells.py

The launcher's own review, policy and planner watch data-parallel replicas under all-reduce, with 64 samples each and
BatchNorm. A replica's time is proportional to its samples, communication is free, and a relaunch takes a fixed pause.
The parts are passing slowdowns, lasting ones, and a day of noise; `--only` selects some.
"""

import argparse
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cache
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.events import Published
from heturun.launch.process_plan import plan_job
from heturun.launch.supervisor.faults import Cause
from heturun.replan.policy import Ending, ReplanRules, ReplanState, Situation
from heturun.replan.replanner import Launch, Replanner
from heturun.replan.review import Review
from heturun.replan.speed_trial import Reading, SpeedTrials
from pipeline.core.loading_time import Loading
from pipeline.core.shares import proportional_shares
from pipeline.hetero.load import read_profile
from pipeline.models.profile_file import BlockCost, Conditions, Profile
from pipeline.placement import LOCAL, gpu, grid
from pipeline.planning.problem import Strategy
from pipeline.planning.shares import BATCH_NORM_SAMPLES
from pipeline.replan.planner import Forecast, Offer, replan
from pipeline.replan.workload import DEVICE, WORKLOAD, DeviceReport, Layout, Workload

BATCH = 64
SAMPLE_S = 0.003
SPELLS = 20
LENGTHS_S = (10, 32, 40, 50, 60, 80, 100, 116, 120, 140, 180, 240, 320, 480, 720, 1200)
PAUSES_S = (10, 60)
DAY_S = 86_400
DEFAULT_RULES = ReplanRules()
Slowdowns = Callable[[float], Mapping[int, float]]  # the time -> the factor of each slow device
Loaders = Callable[[float], Mapping[int, Loading]]  # the time -> the loading time of each device's replica
Noise = Callable[[np.ndarray, int], np.ndarray]  # compute seconds per update, updates -> their measured mean


def steady(now: float) -> dict[int, Any]:
    return {}


def normal_noise(spread: float, *, seed: int = 0) -> Noise:
    """Return noise of this standard deviation in every measurement, however many updates that covers."""
    random = np.random.default_rng(seed)
    return lambda compute_s, updates: compute_s * np.exp(spread * random.standard_normal(len(compute_s)))


def noise_of(preset: str, *, seed: int = 0) -> Noise:
    """Return the noise of `--hetero gc` or `sequences`, drawn for all replicas and updates at once."""
    random = np.random.default_rng(seed)
    rules = read_profile(preset)

    def measured(compute_s: np.ndarray, updates: int) -> np.ndarray:
        shape = (updates, len(compute_s))
        seconds = np.broadcast_to(compute_s, shape)
        for lengths in rules.lengths:
            seconds = seconds * np.maximum(1.0, np.exp(lengths.spread * (random.standard_normal(shape) + 2)))
        for pause in rules.pauses:
            seconds = seconds + (random.random(shape) < 1 / pause.every) * random.uniform(*pause.seconds, shape)
        return seconds.mean(axis=0)

    return measured


def spells(length_s: float, *, gap_s: float, devices: int, factor: float = 3) -> Slowdowns:
    """Return spells that visit the first `devices` in turn."""

    def at(now: float) -> dict[int, float]:
        number, elapsed_s = divmod(now, length_s + gap_s)
        return {int(number) % devices: factor} if elapsed_s < length_s else {}

    return at


@dataclass
class Outcome:
    """The samples of a job, those of the same job without --replan, its relaunches' times and batch sizes."""

    samples: float = 0.0
    without_replan: float = 0.0
    relaunches: list[tuple[float, tuple[int, ...]]] = field(default_factory=list)
    advice: dict[str, str] = field(default_factory=dict)
    reasons: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    last_speed: float = 0.0

    @property
    def gain(self) -> float:
        return self.samples / self.without_replan - 1


class VirtualAttempt:
    """What a `Review` sees of a running attempt."""

    def __init__(self, launch: Launch, node: Node, outcome: Outcome, noise: Noise | None) -> None:
        self.plan = plan_job(Cluster((node,)), launch.placement, ["train"], directory=".", env={})
        self.grace = SimpleNamespace(saves=True, number=None)
        self.console = SimpleNamespace(
            note=lambda *lines: outcome.notes.extend(lines), advise=outcome.advice.setdefault
        )
        self.sizes = proportional_shares(BATCH * node.workers, launch.layout.shares)
        self._devices = [device.index for device in launch.devices]
        self.reported_at = None
        self._noise = noise
        self._compute_s: list[float] = []
        self._loading: dict[int, Loading] = {}
        self._updates = 0.0
        self._seconds = 0.0

    def train(self, seconds: float, slow: Mapping[int, float], loading: Mapping[int, Loading]) -> float:
        """Return the samples of that time. Noise distorts only the measurements."""
        factors = [slow.get(device, 1) for device in self._devices]
        self._compute_s = [SAMPLE_S * size * factor for size, factor in zip(self.sizes, factors, strict=True)]
        self._loading = {rank: loading[device] for rank, device in enumerate(self._devices) if device in loading}
        with_loading = [
            time.with_compute(self._compute_s[rank], self.sizes[rank]) for rank, time in self._loading.items()
        ]
        updates = seconds / max(self._compute_s + with_loading)
        if self._noise is not None:
            self._compute_s = self._noise(np.array(self._compute_s), max(1, round(updates))).tolist()
        self._updates += updates
        self._seconds += seconds
        return updates * sum(self.sizes)

    def drop_others(self, hosts: Collection[str]) -> None:
        """Do nothing: no host is lost."""

    def new_losses(self) -> list[Ending]:
        return []

    def situation(self, hosts: Collection[str], leaving: Collection[str]) -> Situation:
        return Situation(frozenset(hosts), used=frozenset(hosts), saves=True)

    def statuses(self, now: float) -> dict[int, Any]:
        return {0: {"updates": self._updates, "batches_left": None}}

    def readings(self, statuses: object) -> dict[int, Reading]:
        return {0: Reading(round(self._updates * sum(self.sizes)), self._seconds)}

    def compute_times(self, statuses: object) -> dict[int, float]:
        return dict(enumerate(self._compute_s))

    def loading_times(self, statuses: object) -> dict[int, Loading]:
        return self._loading


def _workload(replicas: int) -> Workload:
    batch_s = BATCH * SAMPLE_S
    block = BlockCost("model", batch_s / 3, 2 * batch_s / 3, 8, 8, 8, 0)
    return Workload(
        profile=Profile(Conditions("model", BATCH, "4", "a card", "float32"), (block,)),
        speed=1.0,
        layout=Layout(((1,),) * replicas, (1,) * replicas, "dp"),
        memory_bytes=(1e12,) * replicas,
        strategy=Strategy("dp", 1, "allreduce", True, allows_shares=True),
        samples=BATCH * replicas,
        first_pipelines=replicas,
        least_samples=BATCH_NORM_SAMPLES,
    )


def _steady_host(node: Node) -> Any:
    """Return the pool of one host that never fails."""
    member = SimpleNamespace(name=LOCAL, id=LOCAL, node=node, leaving=False, starter="launcher", speeds=(), memory=())
    return SimpleNamespace(
        alive=lambda: [member],
        working=lambda: [member],
        left_out=frozenset,
        failed_devices=list,
        release=lambda names: None,
        can_run=lambda launch: True,
    )


def _at_once(call: Callable[[], object]) -> Future[object]:
    future = Future[object]()
    future.set_result(call())
    return future


_cached_replan = cache(replan)


def _replan(workload: Workload, offers: Sequence[Offer], current: Layout | None) -> Forecast | None:
    """Plan only once for each set of speeds, which recur with every spell."""
    rounded = tuple(offer._replace(slowdown=offer.slowdown and round(offer.slowdown, 6)) for offer in offers)
    return _cached_replan(workload, rounded, current)


@mock.patch("heturun.replan.replanner.replan", _replan)
@mock.patch("heturun.replan.review.in_background", _at_once)
def run(
    slowdowns: Slowdowns,
    seconds: int,
    *,
    replicas: int,
    pause_s: int,
    tick_s: int = 2,
    rules: ReplanRules = DEFAULT_RULES,
    benchmarks: Sequence[float] = (),
    loaders: Loaders = steady,
    noise: Noise | None = None,
) -> Outcome:
    """Run a job, whose workers are measured every `tick_s`. `benchmarks` are the speeds that they report at first."""
    node = Node(host=LOCAL, workers=replicas, chief=True)
    keeper: Any = SimpleNamespace(brought_late=lambda: None, lacking_frozen=lambda host: {})
    replanner = Replanner(Launch(grid(1, replicas, gpu)))
    replanner.observe(Published(0, WORKLOAD, _workload(replicas).to_json()))
    for rank, speed in enumerate(benchmarks):
        replanner.observe(Published(rank, DEVICE, DeviceReport(1e12, speed, is_gpu=True).to_json()))
    state = ReplanState(rules=rules, paused_at=-pause_s)
    trials = SpeedTrials()
    outcome = Outcome()
    for now in range(0, seconds, tick_s):
        slow = slowdowns(now)
        with_loading = [time.with_compute(SAMPLE_S * slow.get(device, 1), 1) for device, time in loaders(now).items()]
        outcome.without_replan += tick_s * replicas / max([SAMPLE_S * max(slow.values(), default=1), *with_loading])

    now = 0
    while now < seconds:
        attempt: Any = VirtualAttempt(replanner.launch, node, outcome, noise)
        state = state.launched(frozenset([LOCAL])).training(frozenset([LOCAL]), now)
        hosts = _steady_host(node)
        review = Review(state, replanner, hosts, keeper, objection=lambda _: "", guessed=False, trials=trials)
        while now < seconds and review.proposal is None:
            samples = attempt.train(tick_s, slowdowns(now), loaders(now))
            outcome.samples += samples
            outcome.last_speed = samples / tick_s
            now += tick_s
            decision = review.decide(attempt, now)
            if review._planning is not None:
                decision = review.decide(attempt, now)  # the launcher looks several times a second; planning takes less
        if review.proposal is not None:
            outcome.relaunches.append((now, proportional_shares(BATCH * replicas, review.proposal.layout.shares)))
            outcome.reasons.append(decision.reason)
            review.calibrate(attempt)
            state, _ = review.state.ended(Ending(Cause.DRAINED, saved=True), now)
            trials = review.trials
            replanner.begin(review.proposal)
            now += pause_s
    return outcome


def gains_by_length(*, replicas: int, pause_s: int, moves: bool, has_gaps: bool, factor: float) -> dict[int, float]:
    gains = {}
    for length_s in LENGTHS_S:
        gap_s = length_s * has_gaps
        slowdowns = spells(length_s, gap_s=gap_s, devices=replicas if moves else 1, factor=factor)
        tick_s = 2 if length_s <= 120 else 10
        seconds = SPELLS * (length_s + gap_s)
        gains[length_s] = run(slowdowns, seconds, replicas=replicas, pause_s=pause_s, tick_s=tick_s).gain
    return gains


def print_passing(replicas: int, factor: float) -> None:
    patterns = {"one device, with gaps": (False, True), "moving, with gaps": (True, True), "moving": (True, False)}
    print(f"Gain in % over a job without --replan, in {SPELLS} spells of each length in seconds:")
    print(f"{'':36}{''.join(f'{length_s:7}' for length_s in LENGTHS_S)}")
    for pause_s, (name, (moves, has_gaps)) in product(PAUSES_S, patterns.items()):
        gains = gains_by_length(replicas=replicas, pause_s=pause_s, moves=moves, has_gaps=has_gaps, factor=factor)
        print(f"pause {pause_s} s, {name:24}{''.join(f'{100 * gain:7.1f}' for gain in gains.values())}", flush=True)


def _answer(outcome: Outcome, samples_s: Sequence[float]) -> str:
    """Describe the relaunches for a lasting slowdown, given each replica's seconds per sample."""
    if not outcome.relaunches:
        return "is not answered"
    limit = sum(1 / sample_s for sample_s in samples_s)
    times = ", ".join(str(time) for time, _ in outcome.relaunches)
    return f"is answered after {times} s, to {outcome.last_speed / limit:.1%} of the limit"


def print_lasting(replicas: int, factor: float) -> None:
    others_s = [SAMPLE_S] * (replicas - 1)
    for pause_s in PAUSES_S:
        for slower, noise in ((factor, ""), (1.2, ""), (1.2, "sequences")):
            outcome = run(
                lambda now, slower=slower: {0: slower},
                1500,
                replicas=replicas,
                pause_s=pause_s,
                tick_s=1,
                noise=noise_of(noise) if noise else None,
            )
            subject = f"a replica that is {slower:g} times slower{f', under --hetero {noise},' if noise else ''}"
            print(f"pause {pause_s} s: {subject} {_answer(outcome, [slower * SAMPLE_S, *others_s])}")
        for in_processes in (True, False):
            usual = Loading(SAMPLE_S, in_processes)
            loading = {0: Loading(3 * SAMPLE_S, in_processes), 1: usual, 2: usual, 3: usual}
            outcome = run(steady, 1500, replicas=4, pause_s=pause_s, loaders=lambda now, loading=loading: loading)
            answer = _answer(outcome, [time.with_compute(SAMPLE_S, 1) for time in loading.values()])
            subject = f"one of 4 replicas that loads 3 times slower, {'with' if in_processes else 'without'} processes,"
            print(f"pause {pause_s} s: {subject} {answer}")


def print_left_out(replicas: int, factor: float) -> None:
    for pause_s in PAUSES_S:
        dropped = run(lambda now: {0: 12}, DAY_S, replicas=replicas, pause_s=pause_s, tick_s=10)
        dropped_at, sizes = dropped.relaunches[0]
        left_out = (DAY_S - dropped_at - pause_s) * sum(sizes) / (max(sizes) * SAMPLE_S)
        never_tried = left_out + dropped.without_replan * dropped_at / DAY_S
        cost = f"{len(dropped.relaunches) // 2} times in a day, for {1 - dropped.samples / never_tried:.1%}"
        print(f"pause {pause_s} s: a device that stays 12 times slower is tried {cost}")


def print_noise(replicas: int, factor: float) -> None:
    """Equal replicas are measured every second. A longer pause would only make the job wait longer."""
    pause_s = min(PAUSES_S)
    noises = {
        "5 % of noise": normal_noise(0.05),
        **{f"--hetero {name}": noise_of(name) for name in ("gc", "sequences")},
    }
    for name, noise in noises.items():
        outcome = run(steady, DAY_S, replicas=replicas, pause_s=pause_s, tick_s=1, noise=noise)
        lines = len(outcome.notes) + len(outcome.advice)
        print(f"pause {pause_s} s: a day with {name} has {len(outcome.relaunches)} relaunches, and {lines} messages")


PARTS = {"passing": print_passing, "lasting": print_lasting, "left-out": print_left_out, "noise": print_noise}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, default=16)
    parser.add_argument("--factor", type=float, default=3, help="slowdown factor of a temporarily slow device")
    parser.add_argument("--only", action="append", choices=PARTS, help="run only this part; may be repeated")
    options = parser.parse_args()
    for name in options.only or PARTS:
        PARTS[name](options.replicas, options.factor)


if __name__ == "__main__":
    main()
