"""The variants of a comparison: translates each --run into training options.

preduce                        --sync preduce
preduce:no-overlap-sync        --sync preduce --no-overlap-sync
hetpipe:staleness=1,wave=2     --sync hetpipe --staleness 1 --wave 2
LABEL: --any --flags           --any --flags
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from pipeline.core.options.flags import option
from pipeline.core.options.hetero_presets import NEEDS, PROFILES
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError
from pipeline.sync.registry import SYNCHRONISERS, canonical_sync_name, sync_option

NO_STRAGGLERS = "0"  # the --hetero value for no stragglers
ALL = "all"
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


def expand_heteros(texts: Sequence[str], *, lacking: Collection[str] = ()) -> list[str]:
    """Expand the --hetero values: `all` is no stragglers plus every preset, and `all:scale=60` speeds them up 60 times.

    `all` skips presets that need something in `lacking` (see `NEEDS`).

        >>> expand_heteros(["all:scale=60"])[:2]
        ['0', 'last_stage:scale=60']
    """
    scenarios: list[str] = []
    named = [name for name in PROFILES if NEEDS.get(name) not in lacking]
    for text in texts:
        name, colon, scale = text.partition(":")
        scenarios += [NO_STRAGGLERS, *(f"{preset}{colon}{scale}" for preset in named)] if name == ALL else [text]
    return list(dict.fromkeys(scenarios))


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
    if canonical_sync_name(name) not in SYNCHRONISERS:
        raise UserError(
            f"--run {text}: choose from {', '.join(SYNCHRONISERS)}, or write 'LABEL: --any --flags'"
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


def hetero_options(hetero: str) -> tuple[str, ...]:
    """Return the training options for a scenario; none for "0", or for "", where the command may set its own."""
    return () if hetero in ("", NO_STRAGGLERS) else ("--hetero", hetero)


def check_variants(variants: Sequence[Variant], heteros: Sequence[str], *, has_target: bool = False) -> None:
    """Check that no --run has an option that compare sets.

    Raises:
        UserError: a run has such an option, or two runs have the same label.
    """
    labels = [variant.label for variant in variants]
    twice = next((label for label in labels if labels.count(label) > 1), None)
    if twice is not None:
        raise UserError(f"--run {twice} was given twice; list it once, and use --rounds to repeat it")
    taken = {name: f"heturun compare sets it; {instead}" for name, instead in SET_HERE.items()}
    if has_target:
        taken["--seed"] = "with --target, the rounds use the seeds 0, 1, ...; remove the option"
    if heteros:
        taken["--hetero"] = "it is also set before --; set it only once"
    for variant in variants:
        variant_flags = _names(variant.options)
        wrong = next((name for name in variant_flags if name in taken), None)
        if wrong is not None:
            raise UserError(f"{wrong} in --run {variant.label}: {taken[wrong]}")


def _names(arguments: Iterable[str]) -> list[str]:
    return [word.partition("=")[0] for word in arguments if word.startswith("--")]
