"""The key file that admits hosts to a job: 32 random bytes in hexadecimal, alone or in an invitation.

Each attempt has a further key, which travels over the connections that the job's key protects.
"""

import json
import os
import re
import secrets
import sys
from contextlib import suppress
from pathlib import Path

from pipeline.errors import UserError

KEY_BYTES = 32
MAX_FILE_BYTES = 1 << 16
INVITATION = re.compile(r"heturun-invite/(?P<address>[^/]{3,300})/(?P<key>[0-9a-fA-F]{64})")  # matches `squeezed` text


def write_key(path: Path, key: bytes, *, is_new: bool = False) -> None:
    write_secret(path, key.hex(), option="--key-file", is_new=is_new)


def write_secret(path: Path, text: str, *, option: str, is_new: bool = False) -> None:
    """Write a file with mode 0600, atomically, so that a host may poll for it.

    Raises:
        UserError: the file cannot be written, or it `is_new` and another process has created it meanwhile.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(f"{text}\n")
            file.flush()
            os.fsync(file.fileno())
        if not is_new or not _link(temporary, path):
            os.replace(temporary, path)
    except FileExistsError:
        raise UserError(f"{option} {path}: another job has just created it; use one file per experiment") from None
    except OSError as error:
        raise UserError(f"{option} {path}: cannot be written ({error.strerror}); use another path") from None
    finally:
        with suppress(OSError):  # the temporary file has been renamed, or was never created
            temporary.unlink()


def _link(source: Path, target: Path) -> bool:
    """Create a hard link; return False on a file system that has none. Raises `FileExistsError`."""
    try:
        os.link(source, target)
    except OSError:
        if os.path.lexists(target):
            raise FileExistsError(target) from None
        return False
    return True


def read_key(path: Path, *, remedy: str, option: str = "--key-file") -> bytes:
    """Return the key in a file, with a warning if other users can read it.

    Raises:
        UserError: the file cannot be read, or holds something else.
    """
    text = read_secret(path, option=option, remedy=remedy).strip()
    invitation = INVITATION.search(squeezed(text))
    if invitation is not None:
        text = invitation["key"]
    if len(text) != 2 * KEY_BYTES or re.fullmatch("[0-9a-fA-F]+", text) is None:
        expected = f"a key of {2 * KEY_BYTES} hexadecimal digits, or an invitation"
        raise UserError(f"{option} {path}: expected {expected}; {remedy}")
    if path.stat().st_mode & 0o077:
        print(f"heturun: warning: other users can read the key in {path}; chmod 600 it", file=sys.stderr)
    return bytes.fromhex(text)


def read_secret(path: Path, *, option: str, remedy: str) -> str:
    """Return the text of a key file or an invitation; raises `UserError` if it cannot be read."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES)
    except OSError as error:
        raise UserError(f"{option} {path}: cannot be read ({error.strerror}); {remedy}") from None
    return content.decode(json.detect_encoding(content), errors="replace")


def squeezed(text: str) -> str:
    """Return text without what pasting may add: white space, invisible characters and the ">" of quoted email."""
    return "".join(character for character in text if character.isprintable() and character not in " >")
