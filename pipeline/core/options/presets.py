"""Read the file of --preset: a YAML mapping from a training script's flags to their default values.

    learning-rate: 5e-4
    adam-betas: [0.9, 0.98]
    channels-last: true

The launcher reads the file once, and passes its contents on in HETURUN_PRESET. So other hosts need no copy, and a
restarted worker does not see later edits. `pipeline.preset_defaults` combines a preset with the typed flags.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from pipeline.core.io.safe_parse import parse_yaml
from pipeline.core.io.text_files import read_text
from pipeline.core.limits import shorten
from pipeline.core.options.paths import expand_path
from pipeline.core.project_files import project_root
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError

PRESET_VARIABLE = "HETURUN_PRESET"
DIRECTORY = Path("config/presets")
MAX_BYTES = 20_000  # largest preset file; its JSON must fit into an environment variable
SWITCH_VALUES = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class Preset(NamedTuple):
    """The value of --preset, and the text that it gives each flag, as in {"--epochs": "90"}."""

    name: str
    flags: Mapping[str, str]

    def to_json(self) -> str:
        """Return the value of `PRESET_VARIABLE`."""
        return json.dumps(self)


def read_preset(name: str, environment: Mapping[str, str | None]) -> Preset:
    """Return the preset with this name or path: the launcher's copy if there is one, else read from its file.

    Raises:
        UserError: there is no such preset, or its file is not a mapping of flags to values.
    """
    passed_on = environment.get(PRESET_VARIABLE)
    if passed_on:
        preset = Preset(*json.loads(passed_on))
        if preset.name == name:
            return preset
    text = read_text(_path_of(name), option="--preset", remedy="pass a YAML file of flags", limit=MAX_BYTES)
    try:
        return Preset(name, _flags_in(text))
    except ValueError as error:
        raise UserError(f"--preset {name}: {error}") from None


def _path_of(name: str) -> Path:
    """Return a preset's file. A name is looked up in the working directory's config/, then in the shipped presets."""
    if "/" in name or name.lower().endswith((".yml", ".yaml")):
        return Path(expand_path(name, os.environ))
    paths = {}
    for directory in (project_root() / DIRECTORY, DIRECTORY):
        for path in sorted(directory.glob("*.yml")):
            paths[path.stem] = path
    if name not in paths:
        raise UserError(f"--preset {name}: choose from {', '.join(paths)}, or a FILE.yml{did_you_mean(name, paths)}")
    return paths[name]


def _flags_in(text: str) -> dict[str, str]:
    document = parse_yaml(text, as_text=True)
    if not isinstance(document, dict) or not document:
        raise ValueError("expected a flag and its value on each line, as in `epochs: 90`")
    flags: dict[str, str] = {}
    for key, value in document.items():
        name = str(key).removeprefix("--").replace("_", "-")
        if f"--{name}" in flags:
            raise ValueError(f"{shorten(name, 40)} appears twice; keep one")
        items = value if isinstance(value, list) else [value]
        if not items or not all(isinstance(item, str) for item in items):
            raise ValueError(
                f"{shorten(name, 40)} has an unsupported value; use a number, a word, a list of them, or true"
            )
        flags[f"--{name}"] = ",".join(items)
    return flags
