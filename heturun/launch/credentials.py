"""Tokens, keys and passwords in a command line, which stay out of the files and pages that people share.

    typed    python3 train.py --hub_token hf_abc wandb.api_key=123 --data https://me:pw@host/set
    shown    python3 train.py --hub_token *** wandb.api_key=*** --data https://***@host/set

A secret is recognised by the name of its option, or by its form.
"""

from __future__ import annotations

import os
import re
import stat
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

MASK = "***"
_VARIABLE_NAME = re.compile(r"TOKEN(?!IZER)|SECRET|PASS(WORD|WD|PHRASE)|CREDENTIAL|AUTH|KEY", re.IGNORECASE)
_OPTION_NAME = re.compile(r"[-+\w.]*(token|key|secret|pass(word|wd|phrase)|credentials?|auth)", re.IGNORECASE)
# A tokenizer's special token, as in --eos_token.
_SPECIAL_TOKEN = re.compile(r"(^|[-_.])(bos|eos|pad|unk|sep|cls|mask)[-_]token$")
_SECRET_FORM = re.compile(r"(?<=://)[^/\s]+(?=@)|\bhf_[A-Za-z0-9]{30,}")  # a URL's login, a token of Hugging Face
_ORDINARY_WORD = re.compile(r".{,7}|[A-Za-z]{,15}")  # may appear in a message by coincidence, like --text_key's value


def is_credential(name: str, value: str) -> bool:
    """Return whether an environment variable seems to hold a secret."""
    return bool(_VARIABLE_NAME.search(name) or _SECRET_FORM.search(value))


def without_secrets(command: Sequence[str]) -> list[str]:
    """Return a command with `MASK` in place of each secret.

    >>> without_secrets(["train.py", "--hub_token", "hf_abc", "--api-key=123", "--max_new_tokens", "8"])
    ['train.py', '--hub_token', '***', '--api-key=***', '--max_new_tokens', '8']
    """
    return _replace_secrets(command, lambda secret: MASK)


def secrets_in(command: Sequence[str]) -> list[str]:
    """Return the secrets of a command."""
    found = []

    def note(secret: str) -> str:
        found.append(secret.strip("'\""))
        return secret

    _replace_secrets(command, note)
    return found


def hide_secrets(text: str, secrets: Sequence[str]) -> str:
    """Return a message with `MASK` in place of each of these secrets that it quotes."""
    for secret in sorted(secrets, key=len, reverse=True):  # one secret may contain another
        if not _ORDINARY_WORD.fullmatch(secret):
            text = text.replace(secret, MASK)
    return text


def protect_printed_job(command: Sequence[str], variables: Mapping[str, str]) -> None:
    """If a job that is about to be printed has a secret, let only its owner read the file that stdout goes to."""
    if not secrets_in(command) and not any(is_credential(name, value) for name, value in variables.items()):
        return
    with suppress(OSError, ValueError):  # stdout has no descriptor, or belongs to another user
        mode = os.fstat(sys.stdout.fileno()).st_mode
        if stat.S_ISREG(mode):
            os.fchmod(sys.stdout.fileno(), mode & stat.S_IRWXU)


def _replace_secrets(words: Sequence[str], replace: Callable[[str], str]) -> list[str]:
    result = []
    for previous, word in zip(["", *words], words, strict=False):
        name, equals, value = word.partition("=")
        if previous.startswith("-") and not word.startswith("--") and _is_secret(previous, word):
            word = replace(word)
        elif equals and _is_secret(name, value):
            word = f"{name}={replace(value)}"
        elif " " in word:  # a shell's command line, or a list of flags
            word = " ".join(_replace_secrets(word.split(" "), replace))
        elif "=" in value:  # as in --env=HF_TOKEN=abc
            word = f"{name}={_replace_secrets([value], replace)[0]}"
        else:
            word = _SECRET_FORM.sub(lambda match: replace(match[0]), word)
        result.append(word)
    return result


def _is_secret(name: str, value: str) -> bool:
    name = name.lstrip("'\"")
    is_switch = value.lower() in ("", "true", "false")  # as in --use_auth_token True
    return bool(_OPTION_NAME.fullmatch(name)) and not _SPECIAL_TOKEN.search(name) and not is_switch
