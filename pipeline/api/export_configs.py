"""Save the configs of a transformers model even if it refuses them, which it does before it has written any weights."""

from __future__ import annotations

import copy
import json
import os
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from pipeline.core.log import get_logger

logger = get_logger(__name__)

_FILES = {"config": "config.json", "generation_config": "generation_config.json"}  # by the model's attribute


def tolerate_bad_configs(model: nn.Module) -> None:
    """Give the model copies of its configs, since saving changes them, whose `save_pretrained` only warns."""
    for name in _FILES:
        if hasattr(vars(model).get(name), "to_json_file"):
            config = vars(model)[name] = copy.copy(vars(model)[name])
            vars(config)["save_pretrained"] = partial(_save, config, name)


def one_line(error: Exception) -> str:
    """Return an exception's type and the start of its message."""
    return f"{type(error).__name__}: {' '.join(str(error).split()):.300}"


def _save(config: Any, name: str, directory: str, **options: Any) -> None:
    del vars(config)["save_pretrained"]
    try:
        config.save_pretrained(directory, **options)
    except OSError:
        raise
    except Exception as error:
        outcome = "was written unchecked" if _save_unchecked(config, name, directory) else "was left out"
        logger.warning(f"warning: the model's {name} is invalid ({one_line(error)}); {_FILES[name]} {outcome}")


def _save_unchecked(config: Any, name: str, directory: str) -> bool:
    """Write a config without validation, and return whether that worked."""
    path = Path(directory, _FILES[name])
    try:
        _serialisable(config).to_json_file(path)
        if name == "generation_config":  # a model loads without one, but not with one that is refused
            type(config).from_pretrained(directory)
    except Exception:
        path.unlink(missing_ok=True)
        return False
    return True


def _serialisable(config: Any) -> Any:
    """Return a copy of a config in which what JSON cannot hold is converted: to numbers and lists, or else to text."""
    config = copy.copy(config)
    for key, value in vars(config).items():
        if hasattr(value, "to_json_file"):
            vars(config)[key] = _serialisable(value)
        elif not isinstance(value, torch.dtype):
            try:
                json.dumps(value)
            except (TypeError, ValueError):
                vars(config)[key] = _as_json(value)
    return config


def _as_json(value: Any) -> Any:
    value = value.tolist() if hasattr(value, "tolist") and not isinstance(value, type) else value
    if isinstance(value, dict):
        return {str(_as_json(key)): _as_json(each) for key, each in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_as_json(each) for each in value]
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    return value if isinstance(value, str | int | float | None) else repr(value)
