"""`heturun export`: write the model in a checkpoint as `Result.export` would have, from the checkpoint alone."""

import tempfile
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import TRAINER_STATE_DIRECTORY, VALUES_FILE, checkpoints, find_latest
from pipeline.checkpointing.export_metadata import (
    MODEL_FILES,
    export_metadata,
    write_config,
    write_config_and_tokenizer,
)
from pipeline.checkpointing.weight_files import Source
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError
from pipeline.export.adapter_files import ADAPTER_CONFIG, DIFFUSERS_LORA_FILE
from pipeline.export.formats import WEIGHTS_FILE, write_directory, write_file
from pipeline.export.model_files import DIFFUSERS_WEIGHTS_FILE, LAYOUT_FILE, MERGE_FOLDER, METADATA_FILE
from pipeline.models.quantised import entry_name, scale_names
from pipeline.stage.weight_average import AVERAGE


def export_checkpoint(checkpoint: Path, target: Path, init: str | None = None) -> str:
    """Export a checkpoint, or the newest checkpoint in a directory, and return a line that says what was written.

    Args:
        init: the new location of the frozen weights that the checkpoint leaves out. An adapter does not need them.

    Raises:
        UserError: there is no intact checkpoint, or the target cannot be written.
    """
    folder = _find_checkpoint(checkpoint)
    if folder is None:
        raise UserError(
            f"{checkpoint}: no checkpoint found; pass a directory written by --checkpoint or pipe.save, or one of its "
            "step directories"
        )
    _check_target(target)
    values = dcp.read_values(folder)
    files = {name: data for name, data in stored_files(folder).items() if not name.startswith(f"{MERGE_FOLDER}/")}
    averages = dcp.read_weights(folder, prefix=AVERAGE)
    source = _with_averages(dcp.weight_reader(folder, init=init), averages)
    ties = _ties(values, source)
    all_names = {name: name for name in (*source.shapes, *ties)}
    read = partial(_read, source, ties)
    metadata = export_metadata(values.get("settings", {}))
    what = "the moving average of the weights at step" if averages else "step"
    message = f"exported {what} {values['step']} to {target}"
    if target.suffix == ".safetensors":
        write_file(read(all_names), target, metadata)
        if values.get("config"):  # only BERT's checkpoints have this config
            message += write_config_and_tokenizer(values["config"], files, target)
        return message
    stored_layout = files.pop(LAYOUT_FILE, None)
    layout = {WEIGHTS_FILE: all_names} if stored_layout is None else parse_json(stored_layout)
    own_metadata = parse_json(files.pop(METADATA_FILE, b"{}"))

    def save(directory: Path) -> None:
        for name, data in files.items():
            _inside(directory, name, folder).write_bytes(data)
        for name, names in layout.items():
            write_file(read(names), _inside(directory, name, folder), own_metadata.get(name, metadata))
        write_config(values.get("config", {}), directory / WEIGHTS_FILE)

    write_directory(save, target, init or values.get("settings", {}).get("init"))
    if stored_layout is None and not values.get("config"):
        return f"{message}: {WEIGHTS_FILE}, for load_state_dict, since the checkpoint has no model config"
    return message + _tokenizer_note([*files, *layout])


def merge_stored(path: Path, target: Path, init: str | None = None) -> str:
    """Export a checkpoint, or an adapter that peft has saved, as a merged model; return a summary line.

    Args:
        init: the base model, if it is not where the checkpoint or the adapter says.

    Raises:
        UserError: there is no adapter, the adapter cannot be merged, or the target cannot be written.
    """
    folder = _find_checkpoint(path)
    if folder is None and not (path / ADAPTER_CONFIG).is_file():
        raise UserError(
            f"{path}: found neither a checkpoint nor an {ADAPTER_CONFIG}; pass a directory that contains one of them"
        )
    _check_target(target)
    if find_spec("peft") is None:
        raise UserError("--merge needs peft; pip install peft")
    from pipeline.export.merge.stored import merge_adapter, merge_checkpoint

    if folder is None:
        base_name = merge_adapter(path, target, init)
        message = f"exported {base_name} with the adapter {path} merged to {target}"
        written = target
    else:
        values = dcp.read_values(folder)
        source = dcp.weight_reader(folder, init=init)
        initial_weights = init or values.get("settings", {}).get("init")
        with tempfile.TemporaryDirectory(prefix="heturun-files-") as files:
            for name, data in stored_files(folder).items():
                _inside(Path(files), name, folder).write_bytes(data)
            written = merge_checkpoint(source, _ties(values, source), Path(files), target, initial_weights)
        message = f"exported step {values['step']} with its adapter merged to {written}"
    if written.is_dir():
        message += _tokenizer_note([file.name for file in written.iterdir()])
    return message


def _find_checkpoint(path: Path) -> Path | None:
    """Return the newest checkpoint in a directory, which may be a Trainer's checkpoint-N."""
    if not path.is_dir():
        return None
    return find_latest(path) or find_latest(path / TRAINER_STATE_DIRECTORY)


def _check_target(target: Path) -> None:
    if (target / VALUES_FILE).exists() or checkpoints(target / TRAINER_STATE_DIRECTORY):
        raise UserError(f"{target} is itself a checkpoint; choose another output directory")


def _with_averages(source: Source, averages: Mapping[str, Tensor]) -> Source:
    """Return `source` with the averages of --model-ema in place of its weights, cast to the weights' dtypes."""

    def read(name: str) -> Tensor:
        weight = source.read(name)
        return averages[name].to(weight.dtype) if name in averages else weight

    return replace(source, read=read) if averages else source


def _ties(values: Mapping[str, Any], source: Source) -> dict[str, str]:
    return {name: owner for name, owner in values.get("ties", {}).items() if owner in source.shapes}


def _tokenizer_note(file_names: list[str]) -> str:
    """Return the end of the message for an export with these files, if it lacks a tokenizer that it should have."""
    has_tokenizer = any("tokenizer" in name or "processor" in name for name in file_names)
    is_diffusers = any(DIFFUSERS_LORA_FILE in name or DIFFUSERS_WEIGHTS_FILE in name for name in file_names)
    if has_tokenizer or is_diffusers:
        return ""
    return ", without a tokenizer or processor, since the checkpoint has none"


def stored_files(directory: Path) -> dict[str, bytes]:
    """Return the configs and the tokenizer's files in a checkpoint, by name."""
    shapes = {name: shape for name, shape in dcp.read_shapes(directory).items() if name.startswith(MODEL_FILES)}
    buffers = {name: torch.empty(shape, dtype=torch.uint8) for name, shape in shapes.items()}
    if buffers:
        dcp.load(directory, buffers)
    return {name.removeprefix(MODEL_FILES): data.numpy().tobytes() for name, data in buffers.items()}


def _read(source: Source, ties: Mapping[str, str], names: Mapping[str, str]) -> dict[str, Tensor]:
    """Return name in a file -> tensor, for `names` and for the scales of the quantised weights among them."""
    stored_names: dict[str, str] = {}
    for key, name in names.items():
        stored_names[key] = ties.get(name, name)
        for scale, stored_scale in scale_names(name, source.shapes).items():
            stored_names[entry_name(key, scale)] = stored_scale
    missing = [name for name in stored_names.values() if name not in source.shapes]
    if missing:
        raise UserError(f"{source.where} has no {missing[0]}; to export the other weights, pass a .safetensors path")
    return {key: source.read(name) for key, name in stored_names.items()}


def _inside(directory: Path, name: str, folder: Path) -> Path:
    """Return `directory / name` with its parents created. The name comes from checkpoint `folder`, so it is checked."""
    path = directory / name
    if not path.resolve().is_relative_to(directory.resolve()):
        raise UserError(
            f"checkpoint {folder} contains the file name {name!r:.60}, which points outside the export directory; "
            "use an undamaged checkpoint"
        )
    path.parent.mkdir(parents=True, exist_ok=True)
    return path
