"""Put a job with --replan that a release has stopped where that release would have left it on this host."""

from __future__ import annotations

import json
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

RELEASES = Path(__file__).parent
RELEASE = RELEASES / "7a7ab9a0"


class StoppedJob(NamedTuple):
    """The job `HETURUN_ARGS='--placement 2x1 --microbatches 2' heturun -w 2 --replan python3 lora_script.py KIND`.

    Those of releases 7ddd3acf and adca23ca also have --relay. That of 4f0b6f8c has --invite, whose file is `key_file`.

    Attributes:
        state: its host's state directory, whose parent is the job's TMPDIR.
        step: that of its snapshot.
    """

    key_file: Path
    state: Path
    step: int


@contextmanager
def stopped_job(kind: str, directory: Path, release: str = "7a7ab9a0") -> Iterator[StoppedJob]:
    """Copy the job of `kind`, "fit" or "trainer", to `directory`, with the permissions that git does not keep."""
    fixture = RELEASES / release / f"stopped_{kind}"
    (stored_state,) = (fixture / "tmp").iterdir()
    job_name = stored_state.name.split(".")[2]
    state = directory / "tmp" / f"heturun.{os.getuid()}.{job_name}.{socket.gethostname()}.1"
    shutil.copytree(stored_state, state)
    state.chmod(0o700)
    (state / "job.key").chmod(0o600)
    key_file = Path(shutil.copy(fixture / "job.key", directory))
    key_file.chmod(0o600)
    (snapshot,) = state.glob("snapshots/attempt-*")
    step = int(snapshot.name.split(".")[1].removeprefix("step-"))
    if release != "7a7ab9a0":  # these records have no address that a launcher could call
        shutil.copy(fixture / "job.key.unfinished", directory)
        yield StoppedJob(key_file, state, step)
        return

    with _members_refusing([state / "job.json"]):
        yield StoppedJob(key_file, state, step)


@contextmanager
def killed_tally(fixture: Path, directory: Path) -> Iterator[Path]:
    """Copy a job `tally_replan*` and its script to `directory`; yield its state directory on the disk "home"."""
    checkpoints = directory / "mid_epoch"
    has_checkpoint = any(fixture.glob("mid_epoch/*"))
    if has_checkpoint:
        shutil.copytree(fixture / "mid_epoch", checkpoints)
    shutil.copy(RELEASES / "tally_script.py", directory)
    link = checkpoints / "replan-job.json"
    if link.exists():
        link.write_text(json.dumps({**json.loads(link.read_text()), "directory": str(checkpoints.resolve())}))

    digest = json.loads((fixture / "state/job.json").read_text())["key_digest"]
    state = directory / f"home/heturun/heturun.{os.getuid()}.{digest}.{socket.gethostname()}.1"
    shutil.copytree(fixture / "state", state)
    state.chmod(0o700)
    (state / "job.key").chmod(0o600)
    if not has_checkpoint:
        record = json.loads((state / "job.json").read_text())
        (state / "job.json").write_text(json.dumps({**record, "directory": str(checkpoints.resolve())}))
    for file in fixture.glob("job.key*"):
        Path(shutil.copy(file, directory)).chmod(0o600)
    if (directory / "job.key").exists():
        (state / "key-file").symlink_to(directory / "job.key")
    with _members_refusing([state / "job.json", *directory.glob("job.key.unfinished")]):
        yield state


@contextmanager
def _members_refusing(records: list[Path]) -> Iterator[None]:
    """Give the stored member a port that refuses a launcher's call; its old one may be anybody's by now."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        for record in records:
            job = json.loads(record.read_text())
            job.update(members=[f"127.0.0.1:{port}"], port=port)
            record.write_text(json.dumps(job))
        yield


def copy_part(state: Path, part: int, target: Path) -> None:
    """Copy a stopped job's state directory to `target`, with only one of the two parts of its snapshot."""
    other = 1 - part
    shutil.copytree(state, target, ignore=shutil.ignore_patterns(f"part-{other}.*", f"__{other}_*"))
