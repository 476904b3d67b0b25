"""Arrange separate jobs as trials: jobs that differ only in --seed and --hetero are one run's rounds and scenarios."""

from collections import Counter
from collections.abc import Mapping, Sequence
from os.path import commonprefix
from string import digits
from typing import Any, NamedTuple

from heturun.compare.results import Trial
from heturun.compare.scenarios import NO_STRAGGLERS
from heturun.compare.variants import Variant

MAY_DIFFER = ("seed", "hetero", "blocks_per_stage", "flushes_each_batch")  # start-up chooses the last two


class _Run(NamedTuple):
    settings: Mapping[str, Any]
    jobs: dict[tuple[str, int], str]  # (scenario, seed) -> job name


def trials_of_jobs(settings_by_job: Mapping[str, Mapping[str, Any]]) -> dict[str, Trial]:
    """Return the trial that each job stands for. Rounds pair equal seeds or, if runs share no seed, seeds in order."""
    runs = _runs(settings_by_job)
    own_seeds = [sorted({seed for _, seed in run.jobs}) for run in runs]
    runs_by_seed = Counter(seed for seeds in own_seeds for seed in seeds)
    pairs_by_seed = max(runs_by_seed.values()) > 1 and max(map(len, own_seeds)) > 1
    trials = {}
    for run, seeds in zip(runs, own_seeds, strict=True):
        variant = Variant(_label(list(run.jobs.values()), list(settings_by_job)), ())
        rounds = sorted(runs_by_seed) if pairs_by_seed else seeds
        for (scenario, seed), job in run.jobs.items():
            trials[job] = Trial(variant, scenario, rounds.index(seed) + 1)
    return trials


def _runs(settings_by_job: Mapping[str, Mapping[str, Any]]) -> list[_Run]:
    has_scenarios = any(settings.get("hetero") for settings in settings_by_job.values())
    runs: list[_Run] = []
    for job, settings in settings_by_job.items():
        common = {name: value for name, value in settings.items() if name not in MAY_DIFFER}
        scenario = ""
        if has_scenarios and settings:
            scenario = str(settings.get("hetero") or NO_STRAGGLERS)
        place = scenario, settings.get("seed") or 0
        # A second job with the same seed may differ in its script, and so is another run.
        run = next((run for run in runs if run.settings == common and place not in run.jobs), None)
        if run is None:
            run = _Run(common, {})
            runs.append(run)
        run.jobs[place] = job
    return runs


def _label(jobs: Sequence[str], among: Sequence[str]) -> str:
    """Return a shell pattern that matches the paths in `jobs` and no other path in `among`.

    >>> _label(["0/a", "1/a"], ["0/a", "1/a", "0/b"]), _label(["run-10", "run-11"], ["run-10", "run-11", "run-12"])
    ('*/a', 'run-{10,11}')
    """
    if len(jobs) == 1:
        return jobs[0]
    prefix = _common_start(jobs).rstrip(digits)
    rests = [job.removeprefix(prefix) for job in jobs]
    suffix = _common_start([rest[::-1] for rest in rests])[::-1]
    matching = [job for job in among if job.startswith(prefix) and job.endswith(suffix)]
    if (prefix or suffix) and len(matching) == len(jobs):
        return f"{prefix}*{suffix}"
    return f"{prefix}{{{','.join(rests)}}}"


def _common_start(texts: Sequence[str]) -> str:
    return commonprefix(texts)  # noqa: RUF071 (a part of a name may be common too)
