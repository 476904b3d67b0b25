"""A record of a host's program when it last agreed with its job, stored in the host's state directory."""

import hashlib
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.core.plugins import plugin_files
from pipeline.replan.program_digest import NoDigest, program_digest, users_files

FILE = "compared.json"


class Program(NamedTuple):
    """A process's code.

    Attributes:
        digest: the digest of all that decides what the model and loss compute; None if there is no such digest.
        sources: the hash of each of the user's modules and plug-ins, by its path.
    """

    digest: str | None
    sources: dict[str, str]

    @staticmethod
    def of(objects: Any) -> Program:
        """Describe this process, whose computation depends on these objects."""
        sources = {}
        for file in (*users_files(), *plugin_files()):
            with suppress(OSError):  # a file name such as "<string>"
                sources[os.path.abspath(file)] = hashlib.sha256(Path(file).read_bytes()).hexdigest()
        try:
            return Program(program_digest(objects), sources)
        except NoDigest:
            return Program(None, sources)

    def computes_as(self, earlier: Program) -> bool:
        """Return whether this program is certain to compute the same as `earlier`."""
        return self.digest is not None and self.digest == earlier.digest and not self.edited_since(earlier)

    def edited_since(self, earlier: Program) -> list[str]:
        """Return the names of the files that have changed."""
        paths = [path for path, content in self.sources.items() if earlier.sources.get(path, content) != content]
        return [os.path.basename(path) for path in paths]


def read_program(directory: Path, job_identity: str) -> Program:
    """Return the program that last agreed with this identity; if there is none, a program that matches no other."""
    with suppress(OSError, KeyError, TypeError, ValueError):
        values = json.loads((directory / FILE).read_text())
        if values["job"] == _hash(job_identity):
            return Program(values["digest"], dict(values["sources"]))
    return Program(None, {})


def write_program(directory: Path, job_identity: str, program: Program) -> None:
    """Record that a program agrees with this identity."""
    with suppress(OSError):  # on a full disk, the next attempt compares everything
        (directory / FILE).write_text(json.dumps({"job": _hash(job_identity), **program._asdict()}))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
