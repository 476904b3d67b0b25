"""Tokens, keys and passwords in a command line, which stay out of the files and pages that people share.

    typed    python3 train.py --hub_token hf_abc wandb.api_key=123 --data https://me:pw@host/set
    shown    python3 train.py --hub_token *** wandb.api_key=*** --data https://***@host/set

A secret is recognised by its form, or by its name as an option, an HTTP header, a JSON key or a URL's parameter.
"""

import os
import re
import stat
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

MASK = "***"
_VARIABLE_NAME = re.compile(r"TOKEN(?!IZER)|SECRET|PASS(WORD|WD|PHRASE)|CREDENTIAL|AUTH|KEY", re.IGNORECASE)
_NAME = r"[-+\w.]{,64}(token|key|secret|pass(word|wd|phrase)|credentials?|auth(orization)?|cookie)"
_OPTION_NAME = re.compile(_NAME, re.IGNORECASE)
_SCHEME = r"(Bearer|Basic|Token)\s+"  # precedes the secret in an Authorization header
# A tokenizer's special token, as in --eos_token.
_SPECIAL_TOKEN = re.compile(r"(^|[-_.])(bos|eos|pad|unk|sep|cls|mask)[-_]token$")
_SECRET_FORMS = tuple(
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        r"://(?P<secret>[^/\s]+)@",  # a URL's login
        r"\b(?P<secret>hf_[a-z0-9]{30,})",  # a token of Hugging Face
        rf"[?&;#](?P<name>{_NAME}|[-\w]*sig(nature)?)=(?P<secret>[^&;#\s\"']+)",  # a parameter of a URL
        # A value in JSON or in a Python dict. In a shell's command line, its quotes may be escaped.
        rf"(?P<name>{_NAME})\\*[\"']\s*:\s*(?P<quote>\\*[\"'])({_SCHEME})?(?P<secret>(\\.|[^\\])*?)(?P=quote)",
        # A header, or a value in YAML's flow style.
        rf"(^|[=,{{\"'])\s*(?P<name>{_NAME}):\s*({_SCHEME})?(?P<secret>[^\s,}}\"'\\]+)",
        r"\bBearer\s+(?P<secret>[-\w.~+/=]{8,})",
    )
)
_SWITCH_VALUES = ("", "true", "false")  # as in --use_auth_token True
_ORDINARY_WORD = re.compile(r".{,7}|[A-Za-z]{,15}")  # may appear in a message by coincidence, like --text_key's value


def is_credential(name: str, value: str) -> bool:
    """Return whether an environment variable seems to hold a secret."""
    return bool(_VARIABLE_NAME.search(name) or secrets_in([value]))


def without_secrets(command: Sequence[str]) -> list[str]:
    """Return a command with `MASK` in place of each secret.

    >>> without_secrets(["train.py", "--hub_token", "hf_abc", "--api-key=123", "--max_new_tokens", "8"])
    ['train.py', '--hub_token', '***', '--api-key=***', '--max_new_tokens', '8']
    """
    return _replace_all(command, lambda secret: MASK)


def secrets_in(command: Sequence[str]) -> list[str]:
    """Return the secrets of a command."""
    found = []

    def note(secret: str) -> str:
        found.append(secret.strip("'\""))
        return secret

    _replace_all(command, note)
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


def _replace_all(words: Sequence[str], replace: Callable[[str], str]) -> list[str]:
    return _replace_secrets([_replace_forms(word, replace) for word in words], replace)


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
        result.append(word)
    return result


def _replace_forms(word: str, replace: Callable[[str], str]) -> str:
    """Replace the secrets inside a word, such as a URL, a header or a text in JSON."""

    def replaced(match: re.Match[str]) -> str:
        name = match.groupdict().get("name") or ""
        if _SPECIAL_TOKEN.search(name) or match["secret"].lower() in _SWITCH_VALUES:
            return match[0]
        start, end = match.span("secret")
        return f"{match.string[match.start() : start]}{replace(match['secret'])}{match.string[end : match.end()]}"

    for form in _SECRET_FORMS:
        word = form.sub(replaced, word)
    return word


def _is_secret(name: str, value: str) -> bool:
    name = name.lstrip("'\"")
    is_switch = value.lower() in _SWITCH_VALUES
    return bool(_OPTION_NAME.fullmatch(name)) and not _SPECIAL_TOKEN.search(name) and not is_switch
