"""The axis of a sweep: a comparison whose scenarios are all named by numbers."""

from collections.abc import Sequence

from heturun.compare.scenarios import scenario_name, scenario_number, scenario_options
from heturun.compare.table import Aggregate
from heturun.launch.script_options import flag_values


def sweep_axis(aggregates: Sequence[Aggregate]) -> str | None:
    """Return what the scenarios' numbers stand for; None if the comparison is no sweep."""
    scenarios = {row.scenario for row in aggregates}
    if len(scenarios) < 2 or any(scenario_number(scenario) is None for scenario in scenarios):
        return None
    if common := set.intersection(*map(_flags_with_its_number, scenarios)):
        return "stall before a tenth of the passes (s)" if "--hetero" in common else min(common)
    counted = [row for row in aggregates if row.figures.workers]
    if counted and all(row.figures.workers == scenario_number(row.scenario) for row in counted):
        return "devices"
    return "scenario"


def _flags_with_its_number(scenario: str) -> set[str]:
    return {flag for flag, text in flag_values(scenario_options(scenario)).items() if text == scenario_name(scenario)}


def ideal_speeds(aggregates: Sequence[Aggregate]) -> dict[str, float]:
    """Return the first run's speed in each scenario if it scaled perfectly from its fewest devices; {} if all equal."""
    rows = [row for row in aggregates if row.label == aggregates[0].label and row.figures.samples_per_s]
    workers = {row.scenario: row.figures.workers for row in rows if row.figures.workers}
    if len(set(workers.values())) < 2:
        return {}
    fewest = min((row for row in rows if row.scenario in workers), key=lambda row: workers[row.scenario])
    per_worker = (fewest.figures.samples_per_s or 0.0) / workers[fewest.scenario]
    return {scenario: per_worker * count for scenario, count in workers.items()}
