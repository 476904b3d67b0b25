"""Print the table of simulated weeks, and exit with 1 if an invariant was broken."""

import argparse
import sys

from bench import week
from bench.week.events import HOUR_S, draw_week
from bench.week.jobs import ReplannedJob, RestartedJob
from heturun.launch.supervisor.elastic_policy import FaultPolicy
from heturun.launch.supervisor.recovery import WAIT_S


def main() -> int:
    parser = argparse.ArgumentParser(description=week.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--weeks", type=int, default=1000)
    parser.add_argument("--rates", type=float, nargs="+", default=[1, 10], help="multiples of published fault rates")
    parser.add_argument("--max-restarts", type=int, default=20)
    parser.add_argument("--wait-for-hosts", type=float, default=WAIT_S)
    options = parser.parse_args()
    rules = FaultPolicy(max_restarts=options.max_restarts, wait_s=options.wait_for_hosts)

    violations = []
    print("| rates | faults | job | work done | worst week | repeated | lost unaveraged | longest idle | ended early |")
    for rates in options.rates:
        weeks = [draw_week(seed, rates) for seed in range(options.weeks)]
        for name, kind in (("--max-restarts", RestartedJob), ("--replan", ReplannedJob)):
            outcome_of = {events: kind(events, rules).run() for events in set(weeks)}
            outcomes = [outcome_of[events] for events in weeks]
            cells = [
                f"{rates:g}",
                str(sum(map(len, weeks))),
                name,
                f"{sum(outcome.kept for outcome in outcomes) / sum(outcome.possible for outcome in outcomes):.1%}",
                f"{min(outcome.kept / outcome.possible for outcome in outcomes):.1%}",
                f"{sum(outcome.repeated for outcome in outcomes) / HOUR_S:.2f} GPU-h",
                f"{sum(outcome.unaveraged for outcome in outcomes) / HOUR_S:.2f} GPU-h",
                f"{max(outcome.longest_idle_s for outcome in outcomes) / HOUR_S:.1f} h",
                str(sum(outcome.ended is not None for outcome in outcomes)),
            ]
            print(f"| {' | '.join(cells)} |", flush=True)
            for seed, outcome in enumerate(outcomes):
                ending = "" if outcome.ended is None else f"; the job has ended: {outcome.ended}"
                violations += [f"{name}, rates {rates:g}, seed {seed}: {text}{ending}" for text in outcome.violations]
    print("\n".join(violations) or "no invariant was broken")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
