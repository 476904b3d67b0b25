"""Read the files that a --hetero profile names; `parse.py` parses them."""

from pathlib import Path

from pipeline.core.io.text_files import UnreadableFile, read_text
from pipeline.core.limits import MAX_CONFIG_BYTES, MAX_YAML_BYTES
from pipeline.core.options.hetero_presets import FOLDER
from pipeline.core.project_files import project_root
from pipeline.errors import UserError
from pipeline.hetero.parse import is_yaml, parse_profile
from pipeline.hetero.slowdowns import Slowdowns


def read_profile(text: str) -> Slowdowns:
    """Parse a --hetero value, reading the files that it names.

    Raises:
        UserError: the profile is invalid, or a file cannot be read.
    """
    return parse_profile(text, read=_read_file)


def _read_file(name: str) -> str:
    path = Path(name).expanduser()
    if name.startswith(FOLDER) and not path.exists():  # a preset, and the working directory has no copy
        path = project_root() / name
    try:
        return read_text(path, option="--hetero", limit=MAX_YAML_BYTES if is_yaml(name) else MAX_CONFIG_BYTES)
    except UnreadableFile as error:
        raise UserError(f"--hetero {name}: {error.reason}; use a file that every host can read") from None
