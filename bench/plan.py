"""Accuracy of `heturun plan`: run its three best plans on emulated clusters.

    python bench/plan.py                  all clusters
    python bench/plan.py --only tight     one cluster

Devices wait instead of computing (--emulate), each as long as its stage would take at its speed; processes, transport,
coordinator and averaging are real. The exit status is 1 if a prediction is off by more than 8 %, or if two plans whose
predictions differ by more than 3 % are measured in the opposite order.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.simulate import measured  # noqa: E402
from pipeline.analysis.plan import rank_proposals, simulate_proposal  # noqa: E402
from pipeline.analysis.simulate import settings_of  # noqa: E402
from pipeline.models.profile_file import BlockCost  # noqa: E402
from pipeline.placement import rcpu  # noqa: E402
from pipeline.planning.formatting import SimulatedPlan, table  # noqa: E402
from pipeline.planning.problem import DeviceKind, Problem, Proposal, Strategy  # noqa: E402
from pipeline.planning.search import search  # noqa: E402
from pipeline.simulation.perf.network import LinkSpeed  # noqa: E402
from pipeline.sync.registry import SYNCHRONISERS  # noqa: E402

BATCH, UPDATES, FORWARD_S = 8, 24, 0.012  # of a block on a device of speed 1; backwards take twice as long
ORDER_TOLERANCE = 0.03
MAX_ERROR = 0.08
STRATEGIES = tuple(
    Strategy(schedule, parts, sync, sync == "allreduce", SYNCHRONISERS[sync].footprint)
    for schedule, parts, sync in (("pipedream", 1, "allreduce"), ("pipedream", 1, "preduce"), ("1f1b", 4, "allreduce"))
)


class Cluster(NamedTuple):
    """Device speeds, the memory of a device in blocks (one weight version each), and each block's relative time."""

    speeds: tuple[float, ...]
    blocks_that_fit: float
    weights: tuple[int, ...]


CLUSTERS = {
    "one slow": Cluster((1, 1, 1, 0.4), 1e9, (2, 1, 2, 1, 2, 1, 2, 1)),
    "tight": Cluster((1, 1, 0.6, 0.6), 18, (1, 2, 3, 2, 1, 2, 2, 3)),
    "mixed": Cluster((2, 1.5, 1, 1, 0.7, 0.5), 30, (3, 2, 2, 3, 1, 1, 2, 2)),
}


def build_problem(cluster: Cluster) -> Problem:
    """Describe the cluster as a planning problem."""

    def blocks(speed: float, parts: int) -> tuple[BlockCost, ...]:
        return tuple(
            BlockCost(
                f"b{at}", FORWARD_S * each / speed / parts, 2 * FORWARD_S * each / speed / parts, 64, 1 << 20, 64, 0
            )
            for at, each in enumerate(cluster.weights)
        )

    speeds = sorted(set(cluster.speeds))
    return Problem(
        kinds=tuple(
            DeviceKind(
                name=f"{speed:g}",
                costs={parts: blocks(speed, parts) for parts in {strategy.microbatches for strategy in STRATEGIES}},
                memory_bytes=cluster.blocks_that_fit * (1 << 20),
            )
            for speed in speeds
        ),
        devices=tuple((rcpu("localhost", at), speeds.index(speed)) for at, speed in enumerate(cluster.speeds)),
        strategies=STRATEGIES,
        moments=0,
    )


def argv_of(problem: Problem, proposal: Proposal) -> list[str]:
    """Return a training command whose emulated stages take as long as the plan's."""
    strategy = proposal.strategy
    start = 0
    forward_s = {}
    for stage, (row, count) in enumerate(zip(proposal.assignment, proposal.counts, strict=True)):
        for pipeline, number in enumerate(row):
            blocks = problem.kind_of(number).costs[strategy.microbatches][start : start + count]
            forward_s[pipeline, stage] = sum(block.forward_s for block in blocks)
        start += count
    least = min(forward_s.values())
    slow = [f"slow:pipeline={p},stage={s},factor={each / least:.6f}" for (p, s), each in forward_s.items()]
    return [
        "train_resnet.py",
        *("--placement", f"{proposal.num_stages}x{proposal.num_pipelines}", "--pipeline", strategy.schedule),
        *("--sync", strategy.synchroniser, "--microbatches", str(strategy.microbatches), "--hetero", "+".join(slow)),
        *("--emulate", f"{least * 1e3:.4f},{least * 2e3:.4f}", "--batch-size", str(BATCH), "--epochs", "1"),
        *("--max-steps", str(UPDATES), "--momentum", "0", "--weight-decay", "0"),
        *("--lr-schedule", "constant", "--trace-steps", "1"),
    ]


def prediction_errors(speeds: Sequence[tuple[float, float]]) -> list[str]:
    """Return the planner's errors, given (predicted, measured) speeds of its plans."""
    found = [
        f"plan {number} is {predicted / real - 1:+.1%} off"
        for number, (predicted, real) in enumerate(speeds, 1)
        if abs(predicted / real - 1) > MAX_ERROR
    ]
    for (first, (a, real_a)), (second, (b, real_b)) in combinations(enumerate(speeds, 1), 2):
        if abs(a / b - 1) > ORDER_TOLERANCE and (a > b) != (real_a > real_b):
            found.append(f"plans {first} and {second} come out in the other order")
    return found


def best_three(problem: Problem) -> list[SimulatedPlan]:
    """Return the three best plans, as `heturun plan` ranks them."""
    settings = settings_of(
        ROOT / "train_resnet.py", ["--emulate", "1,2", "--batch-size", str(BATCH), "--momentum", "0"]
    )

    def link_speed(source: str, to: str) -> LinkSpeed:
        return LinkSpeed(1e-4, 2e9)

    def simulate(proposal: Proposal) -> SimulatedPlan:
        return simulate_proposal(settings, problem, link_speed, proposal, updates=UPDATES)

    return rank_proposals(simulate, search(problem), clock=lambda: 0.0, on_progress=lambda done, of: None)[:3]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="clusters whose names contain this text")
    wrong = []
    for name, cluster in CLUSTERS.items():
        if parser.parse_args().only in name:
            problem = build_problem(cluster)
            plans = best_three(problem)
            print(f"{name}: devices of speed {', '.join(map(str, cluster.speeds))}\n{table(plans)}", flush=True)
            speeds = [(plan.samples_per_s, measured(argv_of(problem, plan.proposal))) for plan in plans]
            for number, (predicted, real) in enumerate(speeds, 1):
                print(f"{number:>2} predicted {predicted:.2f}, measured {real:.2f}: {predicted / real - 1:+.1%}")
            wrong += [f"{name}: {each}" for each in prediction_errors(speeds)]
    sys.exit("\n".join(wrong) or None)


if __name__ == "__main__":
    main()
