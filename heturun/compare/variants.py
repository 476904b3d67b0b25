"""What is compared: the options that each --run of a command line stands for.

preduce                        --sync preduce
preduce:overlap-sync           --sync preduce --overlap-sync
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
from pipeline.sync.registry import STORE_OPTIONS, SWITCHES, SYNCHRONISERS, canonical_sync_name, sync_option

EVEN = "0"  # the --hetero that slows nobody
ALL = "all"
SET_HERE = {
    "--out": "give it before --",
    "--runs": "it goes into --out",
    "--metrics": "it goes into --out",
    "--max-steps": "give --warmup and --steps before --",
}


class Variant(NamedTuple):
    """A way to train: what it is called, and the options that make it."""

    label: str
    options: tuple[str, ...]


def parse_variants(texts: Sequence[str], command: Sequence[str] = ()) -> list[Variant]:
    """What all --run stand for; `all` is every synchroniser, with what it needs beside it and `command` does not say.

    Raises:
        UserError: as `parse_variant`.
    """
    found: list[Variant] = []
    for text in texts:
        found += _everybody(command) if text == ALL else [parse_variant(text)]
    return found


def _everybody(command: Sequence[str]) -> list[Variant]:
    given = _names(command)
    everybody = [(name, sync.beside) for name, sync in SYNCHRONISERS.items()]
    return [
        Variant(name, ("--sync", name, *(() if beside[:1] and beside[0] in given else beside)))
        for name, beside in everybody
    ]


def expand_heteros(texts: Sequence[str], *, lacking: Collection[str] = ()) -> list[str]:
    """All --hetero; `all` is even machines and every profile that comes with heturun, `all:scale=60` at that pace.

    lacking: what the job has not, of `NEEDS`; `all` leaves out what would need it.

    >>> expand_heteros(["all:scale=60"])[:2]
    ['0', 'last_stage:scale=60']
    """
    found: list[str] = []
    named = [name for name in PROFILES if NEEDS.get(name) not in lacking]
    for text in texts:
        name, colon, scale = text.partition(":")
        found += [EVEN, *(f"{each}{colon}{scale}" for each in named)] if name == ALL else [text]
    return list(dict.fromkeys(found))


def parse_variant(text: str) -> Variant:
    """What a --run stands for.

    >>> parse_variant("local-sgd:local-steps=8,partition=4,4").options
    ('--sync', 'local_sgd', '--local-steps', '8', '--partition', '4,4')

    Raises:
        UserError: no synchroniser has this name, or the quotes do not match.
    """
    label, colon, flags = text.partition(": ")
    if colon:
        return Variant(label.strip(), _words(text, flags))
    name, _, rest = text.partition(":")
    if canonical_sync_name(name) not in SYNCHRONISERS:
        raise UserError(
            f"--run {text}: choose from {', '.join(SYNCHRONISERS)}, or write 'LABEL: --any --flags'"
            f"{did_you_mean(canonical_sync_name(name), SYNCHRONISERS)}"
        )
    words = ["--sync", sync_option(name)]
    for part in re.split(r",(?=[a-z])", rest) if rest else ():  # a comma inside a value stands before a number
        field, equals, value = part.partition("=")
        words += [option(field), value] if equals else [option(field)]
    return Variant(text, tuple(words))


def _words(text: str, flags: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(flags))
    except ValueError as error:
        raise UserError(f"--run {text}: {error}") from None


def hetero_options(hetero: str) -> tuple[str, ...]:
    """What slows the machines down; nothing does where it is 0, or "" (then the command itself may say)."""
    return () if hetero in ("", EVEN) else ("--hetero", hetero)


def hetero_label(hetero: str) -> str:
    """A --hetero in words."""
    return "even machines" if hetero == EVEN else hetero


def check_variants(variants: Sequence[Variant], heteros: Sequence[str], command: Sequence[str]) -> None:
    """Every option has one who gives it: compare itself, --run, --hetero, or the command behind `--`.

    Raises:
        UserError: two give the same one, or two runs have the same name.
    """
    labels = [each.label for each in variants]
    twice = next((label for label in labels if labels.count(label) > 1), None)
    if twice is not None:
        raise UserError(f"--run {twice} was given twice; one run is enough, --rounds repeats it")
    taken = {name: f"heturun compare sets it; {instead}" for name, instead in SET_HERE.items()}
    if heteros:
        taken["--hetero"] = "it stands before --, too; give it once"
    for each in variants:
        given = _names(each.options)
        wrong = next((name for name in given if name in taken), None)
        if wrong is not None:
            raise UserError(f"{wrong} in --run {each.label}: {taken[wrong]}")
    for each in variants:
        taken |= dict.fromkeys(_with_rivals(_names(each.options)), f"--run {each.label} gives it, too; give it once")
    wrong = next((name for name in _names(command) if name in taken), None)
    if wrong is not None:
        raise UserError(f"{wrong} behind --: {taken[wrong]}")


def _names(words: Iterable[str]) -> list[str]:
    return [word.partition("=")[0] for word in words if word.startswith("--")]


def _with_rivals(names: Sequence[str]) -> list[str]:
    """These options and, where one of them chooses the synchroniser, all others that do."""
    choosing = ["--sync", *STORE_OPTIONS, *map(option, SWITCHES)]
    return [*names, *(choosing if any(name in choosing for name in names) else ())]
