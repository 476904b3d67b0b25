"""What --replan gains or loses when slowdowns come and go, on a virtual clock.

    python bench/slow_spells.py

The launcher's own review, policy and planner watch data-parallel replicas under all-reduce, with 64 samples each and
BatchNorm. A replica's time is proportional to its samples, communication is free, and a relaunch takes a fixed pause.
"""

from __future__ import annotations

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

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.events import Published
from heturun.launch.process_plan import plan_job
from heturun.launch.supervisor.faults import Cause
from heturun.replan.policy import Ending, ReplanRules, ReplanState, Situation
from heturun.replan.replanner import Launch, Replanner
from heturun.replan.review import Review
from heturun.replan.speed_trial import Reading, SpeedTrials
from pipeline.core.shares import proportional_shares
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


def spells(length_s: float, *, gap_s: float, devices: int, factor: float = 3) -> Slowdowns:
    """Return spells that visit the first `devices` in turn."""

    def at(now: float) -> dict[int, float]:
        number, elapsed_s = divmod(now, length_s + gap_s)
        return {int(number) % devices: factor} if elapsed_s < length_s else {}

    return at


@dataclass
class Outcome:
    """The samples of a job, those of the same job without --replan, and each relaunch's time and batch sizes."""

    samples: float = 0.0
    without_replan: float = 0.0
    relaunches: list[tuple[float, tuple[int, ...]]] = field(default_factory=list)
    advice: dict[str, str] = field(default_factory=dict)

    @property
    def gain(self) -> float:
        return self.samples / self.without_replan - 1


class VirtualAttempt:
    """What a `Review` sees of a running attempt."""

    def __init__(self, launch: Launch, node: Node, outcome: Outcome) -> None:
        self.plan = plan_job(Cluster((node,)), launch.placement, ["train"], directory=".", env={})
        self.grace = SimpleNamespace(saves=True, number=None)
        self.console = SimpleNamespace(note=lambda *lines: None, advise=outcome.advice.setdefault)
        self.sizes = proportional_shares(BATCH * node.workers, launch.layout.shares)
        self._devices = [device.index for device in launch.devices]
        self._compute_s: list[float] = []
        self._updates = 0.0
        self._seconds = 0.0

    def train(self, seconds: float, slow: Mapping[int, float]) -> float:
        """Return the samples of that time."""
        factors = [slow.get(device, 1) for device in self._devices]
        self._compute_s = [SAMPLE_S * size * factor for size, factor in zip(self.sizes, factors, strict=True)]
        updates = seconds / max(self._compute_s)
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
        outcome.without_replan += tick_s * replicas / SAMPLE_S / max(slowdowns(now).values(), default=1)

    now = 0
    while now < seconds:
        attempt: Any = VirtualAttempt(replanner.launch, node, outcome)
        state = state.launched(frozenset([LOCAL])).training(frozenset([LOCAL]), now)
        hosts = _steady_host(node)
        review = Review(state, replanner, hosts, keeper, objection=lambda _: "", guessed=False, trials=trials)
        while now < seconds and review.proposal is None:
            outcome.samples += attempt.train(tick_s, slowdowns(now))
            now += tick_s
            review.decide(attempt, now)
            if review._planning is not None:
                review.decide(attempt, now)  # the launcher looks several times a second, and planning takes less
        if review.proposal is not None:
            outcome.relaunches.append((now, proportional_shares(BATCH * replicas, review.proposal.layout.shares)))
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, default=16)
    parser.add_argument("--factor", type=float, default=3, help="how many times slower a device is during a spell")
    options = parser.parse_args()
    replicas = options.replicas
    patterns = {"one device, with gaps": (False, True), "moving, with gaps": (True, True), "moving": (True, False)}
    print(f"Gain in % over a job without --replan, in {SPELLS} spells of each length in seconds:")
    print(f"{'':36}{''.join(f'{length_s:7}' for length_s in LENGTHS_S)}")
    for pause_s, (name, (moves, has_gaps)) in product(PAUSES_S, patterns.items()):
        gains = gains_by_length(
            replicas=replicas, pause_s=pause_s, moves=moves, has_gaps=has_gaps, factor=options.factor
        )
        print(f"pause {pause_s} s, {name:24}{''.join(f'{100 * gain:7.1f}' for gain in gains.values())}", flush=True)

    for pause_s in PAUSES_S:
        lasting = run(lambda now: {0: options.factor}, 3600, replicas=replicas, pause_s=pause_s, tick_s=1)
        print(f"pause {pause_s} s: a lasting straggler is answered after {lasting.relaunches[0][0]} s")
        dropped = run(lambda now: {0: 12}, DAY_S, replicas=replicas, pause_s=pause_s, tick_s=10)
        dropped_at, sizes = dropped.relaunches[0]
        left_out = (DAY_S - dropped_at - pause_s) * sum(sizes) / (max(sizes) * SAMPLE_S)
        never_tried = left_out + dropped.without_replan * dropped_at / DAY_S
        cost = f"{len(dropped.relaunches) // 2} times in a day, for {1 - dropped.samples / never_tried:.1%}"
        print(f"pause {pause_s} s: a device that stays 12 times slower is tried {cost}")


if __name__ == "__main__":
    main()
