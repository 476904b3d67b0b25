"""`heturun compare --simulate`: predict each trial in this process, in place of running it."""

import json
from collections.abc import Sequence

from heturun.commands import run, simulate
from heturun.compare.metrics import RunMetrics
from heturun.compare.progress import ProgressDisplay
from heturun.compare.results import Comparison, Result, Trial
from heturun.compare.usage_errors import common_usage_error
from pipeline.core.version import VERSION
from pipeline.errors import UserError, attempt
from pipeline.placement import Placement


def simulated_layout(trial: Trial, comparison: Comparison) -> Placement:
    """Return a trial's layout; raise `UserError` if the cluster cannot hold it."""
    options = run.launcher_options(comparison.argv(trial, "")[1:])
    _, placement = simulate.cluster_and_layout(options, options.command)
    return placement


def simulate_trials(comparison: Comparison, trials: Sequence[Trial]) -> Comparison:
    """Return the comparison with a predicted result for each trial.

    Raises:
        UserError: the command has a usage error that all trials would meet.
    """
    with ProgressDisplay(len(trials)) as display:
        for number, trial in enumerate(trials):
            display.begin(number, str(trial))
            result = _simulate(trial, comparison)
            comparison = comparison.with_result(result)
            error = common_usage_error(result, trials, comparison)
            if error is not None:
                raise error
            display.log(f"{number + 1} of {len(trials)}: {result}")
    return comparison


def _simulate(trial: Trial, comparison: Comparison) -> Result:
    options = run.launcher_options(comparison.argv(trial, "")[1:])
    text = attempt(lambda: simulate.predicted(options, options.command, as_json=True))
    nothing = RunMetrics(is_simulated=True)
    if isinstance(text, UserError):
        return Result(trial=trial, figures=nothing, why=str(text), usage_error=str(text), version=VERSION)
    prediction = json.loads(text)
    if not prediction["fits"]:
        return Result(trial=trial, figures=nothing, why="the job does not fit in memory", version=VERSION)
    seconds = prediction["seconds"]
    figures = RunMetrics(
        is_simulated=True,
        workers=len(prediction["workers"]),
        samples_per_s=prediction["samples_per_s"],
        progress=prediction["progress"],
        step_s=seconds / prediction["updates"],
        bubble=prediction["makespan_bubble"],
        waited=prediction["waited"],
        trained_s=seconds,
        trained_samples=seconds * prediction["samples_per_s"],
        sent_bytes=sum(nbytes for _, _, nbytes in prediction["links"]),
        peak_bytes=sum(worker["memory_bytes"] or 0 for worker in prediction["workers"]) or None,
        settings={"blocks_per_stage": prediction["partition"], "microbatches": prediction["microbatches"]},
        warnings=tuple(prediction["notes"]),
    )
    return Result(trial=trial, figures=figures, version=VERSION)
