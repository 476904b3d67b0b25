"""The key file that admits hosts to a job: 32 random bytes in hexadecimal."""

from __future__ import annotations

import os
import re
import secrets
import sys
from contextlib import suppress
from pathlib import Path

from pipeline.core.io.text_files import encoding_of
from pipeline.errors import UserError

KEY_BYTES = 32
MAX_FILE_BYTES = 4096


def write_key(path: Path, key: bytes) -> None:
    """Write a key file with mode 0600. It appears whole, so that a host may poll for it."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(f"{key.hex()}\n")
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except OSError as error:
        with suppress(OSError):  # it was never created
            temporary.unlink()
        raise UserError(f"--key-file {path}: cannot be written ({error.strerror}); give another path") from None


def read_key(path: Path, *, remedy: str, option: str = "--key-file") -> bytes:
    """Return the key in a file, with a warning if other users can read it.

    Raises:
        UserError: the file cannot be read, or holds something else.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES)
            mode = os.fstat(file.fileno()).st_mode
    except OSError as error:
        raise UserError(f"{option} {path}: cannot be read ({error.strerror}); {remedy}") from None
    text = content.decode(encoding_of(content), errors="replace").strip()
    if len(text) != 2 * KEY_BYTES or re.fullmatch("[0-9a-fA-F]+", text) is None:
        raise UserError(f"{option} {path}: expected a key of {2 * KEY_BYTES} hexadecimal digits; {remedy}")
    if mode & 0o077:
        print(f"heturun: warning: other users can read the key in {path}; chmod 600 it", file=sys.stderr)
    return bytes.fromhex(text)
