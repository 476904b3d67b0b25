"""Put an export into a directory. Another model's files, which a loader might prefer, move to previous-N/ there."""

import glob
import json
import os
import re
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from pipeline.core.io.file_status import exists, is_file
from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.export.adapter_files import ADAPTER_CONFIG, DIFFUSERS_LORA_FILE

logger = get_logger(__name__)

_SHARDED = r"(-\d{5}-of-\d{5})?\.(safetensors|bin)(\.index\.json)?"
_MODEL_WEIGHTS = re.compile(rf"(?!model\.bin)(model|pytorch_model|diffusion_pytorch_model){_SHARDED}")
_ADAPTER_FILES = re.compile(rf"adapter_config\.json|adapter_model{_SHARDED}")
_TOKENIZER_FILES = re.compile(
    r"(tokenizer|tokenizer_config|special_tokens_map|added_tokens|vocab)\.json|(vocab|merges)\.txt|(tokenizer|spiece)\.model"
    r"|chat_template\.jinja"
)
_PROCESSING_FILES = re.compile(
    rf"{_TOKENIZER_FILES.pattern}|(\w*processor_config|chat_template|normalizer|tekken|\w+_vocab)\.json"
    r"|.*\.(model|spm|codes|tiktoken)"
)
_CONFIG = "config.json"
_CARD = "README.md"
_TENSOR_SUFFIXES = (".safetensors", ".bin")
_REPLACEABLE = ".replaceable"  # marks a directory previous-N that a later export may delete
WEIGHTS_FILE = "model.safetensors"


def is_exported_file(path: Path) -> bool:
    """Return whether a path is a safetensors file."""
    try:
        with safe_open(path, "pt"):
            return True
    except OSError, SafetensorError:
        return False


def replace_export(source: Path, target: Path, *, init: str | None = None) -> None:
    """Move each file of `source` into `target` atomically, and then set aside what is left of another model.

    A model in `target` stays in place if it is the new adapter's base, as named in the adapter's config or by `init`.
    """
    adapter_config = source / ADAPTER_CONFIG
    named_base = _read_json(adapter_config).get("base_model_name_or_path")
    is_base = exists(adapter_config) and (is_same_path(named_base, target) or is_same_path(init, target))
    if any(source.rglob(DIFFUSERS_LORA_FILE)):  # such a LoRA names no base, and no loader mistakes a model for it
        is_base = True
    old_files = _adapter_files(target)
    if not is_base:
        old_files |= _model_files(target)
    both_have_tokenizer = exists(source / "tokenizer_config.json") and exists(target / "tokenizer_config.json")
    if both_have_tokenizer and not is_base:
        old_files |= _matching(target, _TOKENIZER_FILES)
    new_files = {file.relative_to(source) for file in source.rglob("*") if is_file(file)}
    if exists(target / _CARD) and Path(_CARD) not in old_files:
        new_files.discard(Path(_CARD))  # the user's own model card stays
    leftovers = old_files - new_files
    copied: set[Path] = set()  # files that the export replaces, and of which a copy is set aside
    if any(name.suffix in _TENSOR_SUFFIXES for name in leftovers):  # those weights need their config and tokenizer
        copied = {name for name in old_files & new_files if name.suffix not in _TENSOR_SUFFIXES}
    if Path(_CONFIG) in new_files and exists(target / _CONFIG) and not _is_model_config(target / _CONFIG):
        copied.add(Path(_CONFIG))

    previous = _unused_subdirectory(target)
    if leftovers or copied:
        previous.mkdir(exist_ok=True)
        _report_set_aside(leftovers | copied, previous)
    for name in copied:
        shutil.copyfile(target / name, previous / name)
    for name in sorted(new_files):
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).replace(target / name)
    for name in leftovers:
        with suppress(FileNotFoundError):  # another host may be writing the same export
            (target / name).rename(previous / name)
    if leftovers:
        _remove_superseded(previous)


def _remove_superseded(previous: Path) -> None:
    """Keep exports of two kinds that displace each other from filling the disk.

    The first directory with a set of file names always stays. A later one is marked, and the next one replaces it.
    """
    with suppress(OSError):
        names = set(os.listdir(previous))
        earlier = [path for _, path in _numbered(previous.parent) if path != previous]
        alike = [path for path in earlier if set(os.listdir(path)) - {_REPLACEABLE} == names]
        if not alike:
            return
        (previous / _REPLACEABLE).touch()
        logger.warning(f"{previous} is deleted when an export sets aside the same files again; rename it to keep it")
        for path in alike:
            if exists(path / _REPLACEABLE):
                shutil.rmtree(path)


def make_directory_of(file: Path) -> None:
    """Turn a file of weights into a directory that has those weights in a numbered subdirectory."""
    moved = file.rename(_unused_subdirectory(file.parent, prefix=f"{file.name}."))
    previous = _unused_subdirectory(file)
    previous.mkdir(parents=True)
    moved.rename(previous / WEIGHTS_FILE)
    _report_set_aside([Path(WEIGHTS_FILE)], previous)


def _unused_subdirectory(directory: Path, prefix: str = "") -> Path:
    last = max((number for number, _ in _numbered(directory, prefix)), default=0)
    return directory / f"{prefix}previous-{last + 1}"


def _numbered(directory: Path, prefix: str = "") -> list[tuple[int, Path]]:
    """Return the entries previous-N of a directory, in the order of N."""
    numbers = {path: path.name.rpartition("-")[2] for path in directory.glob(f"{glob.escape(prefix)}previous-*")}
    return sorted((int(number), path) for path, number in numbers.items() if number.isdecimal())


def _report_set_aside(names: Collection[Path], previous: Path) -> None:
    first, *others = sorted(names, key=lambda name: (name.suffix not in _TENSOR_SUFFIXES, name))
    more = f" and {plural(len(others), 'other file')}" if others else ""
    logger.warning(
        f"{previous.parent} has files that would conflict with the export: moving {first}{more} to {previous}"
    )


def processing_files(directory: Path) -> set[Path]:
    """Return the names of the files of a tokenizer or processor in a directory."""
    in_folders = [*directory.glob("additional_chat_templates/*"), *directory.glob("*_tokenizer/*")]
    names = {path.relative_to(directory) for path in in_folders if is_file(path)}
    return names | _matching(directory, _PROCESSING_FILES)


def _model_files(directory: Path) -> set[Path]:
    """Return the names of a model's weights and of the configs that were saved with them."""
    names = _matching(directory, _MODEL_WEIGHTS)
    if names and _is_model_config(directory / _CONFIG):
        names |= _matching(directory, re.compile(r"(generation_)?config\.json"))
    return names


def _adapter_files(directory: Path) -> set[Path]:
    names = _matching(directory, _ADAPTER_FILES)
    if names and _is_blank_card(directory / _CARD):
        names.add(Path(_CARD))
    return names


def _matching(directory: Path, pattern: re.Pattern[str]) -> set[Path]:
    return {Path(file.name) for file in directory.iterdir() if pattern.fullmatch(file.name) and is_file(file)}


def _is_model_config(path: Path) -> bool:
    return bool(_read_json(path).keys() & {"model_type", "architectures", "_class_name"})


def _is_blank_card(path: Path) -> bool:
    """Return whether a file is the model card that peft writes, with no text of the user's."""
    with suppress(OSError, ValueError, ImportError):
        from huggingface_hub import ModelCard, ModelCardData

        body = path.read_text(encoding="utf-8").split("---\n", 2)[-1]  # the text after the YAML header
        text, _, versions = body.partition("### Framework versions")
        template = ModelCard.from_template(ModelCardData()).text
        is_blank = text.split() == template.split()
        return is_blank and re.fullmatch(r"(\s*- PEFT \S+)+\s*", versions) is not None
    return False


def is_same_path(given: object, path: Path) -> bool:
    """Return whether `given`, such as the value of `init`, is a string that names `path`."""
    if not isinstance(given, str) or given == "":
        return False
    return Path(given).expanduser().resolve() == path.resolve()


def _read_json(path: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError):
        values = json.loads(path.read_bytes())
        if isinstance(values, dict):
            return values
    return {}
