"""Check that all hosts run the same heturun, by version number and a hash of the sources.

An agent is compared with the launcher, a training process with the first one that connected. A mismatch is an error at
startup, but only a warning after a restart, because people edit code while a job runs.
"""

import hashlib
import socket
from pathlib import Path

from pipeline.cluster.secure.channel import ControlMessage
from pipeline.core.project_files import TEMPLATES
from pipeline.core.version import VERSION

PACKAGES = ("heturun", "pipeline")
DIGITS = 12


def version_string(root: Path | None = None) -> str:
    """Return the version and source hash, e.g. "0.2.0 (sources 3fa29c1b77aa)". `root` contains the packages."""
    root = Path(__file__).resolve().parents[2] if root is None else root
    digest = hashlib.sha256()
    for path in sorted(path for package in PACKAGES for path in (root / package).rglob("*.py")):
        if path.is_relative_to(root / TEMPLATES):  # only a wheel has the templates, and it must match its checkout
            continue
        data = path.read_bytes().replace(b"\r\n", b"\n")  # Git on Windows checks files out with CRLF
        digest.update(f"{path.relative_to(root).as_posix()} {len(data)}\n".encode() + data)
    return f"{VERSION} (sources {digest.hexdigest()[:DIGITS]})"


def version_info() -> ControlMessage:
    """Return the host and version fields of a hello message."""
    return {"host": socket.gethostname(), "edition": version_string()}


class VersionChecker:
    """Compares hello messages with the launcher's version (agents) or with the first process's (processes)."""

    def __init__(self, launcher: ControlMessage) -> None:
        self._launcher = launcher
        self._first: ControlMessage | None = None

    def mismatch(self, hello: ControlMessage) -> str | None:
        """Return a line that names both hosts and their versions, or None if the versions match."""
        if hello["type"] == "agent":
            known = self._launcher
        else:
            known = self._first = self._first or hello
        here = known.get("edition")
        there = hello.get("edition")
        if here == there:
            return None
        return (
            f"{hello.get('host', 'a host')} has heturun {there or 'without a version'}, but {known['host']} has "
            f"{here}; install the same version on every host"
        )
