"""List the unfinished --replan jobs that this host keeps, with their disk use, or delete them."""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from heturun.replan.host.keys import read_key
from heturun.replan.host.state import SavedState, saved_states, state_roots
from heturun.replan.host.stored_job import record_beside
from pipeline.core.io.formatting import align_columns, human_bytes
from pipeline.core.options.argparser import Parser
from pipeline.errors import UserError

USAGE = "heturun jobs [--delete JOB...]"
EPILOG = """examples:
  heturun jobs
  heturun jobs --delete 3fa29c1b-9f01     one job from the list
  heturun jobs --delete job.key           all jobs with this key

Only this host's disks are searched. If a job ran with TMPDIR set, set it to the same value.
A job with --checkpoint DIR --resume continues when you run its command again.
To continue any other job, run its command with --replan --listen PORT and the listed --key-file.
Keep --relay if the job used it.
"""
HEADER = ("job", "state", "step", "written", "disk", "directory", "key file")


def parser() -> Parser:
    """Return the parser for `heturun jobs`."""
    result = subcommand_parser("jobs", usage=USAGE, about=__doc__, epilog=EPILOG)
    result.add_argument("--delete", nargs="+", metavar="JOB", help="delete snapshots, by job name or key file")
    return result


def main(argv: Sequence[str]) -> int:
    """List or delete jobs; return 0."""
    options = parser().parse_args(argv)
    if options.delete:
        _delete(options.delete)
    elif states := saved_states():
        rows = [_row(state) for state in states]
        print("\n".join(align_columns([HEADER, *rows], right=(2, 4))))
    else:
        print(f"no unfinished job in {', '.join(map(str, state_roots(os.environ)))}")
    return 0


def _row(state: SavedState) -> list[str]:
    files = _files_in(state.path)
    written_at = max((file.st_mtime for file in files), default=None)
    return [
        state.name,
        "in use" if state.is_in_use() else "stopped",
        "-" if state.snapshot is None else str(state.snapshot.step),
        time.strftime("%Y-%m-%d %H:%M", time.localtime(written_at)),
        _disk_use(files),
        str(state.path),
        str(state.key_file()),
    ]


def _files_in(directory: Path) -> list[os.stat_result]:
    """Return the status of each file below a directory; hard links to one file count once."""
    by_inode = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # a running job has just deleted it
                status = Path(parent, name).lstat()
                by_inode[status.st_ino] = status
    return list(by_inode.values())


def _disk_use(files: Sequence[os.stat_result]) -> str:
    return human_bytes(sum(file.st_size for file in files))


def _delete(jobs: Sequence[str]) -> None:
    """Delete the jobs with these names or key files; delete nothing if any job is unknown or in use."""
    states = {state.path: state for job in jobs for state in _states_to_delete(job)}
    try:
        for state in states.values():
            disk_use = _disk_use(_files_in(state.path))
            state.delete()
            print(f"deleted job {state.name}, freeing {disk_use} in {state.path}")
        for job in jobs:
            record = record_beside(Path(job))
            if os.path.isfile(record):
                record.unlink()
                print(f"deleted {record}")
    except OSError as error:
        raise UserError(
            f"--delete: {error}; check that the job has ended, and that you have permission to write there"
        ) from None


def _states_to_delete(job: str) -> list[SavedState]:
    remedy = "pass a name that heturun jobs lists, or the job's key file"
    if os.path.isfile(job):
        states = saved_states(read_key(Path(job), option="--delete", remedy=remedy))
    else:
        states = [state for state in saved_states() if state.name == job]
    if not states and not os.path.isfile(record_beside(Path(job))):
        raise UserError(
            f"--delete {job}: this host has no such job; {remedy}, and set TMPDIR to the value that the job used"
        )
    for state in states:
        if state.is_in_use():
            raise UserError(f"--delete {job}: {state.path} is in use; first stop {state.holder()}")
    return states
