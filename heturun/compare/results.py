"""Trials of a comparison: which there are, in which order, and what came out of each, as results.json keeps it.

round 1    allreduce  preduce  adpsgd    without --hetero     a moment in which the machine is busy
           allreduce  preduce  adpsgd    --hetero slow:...    falls on all, not on one
round 2    allreduce  preduce  adpsgd    ...
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from heturun.compare.metrics import RunMetrics
from heturun.compare.variants import Variant, hetero_label, hetero_options
from heturun.launch.process_plan import value_of
from pipeline.errors import UserError

MUST_STAY = {
    "command": "command behind --",
    "launcher": "launcher's options",
    "warmup": "--warmup",
    "steps": "--steps",
}
RESULTS_FORMAT = 1
WINDOWS = 25  # speed lines of a run: so fine are the warm-up's end, and the loss over time


class Trial(NamedTuple):
    """One contender under one --hetero, in one round (from 1)."""

    variant: Variant
    hetero: str
    round: int

    def __str__(self) -> str:
        where = f", {hetero_label(self.hetero)}" if self.hetero else ""
        return f"round {self.round}{where}: {self.variant.label}"


@dataclass(frozen=True, kw_only=True)
class Result:
    """What came out of a trial: figures, or `why` there are none. `folder`: where its output lies.

    idle: what the run says of a --hetero of which it has seen nothing.
    """

    trial: Trial
    figures: RunMetrics = field(default_factory=RunMetrics)
    why: str = ""
    folder: str = ""
    idle: str = ""

    def __str__(self) -> str:
        told = self.why or f"{self.figures.samples_per_s:.1f} samples/s"
        return f"{self.trial}, {told}" + (f"; {self.idle}" if self.idle else "")


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """Trials of one command. `launcher`: heturun's own options; `results` are in the order of the trials."""

    command: tuple[str, ...] = ()
    launcher: tuple[str, ...] = ()
    warmup: int = 0
    steps: int = 0
    results: tuple[Result, ...] = ()

    @property
    def as_threads(self) -> bool:
        """Whether all workers of a trial are threads of one process."""
        return value_of(self.launcher, "--launcher") == "threads"

    def words(self, trial: Trial, folder: str) -> list[str]:
        """The words behind `heturun` that carry a trial out and leave everything in `folder`."""
        total = self.warmup + self.steps
        places = ("--out", folder, "--runs", f"{folder}/tensorboard", "--metrics", f"{folder}/metrics.jsonl")
        lines = () if "--disp-batches" in self.command else ("--disp-batches", str(max(1, total // WINDOWS)))
        options = (*trial.variant.options, *hetero_options(trial.hetero), "--max-steps", str(total), *lines)
        return ["run", *self.launcher, "--", *self.command, *options, *places]

    def with_result(self, result: Result) -> Comparison:
        """With this result, instead of an earlier one of the same trial."""
        results = {each.trial: each for each in self.results} | {result.trial: result}  # which keeps its place
        return replace(self, results=tuple(results.values()))

    def to_values(self) -> dict[str, Any]:
        """As JSON-able values."""
        results = [
            {**each.trial.variant._asdict(), "hetero": each.trial.hetero, "round": each.trial.round,
             "why": each.why, "folder": each.folder, "idle": each.idle, "figures": vars(each.figures)}
            for each in self.results
        ]  # fmt: skip
        return {"format": RESULTS_FORMAT, **vars(self), "results": results}

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Comparison:
        """The inverse of `to_values`, after a journey as JSON.

        Raises:
            KeyError, TypeError: it is something else.
        """
        results = tuple(
            Result(
                trial=Trial(Variant(each["label"], tuple(each["options"])), each["hetero"], each["round"]),
                figures=RunMetrics.from_values(each["figures"]),
                why=each["why"],
                folder=each["folder"],
                idle=each.get("idle", ""),
            )
            for each in values["results"]
        )
        words = {name: tuple(values[name]) for name in ("command", "launcher")}
        return cls(warmup=values["warmup"], steps=values["steps"], results=results, **words)


def plan_trials(variants: Sequence[Variant], heteros: Sequence[str], rounds: int) -> list[Trial]:
    """All trials in their order."""
    return [
        Trial(variant, hetero, number)
        for number in range(1, rounds + 1)
        for hetero in heteros or ("",)
        for variant in variants
    ]


def next_trial(trials: Sequence[Trial], comparison: Comparison, failed: Sequence[Trial]) -> Trial | None:
    """The first one that has no figures yet; what has failed since this start is left alone, in every round."""
    done = {result.trial for result in comparison.results if not result.why}
    hopeless = {trial[:2] for trial in failed}
    return next((trial for trial in trials if trial not in done and trial[:2] not in hopeless), None)


def resume_comparison(begun: Comparison, asked: Comparison, variants: Sequence[Variant], *, where: str) -> Comparison:
    """The comparison that was begun, if this is the same one; runs, conditions and rounds may have been added.

    Raises:
        UserError: it is another one.
    """
    for name, given in MUST_STAY.items():
        if getattr(begun, name) != getattr(asked, name):
            raise UserError(f"--out {where} has a comparison with another {given}; give another --out, or remove it")
    known = {result.trial.variant.label: result.trial.variant for result in begun.results}
    for each in variants:
        if known.get(each.label, each) != each:
            raise UserError(f"--run {each.label}: in {where} it stands for other options; give it another name")
    return begun
