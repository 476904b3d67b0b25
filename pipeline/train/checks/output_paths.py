"""Check before training that the outputs can be written.

Each output is checked by the ranks that will write it:

    --out, --profile          rank 0
    --runs, --metrics         the last stage of pipeline 0
    --checkpoint, --export    the stages of pipeline 0
    --trace                   all ranks
"""

import errno
import os
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from pipeline.checkpointing.directory import check_can_publish
from pipeline.core.io.atomic_write import describe_write_error
from pipeline.errors import UserError
from pipeline.settings import Settings, option


class Output(NamedTuple):
    """An output path, with the name of its setting. A "whole file" is written elsewhere and renamed into place."""

    name: str
    path: Path
    kind: str  # "folder", "file", "whole file"


def rank_outputs(settings: Settings, *, pipeline: int, stage: int, last_worker: int) -> list[Output]:
    """Return the outputs that this rank will write."""
    kinds = {"trace": "folder"}
    if pipeline == 0:
        kinds |= {"checkpoint": "folder", "export": "whole file"}
    if pipeline == 0 and stage == last_worker:
        kinds |= {"runs": "folder", "metrics": "file"}
    if pipeline == 0 and stage == 0:
        kinds |= {"out": "folder"}
    paths = {name: getattr(settings, name) for name in kinds}
    return [Output(name, Path(path), kinds[name]) for name, path in paths.items() if path is not None]


def check_outputs_writable(outputs: Iterable[Output], *, rank: int | None = None, host: str = "") -> None:
    """Write and remove a trial file for each output; directories that the check creates are kept.

    Args:
        rank, host: identify this process in the error, if the job has several processes.

    Raises:
        UserError: an output cannot be written, or no checkpoint could be published in --checkpoint.
    """
    for name, path, kind in outputs:
        try:
            if kind == "folder":
                _try_folder(path)
            else:
                _try_file(path, whole=kind == "whole file")
        except OSError as error:
            reason = describe_write_error(error, path if kind == "folder" else path.parent)
            where = "" if rank is None else f", on rank {rank} on {host}"
            raise UserError(
                f"{option(name)} {path}: cannot be written ({reason}){where}; use a writable path"
            ) from None
        if name == "checkpoint":
            check_can_publish(path, option(name))


def _try_folder(path: Path) -> None:
    if path.exists() and not path.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
    path.mkdir(parents=True, exist_ok=True)
    trial = path / f".trial-{secrets.token_hex(8)}"
    trial.write_bytes(b"trial")
    trial.unlink()


def _try_file(path: Path, *, whole: bool) -> None:
    """Check write access: to the directory if the file is new or will be replaced `whole`, else to the file."""
    if path.is_dir():
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
    if whole or not path.exists():
        _try_folder(path.parent)
    elif not os.access(path, os.W_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
