"""What a site has set for NCCL, in the environment or in NCCL's configuration files. Does not import torch.

A file never overrides a variable, so a variable that heturun sets would hide the site's value. The syntax follows
NCCL's `src/misc/param.cc`: a line is NAME=VALUE, without any spaces around the name.
"""

import os
import pwd
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

FILE_NAMES = ("nccl.conf", "rccl.conf")  # AMD's RCCL reads rccl.conf, with the same variables
SYSTEM_DIRECTORY = Path("/etc")


def is_configured(name: str, environment: Mapping[str, str]) -> bool:
    """Return whether the environment or one of NCCL's files gives the variable `name` a value."""
    if name in environment:
        return True
    for path in _files(environment):
        with suppress(OSError):  # NCCL also skips a file that it cannot read
            if any(line.startswith(f"{name}=") for line in path.read_text(errors="replace").splitlines()):
                return True
    return False


def _files(environment: Mapping[str, str]) -> list[Path]:
    """Return NCCL_CONF_FILE, or else the user's file, and then the system's."""
    system_files = [SYSTEM_DIRECTORY / name for name in FILE_NAMES]
    if environment.get("NCCL_CONF_FILE"):
        return [Path(environment["NCCL_CONF_FILE"]), *system_files]
    homes = [environment.get("HOME")]
    with suppress(KeyError):  # in a container, the user may have no passwd entry
        homes.append(pwd.getpwuid(os.getuid()).pw_dir)  # where earlier releases of NCCL look
    user_files = [Path(home, f".{name}") for home in homes if home for name in FILE_NAMES]
    return [*user_files, *system_files]
