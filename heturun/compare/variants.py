"""The variants of a comparison: translates each --run into training options.

preduce                        --sync preduce
preduce:no-overlap-sync        --sync preduce --no-overlap-sync
hetpipe:staleness=1,wave=2     --sync hetpipe --staleness 1 --wave 2
mine.py:Ring:accumulate=2      --sync mine.py:Ring --accumulate 2
LABEL: --any --flags           --any --flags
"""

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from heturun.compare.scenarios import ALL, scenario_name, scenario_options
from pipeline.core.options.flags import option
from pipeline.core.plugins import PLUGIN_SYNTAX, is_plugin, split_plugin
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError
from pipeline.sync.registry import CORE, SYNCHRONISERS, canonical_sync_name, sync_option

SET_HERE = {
    "--out": "put it before --",
    "--runs": "its output is written under --out",
    "--metrics": "its output is written under --out",
    "--max-steps": "put --warmup and --steps before --",
}


class Variant(NamedTuple):
    """One training configuration to compare: its label and its options."""

    label: str
    options: tuple[str, ...]


def parse_variants(texts: Sequence[str], command: Sequence[str] = ()) -> list[Variant]:
    """Parse all --run values. `all` expands to every synchroniser, with the options it needs that `command` lacks.

    Raises:
        UserError: as `parse_variant`.
    """
    variants: list[Variant] = []
    for text in texts:
        variants += _all_synchronisers(command) if text == ALL else [parse_variant(text)]
    return variants


def _all_synchronisers(command: Sequence[str]) -> list[Variant]:
    command_flags = _names(command)
    variants = []
    for name, entry in SYNCHRONISERS.items():
        recommended = entry.recommended_flags
        if recommended and recommended[0] in command_flags:  # the command has its own value
            recommended = ()
        variants.append(Variant(name, ("--sync", name, *recommended)))
    return variants


def parse_variant(text: str) -> Variant:
    """Parse one --run value.

    >>> parse_variant("local-sgd:local-steps=8,partition=4,4").options
    ('--sync', 'local_sgd', '--local-steps', '8', '--partition', '4,4')

    Raises:
        UserError: no synchroniser has this name, or the quotes do not match.
    """
    label, colon, flags = text.partition(": ")
    if colon:
        return Variant(label.strip(), _split_flags(text, flags))
    name, _, rest = text.partition(":")
    if is_plugin(text):
        file, plugin, rest = split_plugin(text)
        name = f"{file}:{plugin}"
    elif canonical_sync_name(name) not in SYNCHRONISERS:
        raise UserError(
            f"--run {text}: choose from {', '.join(dict.fromkeys((*CORE, *SYNCHRONISERS)))}, or write {PLUGIN_SYNTAX} "
            "or 'LABEL: --any --flags'"
            f"{did_you_mean(canonical_sync_name(name), SYNCHRONISERS)}"
        )
    arguments = ["--sync", sync_option(name)]
    if rest:
        for part in re.split(r",(?=[a-z])", rest):  # a comma within a value is followed by a digit
            field, equals, value = part.partition("=")
            arguments += [option(field), value] if equals else [option(field)]
    return Variant(text, tuple(arguments))


def _split_flags(text: str, flags: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(flags))
    except ValueError as error:
        raise UserError(f"--run {text}: {error}") from None


def check_variants(variants: Sequence[Variant], scenarios: Sequence[str], *, has_target: bool = False) -> None:
    """Check the labels, and that each flag is set by only one of a run, a scenario and compare itself.

    Raises:
        UserError: a label or a flag is given twice.
    """
    twice = _repeated([variant.label for variant in variants])
    if twice is not None:
        raise UserError(f"--run {twice} was given twice; list it once, and use --rounds to repeat it")
    twice = _repeated([scenario_name(scenario) for scenario in dict.fromkeys(scenarios)])
    if twice is not None:
        raise UserError(f"two scenarios have the label {twice}; rename one of them")
    taken = {name: f"heturun compare sets it; {instead}" for name, instead in SET_HERE.items()}
    if has_target:
        taken["--seed"] = "with --target, the runs of a round share its seed; set the first seed in the command"
    of_scenarios = {}
    for scenario in scenarios:
        name = scenario_name(scenario)
        _check_flags(f"--scenario {name}", scenario_options(scenario), taken)
        for flag in _names(scenario_options(scenario)):
            of_scenarios[flag] = f"scenario {name} sets it too; set it in the runs or in the scenarios"
    for variant in variants:
        _check_flags(f"--run {variant.label}", variant.options, taken | of_scenarios)


def _repeated(labels: Sequence[str]) -> str | None:
    return next((label for label in labels if labels.count(label) > 1), None)


def _check_flags(given: str, options: Sequence[str], taken: Mapping[str, str]) -> None:
    """Raise `UserError` if `options` have a flag of `taken`, which maps it to the reason."""
    for name in _names(options):
        if name in taken:
            raise UserError(f"{name} in {given}: {taken[name]}")


def _names(arguments: Iterable[str]) -> list[str]:
    return [word.partition("=")[0] for word in arguments if word.startswith("--")]
