"""The trials of a comparison, their order, and their results as stored in results.json.

    round 1    allreduce  preduce  adpsgd    in the first scenario
               allreduce  preduce  adpsgd    in the second
    round 2    allreduce  preduce  adpsgd    ...

Variants are interleaved so that a busy period of the machine affects all of them alike. They share a round's seed,
which counts up from the command's --seed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple, override

from heturun.commands.run import without_replan_flags
from heturun.compare.launcher_options import (
    AFTER_A_KILL,
    MAY_CHANGE,
    changed_options,
    with_env_digests,
    without_env_values,
)
from heturun.compare.metrics import RunMetrics
from heturun.compare.scenarios import NO_STRAGGLERS, scenario_label, scenario_name, scenario_options
from heturun.compare.variants import Variant
from heturun.launch.script_options import flag_values, uses_api, with_added_flags
from pipeline.core.extra_arguments import TRIAL, TRIAL_GOES_ON, TRIAL_TARGET
from pipeline.core.io.file_format import METRICS_FILE
from pipeline.core.options.hetero_presets import NEEDS
from pipeline.core.registry import RegistryEntry, load
from pipeline.core.target import Target
from pipeline.core.training_script import find_training_script
from pipeline.core.trials import CHECKPOINT
from pipeline.errors import UserError

MUST_MATCH = {
    "command": "command after --",
    "warmup": "--warmup",
    "steps": "--steps",
    "preset": "content of --preset",
    "stops_at_target": "choice of --stop-at-target",
}
COMMAND_FOR_TRIAL = RegistryEntry(
    entry_point="pipeline.analysis.trial_flags:command_for_trial", help="loaded lazily: imports all configs"
)
# Format 2 adds the target and validations, 3 the totals, settings and warnings, 4 the trials that are unfinished,
# 5 the gaps in their metrics, and 6 labelled scenarios and simulated trials.
RESULTS_FORMAT = 6
DIVERGED = "the training has diverged"  # part of the message of every `TrainingDiverged`
WINDOWS = 25  # throughput lines that a run logs; sets the resolution of the warm-up's end and of the loss curve


class Trial(NamedTuple):
    """One run of a variant in one scenario (see scenarios.py), in one round (counted from 1)."""

    variant: Variant
    scenario: str
    round: int

    @override
    def __str__(self) -> str:
        where = f", {scenario_label(self.scenario)}" if self.scenario else ""
        return f"round {self.round}{where}: {self.variant.label}"


class Outcome(Enum):
    """What is known of a trial with a target. Only REACHED and MISSED enter medians and verdicts."""

    REACHED = "reached"
    MISSED = "missed"
    FAILED = "failed"
    UNFINISHED = "unfinished"
    UNRECORDED = "incompletely recorded"  # the metrics have a gap, which may hide a validation that met the target


UNKNOWN = (Outcome.UNFINISHED, Outcome.FAILED, Outcome.UNRECORDED)


@dataclass(frozen=True, kw_only=True)
class Result:
    """The outcome of a trial.

    Attributes:
        figures: its metrics.
        why: the error message if it failed, else empty.
        folder: its output directory; empty if it has not begun.
        program: a digest of the trial's files and environment flags; empty if the trial cannot be resumed.
        set_aside: digest -> directory, for the trial's unfinished runs with another `program`.
        idle: the run's warning that the --hetero scenario never took effect, if any.
        version: the heturun version that has measured the trial; empty for 0.8.0 and earlier.
        usage_error: the launcher's last line, if its exit status indicates a usage error. It is not stored.
    """

    trial: Trial
    figures: RunMetrics = field(default_factory=RunMetrics)
    why: str = ""
    folder: str = ""
    program: str = ""
    set_aside: Mapping[str, str] = field(default_factory=dict)
    idle: str = ""
    version: str = ""
    usage_error: str = field(default="", compare=False)

    @property
    def is_complete(self) -> bool:
        """Whether the trial has trained to its end."""
        return not self.why and not self.figures.is_unfinished

    @property
    def has_diverged(self) -> bool:
        return DIVERGED in self.why

    @property
    def has_ended(self) -> bool:
        """Whether a resume would train no further."""
        return self.is_complete or self.has_diverged

    def is_final(self, target: Target | None) -> bool:
        """Return whether running the trial again would give no new information."""
        if target is None:
            return self.is_complete
        return self.has_ended and self.outcome(target) is not Outcome.UNRECORDED

    def outcome(self, target: Target) -> Outcome:
        for position, validation in enumerate(self.figures.validations):
            if target.is_met_by(validation.metrics):
                return Outcome.UNRECORDED if self.figures.has_gap_before(position) else Outcome.REACHED
        if self.has_ended:
            return Outcome.UNRECORDED if self.figures.gaps else Outcome.MISSED
        return Outcome.FAILED if self.why else Outcome.UNFINISHED

    @override
    def __str__(self) -> str:
        outcome = self.why or "finished"
        if not self.why and self.figures.samples_per_s:
            outcome = f"{self.figures.samples_per_s:.1f} samples/s"
        return f"{self.trial}, {outcome}" + "".join(
            f"; {note}" for note in (self.idle, self.figures.uncompressed) if note
        )


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """All trials of one command.

    Attributes:
        launcher: heturun's own options; if they were stored, with digests in place of the values of --env.
        steps: the measured steps after the warm-up; 0 if the command says how long a run is.
        target: the --target.
        stops_at_target: whether a trial ends at the first validation that meets the target.
        preset: the flags of the command's --preset.
        results: the trials' results, in the order of the trials.
        waiting: the trials that were asked for, and have no result yet.
        typed: the arguments of the `heturun compare` commands that have asked for trials, without the values of --env.
        has_earlier_defaults: it began in a format before 6, when the scripts ran plain PipeDream by default.
    """

    command: tuple[str, ...] = ()
    launcher: tuple[str, ...] = ()
    warmup: int = 0
    steps: int = 0
    results: tuple[Result, ...] = ()
    waiting: tuple[Trial, ...] = ()
    target: Target | None = None
    stops_at_target: bool = False
    preset: Mapping[str, str] = field(default_factory=dict)
    typed: tuple[tuple[str, ...], ...] = ()
    has_earlier_defaults: bool = False

    @property
    def all_results(self) -> list[Result]:
        """The results, and an empty one for each trial that is waiting."""
        nothing_yet = RunMetrics(is_unfinished=True)
        return [*self.results, *(Result(trial=trial, figures=nothing_yet) for trial in self.waiting)]

    @property
    def is_simulated(self) -> bool:
        return any(result.figures.is_simulated for result in self.results)

    @property
    def as_threads(self) -> bool:
        """Whether all workers of a trial are threads of one process."""
        return flag_values(self.launcher).get("--launcher") == "threads"

    @property
    def has_stopped_a_trial(self) -> bool:
        """Whether --stop-at-target has ended a trial."""
        if not self.stops_at_target or self.target is None:
            return False
        last_validations = [result.figures.validations[-1] for result in self.results if result.figures.validations]
        return any(self.target.is_met_by(validation.metrics) for validation in last_validations)

    def argv(self, trial: Trial, directory: str) -> list[str]:
        """Return the arguments of the `heturun` command that runs `trial` and writes its output to `directory`."""
        flags = list(trial.variant.options)
        if trial.scenario != NO_STRAGGLERS or "--hetero" in {*flag_values(self.command), *self.preset}:
            flags += scenario_options(trial.scenario)
        typed = flag_values([*self.command, *flags])
        flags += self._earlier_defaults(trial.variant, typed)
        if self.steps:
            total = self.warmup + self.steps
            flags += ["--max-steps", str(total)]
            if "--disp-batches" not in typed:
                flags += ["--disp-batches", str(max(1, total // WINDOWS))]
            if uses_api(self.command) and "--epochs" not in typed:
                flags += ["--epochs", str(total)]  # `fit` trains one epoch by default, which may have too few steps
        first_seed = typed.get("--seed") or self.preset.get("--seed") or "0"
        if (self.target is not None or trial.round > 1) and first_seed.isdecimal():  # else the script refuses it
            flags += ["--seed", str(int(first_seed) + trial.round - 1)]
        if self.target is not None and not self.as_threads:  # as threads, a job with several stages cannot save
            flags += ["--checkpoint", f"{directory}/{CHECKPOINT}", "--resume"]
        flags += ["--out", directory, "--runs", f"{directory}/tensorboard", "--metrics", f"{directory}/{METRICS_FILE}"]

        launcher = [*self.launcher, f"--env={TRIAL}=1"]
        if self.target is not None:
            launcher.append(f"--env={TRIAL_TARGET}={self.target}")
            if not self.stops_at_target:
                launcher.append(f"--env={TRIAL_GOES_ON}=1")
        if "--log-dir" in flag_values(launcher):
            launcher += ["--log-dir", f"{directory}/logs"]
        script = find_training_script(self.command, Path())
        start = 0 if script is None else script.position
        own_flags = () if script is None else script.own_flags()
        if script is not None:  # move a variant's --replan flags from the script to the launcher
            words, replan_flags = without_replan_flags([*self.command[: start + 1], *flags])
            flags = words[start + 1 :]
            launcher += replan_flags
        kept = load(COMMAND_FOR_TRIAL)(self.command[start:], flags, directory=directory, own_flags=own_flags)
        return ["run", *with_added_flags(launcher, [*self.command[:start], *kept], flags)]

    def _earlier_defaults(self, variant: Variant, typed: Mapping[str, str | None]) -> list[str]:
        """Return the flags that give a trial the defaults with which a stored comparison has run its other trials."""
        if not self.has_earlier_defaults or self.preset:
            return []
        is_script = find_training_script(self.command, Path()) is not None and not uses_api(self.command)
        default = "pipedream" if is_script and "--microbatches" not in typed else None
        stored = (result.figures.settings.get("pipeline") for result in self.results if result.trial.variant == variant)
        if next(filter(None, stored), typed.get("--pipeline", default)) != "pipedream":
            return []
        flags = ["--pipeline", "pipedream"]
        if "--predict-weights" not in typed:
            flags.append("--no-predict-weights")
        return flags

    def with_result(self, result: Result) -> Comparison:
        """Return a copy with `result` added, replacing an earlier result of the same trial."""
        # a replaced result keeps its position
        results = {earlier.trial: earlier for earlier in self.results} | {result.trial: result}
        return replace(self, results=tuple(results.values())).asking_for(self.waiting)

    def asking_for(self, trials: Sequence[Trial]) -> Comparison:
        """Return a copy whose `waiting` holds the `trials` that have no result."""
        begun = {result.trial for result in self.results}
        return replace(self, waiting=tuple(trial for trial in trials if trial not in begun))

    def typed_as(self, arguments: Sequence[str], trials: Sequence[Trial]) -> Comparison:
        """Return a copy that records a command; it replaces the earlier commands if `trials` covers all results."""
        commands = () if all(result.trial in trials for result in self.results) else self.typed
        return replace(self, typed=tuple(dict.fromkeys([*commands, without_env_values(arguments)])))

    @property
    def rounds(self) -> int:
        return max((result.trial.round for result in self.all_results), default=0)

    def to_values(self) -> dict[str, Any]:
        """Return the content of results.json."""
        results = []
        for result in self.results:
            entry = {name: value for name, value in vars(result).items() if name not in ("trial", "usage_error")}
            results.append({**_trial_values(result.trial), **entry, "figures": vars(result.figures)})
        waiting = list(map(_trial_values, self.waiting))
        values = {"format": RESULTS_FORMAT, **vars(self), "results": results, "waiting": waiting}
        values["launcher"] = with_env_digests(self.launcher)
        return values

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Comparison:
        """Rebuild a comparison from the content of results.json.

        Raises:
            KeyError, TypeError: the values have another structure.
        """
        results = tuple(
            Result(
                trial=_read_trial(entry),
                figures=RunMetrics.from_values(entry["figures"]),
                why=entry["why"],
                folder=entry["folder"],
                program=entry.get("program", ""),
                set_aside=dict(entry.get("set_aside", {})),
                idle=entry.get("idle", ""),
                version=entry.get("version", ""),
            )
            for entry in values["results"]
        )
        commands = {name: tuple(values[name]) for name in ("command", "launcher")}
        target = Target(*values["target"]) if values.get("target") else None
        return cls(
            warmup=values["warmup"],
            steps=values["steps"],
            results=results,
            waiting=tuple(map(_read_trial, values.get("waiting", ()))),
            target=target,
            stops_at_target=values.get("stops_at_target", False),
            preset=values.get("preset", {}),
            typed=tuple(map(tuple, values.get("typed", ()))),
            has_earlier_defaults=values.get("has_earlier_defaults", True),
            **commands,
        )


def _trial_values(trial: Trial) -> dict[str, Any]:
    return {**trial.variant._asdict(), "hetero": trial.scenario, "round": trial.round}


def _read_trial(entry: Mapping[str, Any]) -> Trial:
    return Trial(Variant(entry["label"], tuple(entry["options"])), entry["hetero"], entry["round"])


def plan_trials(variants: Sequence[Variant], scenarios: Sequence[str], rounds: int) -> list[Trial]:
    """Return all trials in the order in which they run."""
    return [
        Trial(variant, scenario, number)
        for number in range(1, rounds + 1)
        for scenario in scenarios or ("",)
        for variant in variants
    ]


def next_trial(trials: Sequence[Trial], comparison: Comparison, failed: Sequence[Trial]) -> Trial | None:
    """Return the interrupted trial, or else the first pending trial; skip all rounds of the trials in `failed`."""
    done = {result.trial for result in comparison.results if result.is_final(comparison.target)}
    interrupted = {result.trial for result in comparison.results if not result.why} - done
    skipped = {trial[:2] for trial in failed}
    left = [trial for trial in trials if trial not in done and trial[:2] not in skipped]
    return min(left, key=lambda trial: trial not in interrupted, default=None)


def resume_comparison(
    stored: Comparison,
    requested: Comparison,
    variants: Sequence[Variant],
    scenarios: Sequence[str] = (),
    *,
    where: str,
) -> Comparison:
    """Return `stored` after checking that `requested` continues it.

    Variants, scenarios and rounds may be added. The launcher's options in `MAY_CHANGE` may change, and so may the
    target, unless trials have stopped at it. If all stored trials have failed or trained nothing, the command may be
    corrected; its trials then begin anew.

    Raises:
        UserError: the command, the options or the meaning of a label differ.
    """
    try:
        _check_continues(stored, requested, variants, where=where)
        _check_scenarios(stored, scenarios, where=where)
    except UserError:
        has_progress = [result.is_complete or result.figures.trained_s for result in stored.results if not result.why]
        if stored.all_results and not any(has_progress):
            return requested
        raise
    return replace(stored, target=requested.target, launcher=requested.launcher)


def _check_continues(stored: Comparison, requested: Comparison, variants: Sequence[Variant], *, where: str) -> None:
    if (stored.target is None) != (requested.target is None):
        kind = "without" if stored.target is None else "with"
        raise UserError(f"--out {where} contains a comparison {kind} --target; delete it, or use another --out")
    for name, option in MUST_MATCH.items():
        if getattr(stored, name) != getattr(requested, name):
            raise UserError(
                f"--out {where} contains a comparison with a different {option}; delete it, or use another --out"
            )
    _check_launcher(stored, requested, where=where)
    if requested.target != stored.target and stored.has_stopped_a_trial:
        raise UserError(
            f"--out {where} contains trials that stopped at {stored.target}; delete the directory, or use another --out"
        )
    known = {result.trial.variant.label: result.trial.variant for result in stored.results}
    for variant in variants:
        if known.get(variant.label, variant) != variant:
            raise UserError(f"--run {variant.label}: {where} has a run of this name with other options; rename yours")


def _check_scenarios(stored: Comparison, scenarios: Sequence[str], *, where: str) -> None:
    known = {scenario_name(result.trial.scenario): result.trial.scenario for result in stored.results}
    for scenario in scenarios:
        name = scenario_name(scenario)
        if known.get(name, scenario) != scenario:
            raise UserError(f"--scenario {name}: {where} has a scenario of this name with other flags; rename yours")


def _check_launcher(stored: Comparison, requested: Comparison, *, where: str) -> None:
    changed = changed_options(stored.launcher, requested.launcher)
    measured = [name for name in changed if name not in MAY_CHANGE]
    if measured:
        raise UserError(
            f"--out {where} has a comparison with different launcher options ({', '.join(measured)}); "
            "pass the same ones as before, or use another --out"
        )
    after_a_kill = [name for name in changed if name in AFTER_A_KILL]
    for result in stored.results:
        if after_a_kill and result.is_complete and _kills_pipelines(result.trial.scenario):
            raise UserError(
                f"--out {where} has results that depend on {', '.join(after_a_kill)}, because the scenario "
                f"{scenario_name(result.trial.scenario)} kills pipelines; pass the same values as before, "
                "or use another --out"
            )


def _kills_pipelines(scenario: str) -> bool:
    hetero = flag_values(scenario_options(scenario)).get("--hetero") or ""
    effects = [effect.partition(":")[0] for effect in hetero.split("+")]
    return any(effect == "away" or NEEDS.get(effect) == "processes" for effect in effects)
