"""The job's record next to the key file, for a launcher whose host has lost its disk."""

from collections.abc import Callable
from pathlib import Path

from heturun.replan.host import stored_job
from heturun.replan.host.stored_job import StoredJob
from pipeline.errors import UserError


class KeyRecord:
    """The record file of the key with this `digest`; a job without a key file has no record. `note` prints a line."""

    def __init__(self, key_file: Path | None, digest: str, note: Callable[[str], object]) -> None:
        self._path = None
        if key_file is not None:
            self._path = stored_job.record_beside(key_file)
        self._digest = digest
        self._note = note
        self._has_failed = False

    def read(self) -> StoredJob | None:
        if self._path is None:
            return None
        return stored_job.read_record(self._path, self._digest)

    def write(self, job: StoredJob) -> None:
        """Record a job once it has saved. The first failure gets a warning."""
        if self._path is None or not job.saved:
            return
        try:
            stored_job.write_record(self._path, job, self._digest)
        except UserError as error:
            if not self._has_failed:
                self._note(
                    f"warning: {error}; if this host loses its disk, start the other hosts before a new launcher"
                )
            self._has_failed = True

    def remove(self, job: StoredJob) -> None:
        if self._path is not None:
            stored_job.remove_record(self._path, self._digest, job.run)
