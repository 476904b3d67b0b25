"""heturun init: write the training scripts, device_list.py, config/ and examples/paced.py into a directory."""

import shlex
from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from pipeline.core.project_files import project_files, project_root
from pipeline.errors import UserError

USAGE = "heturun init [DIR]"
EPILOG = "Existing files are never overwritten. To get a fresh copy of one, move it away and run heturun init again."
FIRST_RUN = (
    "heturun -w 2 python3 train_resnet.py --placement 2x1 --dataset digits --model resnet8 --batch-size 32 "
    "--epochs 5 --lr-schedule cosine"
)


def main(argv: Sequence[str]) -> int:
    """Write each project file that is missing, and print one line per file."""
    parser = subcommand_parser("init", usage=USAGE, about=__doc__, epilog=EPILOG)
    parser.add_argument(
        "directory", nargs="?", type=Path, default=Path(), metavar="DIR", help="default: the current directory"
    )
    directory = parser.parse_args(argv).directory
    root = project_root()
    try:
        contents = {path: (root / path).read_bytes() for path in project_files(root)}
    except OSError as error:
        raise UserError(f"the installation is incomplete ({error}); reinstall heturun") from None
    for path, content in contents.items():
        target = directory / path
        print(f"wrote {target}" if _write_new(target, content) else f"kept  {target} (already exists)")
    change_directory = "" if directory == Path() else f"cd {shlex.quote(str(directory))} && "
    print(f"\nTo train on this machine:\n\n    {change_directory}{FIRST_RUN}")
    return 0


def _write_new(path: Path, content: bytes) -> bool:
    """Create a file and return True, or return False if the path exists. A failed write leaves no partial file."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        reason = (
            "part of that path is a file" if isinstance(error, FileExistsError | NotADirectoryError) else error.strerror
        )
        raise UserError(
            f"cannot create directory {path.parent}: {reason}; run heturun init in another directory"
        ) from None
    created = False
    try:
        with path.open("xb") as file:
            created = True
            file.write(content)
    except FileExistsError:
        return False
    except OSError as error:
        if created:  # a second run would otherwise keep the truncated file
            path.unlink()
        raise UserError(f"cannot write {path}: {error.strerror}; run heturun init in another directory") from None
    return True
