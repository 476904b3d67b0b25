"""`heturun export --merge`: merge the adapter in a checkpoint, or in a directory that peft has saved."""

import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from peft import PeftConfig
from torch import nn

from pipeline.checkpointing.weight_files import Source, model_folder, open_files
from pipeline.checkpointing.weight_matching import ModelState, match
from pipeline.core.io.hf_hub import fetch, is_hub_model_id
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError, type_and_message
from pipeline.export.adapter_files import ADAPTER_CONFIG, ADAPTER_FILE, PEFT_PREFIX, adapter_names
from pipeline.export.directory import processing_files
from pipeline.export.merge import skeletons
from pipeline.export.merge.export import export_merged
from pipeline.export.merge.layers import check_mergeable
from pipeline.export.model_files import MERGE_FOLDER
from pipeline.models.origins import Read
from pipeline.models.quantised import VALUE, Entries, scale_names
from pipeline.models.replay.units import named_state

# prefixes of the `init_lora_weights` values that change the base model
_CHANGES_BASE = ("pissa", "olora", "corda", "loftq", "lora_ga")


def merge_checkpoint(source: Source, ties: Mapping[str, str], files: Path, target: Path, init: str | None) -> Path:
    """Merge the adapter in a checkpoint, and return the file or directory that was written.

    Args:
        source: the checkpoint's weights.
        ties: an alias of a tied weight -> its name in `source`.
        files: a directory with the checkpoint's configs and tokenizer.
        init: the run's initial weights.

    Raises:
        UserError: the model cannot be built from the checkpoint, or `export_merged` fails.
    """
    stored_names = {name: name for name in source.shapes} | dict(ties)
    scales = {scale for name in source.shapes for scale in scale_names(name, source.shapes).values()}
    readers = {}
    shapes = {}
    has_prefix = any(name.startswith(PEFT_PREFIX) for name in source.shapes)  # names have no prefix after `add_adapter`
    for name, stored_name in stored_names.items():
        if stored_name not in scales:
            full_name = name if has_prefix else PEFT_PREFIX + name
            readers[full_name] = partial(_entries, source, stored_name)
            shapes[name.removeprefix(PEFT_PREFIX)] = source.shapes[stored_name]

    has_merge_folder = (files / MERGE_FOLDER).is_dir()  # release 0.2.0 wrote only the adapter's config
    configs = files / MERGE_FOLDER if has_merge_folder else files
    with _building(source.where):
        adapter, config = _only_adapter(configs, source.where)
        base_name = init or config.base_model_name_or_path
        library = (config.auto_mapping or {}).get("parent_library", "transformers.")
        if (configs / "config.json").is_file():
            base = skeletons.model_of_config(configs)
        elif has_merge_folder or not library.startswith(("transformers.", "diffusers.")):
            base = skeletons.model_of_shapes(shapes, config, adapter)
        else:
            base = skeletons.model_for_adapter(_base_directory(base_name, source.where), config, shapes)
        model = skeletons.with_adapter(base, config, adapter)
    _check_all_used(readers, model, source.where)
    sources = [init, config.base_model_name_or_path]
    add_files = partial(_copy_processing_files, files)
    return export_merged(model, readers, target, sources=sources, add_files=add_files, as_directory=True)


def merge_adapter(directory: Path, target: Path, init: str | None) -> str:
    """Merge a saved adapter into `init`, or else into the model that its config names; return that base's name.

    Raises:
        UserError: the base model cannot be read or does not fit the adapter, or `export_merged` fails.
    """
    with _building(str(directory)):
        config = _adapter_config(directory)
        changes_weights = str(getattr(config, "init_lora_weights", "")).lower().startswith(_CHANGES_BASE)
        if changes_weights or getattr(config, "layer_replication", None):
            raise UserError(
                f"{directory}: this adapter modified its base model (through init_lora_weights or layer_replication); "
                "use a checkpoint of the training run instead, since it includes the modified model"
            )
        if not (directory / ADAPTER_FILE).is_file():
            raise UserError(f"{directory} has no {ADAPTER_FILE}; pass a directory that peft's save_pretrained wrote")
        adapter = open_files(directory / ADAPTER_FILE)
        base_name = init or config.base_model_name_or_path
        base_directory = _base_directory(base_name, str(directory))
        shapes = {name.removeprefix(PEFT_PREFIX): shape for name, shape in adapter.shapes.items()}
        model = skeletons.with_adapter(skeletons.model_for_adapter(base_directory, config, shapes), config, "default")
        model_names = adapter_names(model, "default")

    base = open_files(base_name)
    if "quantization_config" in (base.config or {}):
        raise UserError(
            f"{base_name} is stored quantised; set --init to the unquantised model, or merge a checkpoint of the run"
        )
    readers: dict[str, Callable[[], Entries]] = {}
    for name in adapter.shapes:
        # peft also upcasts a 16-bit adapter to float32.
        dtype = torch.float32 if ".lora_" in name else None
        readers[model_names.get(name, name)] = partial(_value, adapter.read, name, dtype)
    _check_all_used(readers, model, str(directory))
    state = dict(named_state(model))
    adapter_ids = {id(state[name]) for name in readers}  # the adapter may have a tied weight under only one name
    for name, stored in match(ModelState.of(model), base).found.items():
        if id(state.get(name)) not in adapter_ids:
            readers[name] = partial(_value, stored.read, stored.name)

    add_files = partial(_copy_processing_files, directory if processing_files(directory) else base_directory)
    export_merged(model, readers, target, sources=[base_name, str(directory)], add_files=add_files)
    return str(base_name)


def _entries(source: Source, name: str) -> Entries:
    names = {VALUE: name} | scale_names(name, source.shapes)
    return {key: source.read(stored_name) for key, stored_name in names.items()}


def _value(read: Read, name: str, dtype: torch.dtype | None = None) -> Entries:
    return {VALUE: read(name).to(dtype=dtype)}


@contextmanager
def _building(where: str) -> Iterator[None]:
    """Turn whatever the libraries raise about stored configs into a `UserError`."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        raise UserError(
            f"{where}: the model cannot be built from the configs ({type_and_message(error)}); check the adapter's "
            f"config and the base model (--init), or {skeletons.IN_THE_SCRIPT}"
        ) from error


def _only_adapter(directory: Path, where: str) -> tuple[str, Any]:
    """Return the name and the config of the one adapter among a checkpoint's files."""
    folders = [path.parent for path in directory.rglob(ADAPTER_CONFIG)]
    if not folders:
        raise UserError(f"{where} has no adapter config; pass a peft model's checkpoint, or remove --merge")
    if len(folders) > 1:
        raise UserError(
            f"{where} has {len(folders)} adapters, but only one can be merged; export it without --merge, "
            "then merge the directory of one adapter"
        )
    (folder,) = folders
    name = "default" if folder == directory else folder.name
    return name, _adapter_config(folder)


def _adapter_config(directory: Path) -> Any:
    config = PeftConfig.from_peft_type(**parse_json((directory / ADAPTER_CONFIG).read_bytes()))
    try:
        check_mergeable(config)
    except UserError as error:
        raise UserError(f"{error}; load it with peft") from None
    return config


def _base_directory(name: str | None, where: str) -> Path:
    """Return a directory with the configs of the base model of this name."""
    remedy = "set --init to the base model, as a directory or as OWNER/MODEL"
    if not name:
        raise UserError(f"{where} does not name the adapter's base model; {remedy}")
    if is_hub_model_id(name):
        directory = fetch(name, ["generation_config.json", "config.json"], option="--init")
    else:
        directory = Path(name)
    directory = model_folder(directory)
    if not (directory / "config.json").is_file():
        raise UserError(f"{where}: no config.json was found for the adapter's base model, {name}; {remedy}")
    return directory


def _check_all_used(names: Iterable[str], model: nn.Module, where: str) -> None:
    """Refuse weights that the model has no place for, as when a script has added a layer."""
    unused = set(names) - {name for name, _ in named_state(model)}
    if unused:
        raise UserError(
            f"{where} contains {min(unused).removeprefix(PEFT_PREFIX)}, but the model built from the configs has no "
            f"such weight; check that --init is the adapter's base model, or {skeletons.IN_THE_SCRIPT}"
        )


def _copy_processing_files(source: Path, target: Path) -> None:
    for name in processing_files(source):
        (target / name).parent.mkdir(exist_ok=True)
        shutil.copyfile(source / name, target / name)
