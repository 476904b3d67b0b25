"""The launcher's options of a comparison: which of them must stay the same, and how --env's values stay secret.

typed             --env HF_TOKEN=hf_abc
in results.json   --env HF_TOKEN=<digest 1a2b3c4d>     so that a change is noticed
shown             --env HF_TOKEN
"""

import hashlib
import os
import re
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

ENV = "--env"
# These options decide when a killed pipeline returns, so they affect only scenarios that kill pipelines.
AFTER_A_KILL = ("--max-restarts", "--min-replicas", "--no-standby")
# These options control how a job starts, ends or recovers; no reported time or sample count depends on them.
MAY_CHANGE = (
    *AFTER_A_KILL,
    "--grace",
    "--timeout",
    "--wait-for-hosts",
    "--log-dir",
    "--require-encryption",
    "--public-address",
    "--identity",
    "--identify",
    "-i",
)
DIGEST = re.compile(r"<digest [0-9a-f]{8}>")
DIGEST_ROUNDS = 200_000  # many PBKDF2 iterations make guessing slow
LEAST_SECRET_LENGTH = 8  # a shorter value, such as 1, may appear in a message by coincidence


class _Variable(NamedTuple):
    """An --env, whose word is at `position` and begins with `prefix`. A forwarded variable has no value."""

    position: int
    prefix: str
    name: str
    value: str | None


def _variables(launcher: Sequence[str]) -> list[_Variable]:
    variables = []
    for position, word in enumerate(launcher):
        if word.startswith(f"{ENV}="):
            prefix = f"{ENV}="
        elif position and launcher[position - 1] == ENV:
            prefix = ""
        else:
            continue
        name, equals, value = word.removeprefix(prefix).partition("=")
        variables.append(_Variable(position, prefix, name, value if equals else None))
    return variables


@cache
def _digest(name: str, value: str) -> str:
    if DIGEST.fullmatch(value):
        return value
    digest = hashlib.pbkdf2_hmac("sha256", os.fsencode(value), os.fsencode(f"heturun {name}"), DIGEST_ROUNDS)
    return f"<digest {digest.hex()[:8]}>"


def with_env_digests(launcher: Sequence[str]) -> tuple[str, ...]:
    """Return the options with a digest in place of each value of --env."""
    words = list(launcher)
    for position, prefix, name, value in _variables(launcher):
        if value is not None:
            words[position] = f"{prefix}{name}={_digest(name, value)}"
    return tuple(words)


def without_env_values(launcher: Sequence[str]) -> tuple[str, ...]:
    """Return the options with only the name of each --env, which then forwards the shell's variable.

    >>> without_env_values(["-w", "4", "--env", "A=1", "--env=B=x=y", "--env", "C"])
    ('-w', '4', '--env', 'A', '--env=B', '--env', 'C')
    """
    words = list(launcher)
    for position, prefix, name, _ in _variables(launcher):
        words[position] = prefix + name
    return tuple(words)


def hide_env_values(text: str, launcher: Sequence[str]) -> str:
    """Return a trial's message with $NAME in place of each value of --env that it quotes."""
    for _, _, name, value in _variables(launcher):
        secret = os.environ.get(name, "") if value is None else value
        if len(secret) >= LEAST_SECRET_LENGTH:
            text = text.replace(secret, f"${name}")
    return text


def changed_options(stored: Sequence[str], requested: Sequence[str]) -> list[str]:
    """Return the names of the options that differ, ignoring their order.

    A forwarded variable may have any value, so `--env NAME` and `--env NAME=VALUE` can take each other's place.

    >>> changed_options("-w 4 --env A=1 --env B=1".split(), "--env=B=2 --env A --grace=9 -w 4".split())
    ['--grace', '--env B']
    """
    old_values = _values(stored)
    new_values = _values(requested)
    changed = [name for name in old_values | new_values if old_values.get(name) != new_values.get(name)]

    old_digests = _digests(stored)
    new_digests = _digests(requested)
    for name in old_digests | new_digests:
        is_in_both = name in old_digests and name in new_digests
        known_digests = {old_digests.get(name), new_digests.get(name)} - {None}
        if not is_in_both or len(known_digests) > 1:
            changed.append(f"{ENV} {name}")
    return changed


def _digests(launcher: Sequence[str]) -> dict[str, str | None]:
    return {variable.name: variable.value for variable in _variables(with_env_digests(launcher))}


def _values(launcher: Sequence[str]) -> dict[str, str]:
    """Return the last value of every option except --env; a switch's value is empty."""
    values = {}
    name = ""
    for word in launcher:
        if word.startswith("--"):
            name, _, value = word.partition("=")
            values[name] = value
        elif word.startswith("-"):
            name = word[:2]
            values[name] = word[2:].removeprefix("=")
        else:
            values[name] = word
    values.pop(ENV, None)
    return values
