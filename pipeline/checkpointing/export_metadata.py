"""The descriptions of exported weights: their safetensors metadata, transformers' config.json, and BERT's tokenizer."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from pipeline.core.io.atomic_write import atomic_replace
from pipeline.core.io.file_status import exists
from pipeline.core.log import get_logger
from pipeline.models.layered import LayeredModel
from pipeline.zoo.bert_config import shape_of
from pipeline.zoo.config import ModelConfig
from pipeline.zoo.registry import find_model

logger = get_logger(__name__)

GOOGLENET = "mxnet-googlenet"  # this model's exports record the pooling, see `googlenet_pooling.py`
MODEL_FILES = "files."  # name prefix of a checkpoint's tensors that hold the bytes of configs and tokenizers
METADATA = {"format": "pt"}  # every export has this metadata; transformers looks for it


def export_metadata(stored_settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the safetensors metadata for the weights of a run with these settings."""
    if stored_settings.get("model") != GOOGLENET:
        return dict(METADATA)
    pooling = stored_settings["pooling"] or "floor"
    return METADATA | {"pooling": pooling}


def transformers_config(model: LayeredModel, settings: ModelConfig | None = None) -> dict[str, Any]:
    """Return the config.json of our BERT, with the dropout rates of `settings`; empty for other models."""
    if model.config.get("model_type") != "bert":
        return {}
    shape = {}
    if settings is not None and settings.task == "bert" and find_model(settings.model) is not None:  # a built-in BERT
        shape = asdict(shape_of(settings.model, settings.bert_config))
    return {"architectures": ["BertForPreTraining"], **shape, **model.config, "tie_word_embeddings": bool(model.ties)}


def write_config_and_tokenizer(config: Mapping[str, Any], files: Mapping[str, bytes], weights: Path) -> str:
    """Write what transformers loads beside the weights of `train_bert.py`; return how the export's message ends.

    The files of another tokenizer are replaced only with the export that they belong to.

    Args:
        files: the contents of the tokenizer's files, by name.

    Raises:
        UserError: the files cannot be written.
    """
    replaces_export = _is_described(weights, _existing_config(weights))
    write_config(config, weights)
    if not files:
        return ", without a tokenizer, as the run saved none; copy the data set's vocab.txt and tokenizer files there"
    paths = {weights.with_name(name): data for name, data in files.items()}
    for path, data in paths.items():
        if not replaces_export and _has_other_content(path, data):
            return (
                f", without a tokenizer, since {path} belongs to a different tokenizer; export into another directory"
            )
    for path, data in paths.items():
        with atomic_replace(f"export to {path}", path) as unfinished:
            unfinished.write_bytes(data)
    return ", with its tokenizer"


def _has_other_content(path: Path, data: bytes) -> bool:
    with suppress(OSError):
        return path.read_bytes().split() != data.split()
    return False


def _existing_config(weights: Path) -> Any:
    with suppress(OSError, ValueError):
        return json.loads(weights.with_name("config.json").read_text())
    return None


def _is_described(weights: Path, config: Any) -> bool:
    """Whether `config` is a transformers config, and `weights` the file that it describes."""
    return weights.name == "model.safetensors" and isinstance(config, dict) and "model_type" in config


def write_config(config: Mapping[str, Any], weights: Path) -> None:
    """Write a model's config.json beside its weights, if it has one.

    A different config.json is replaced only if it is a transformers config, and the weights are the file that it
    describes, model.safetensors. Otherwise the config of NAME.safetensors is written to NAME.config.json.

    Raises:
        UserError: the file cannot be written.
    """
    if not config:
        return
    path = weights.with_name("config.json")
    existing = _existing_config(weights)
    if existing == config:
        return
    if exists(path) and not _is_described(weights, existing):
        path = weights.with_suffix(".config.json")
        logger.info(f"the config of {weights} is written to {path}, since a different config.json exists there")
    with atomic_replace(f"export to {path}", path) as unfinished:
        unfinished.write_text(json.dumps(dict(config), indent=2) + "\n")
