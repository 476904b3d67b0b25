"""Write trained weights in the format that the model's own ecosystem loads.

transformers     a `save_pretrained` directory with the config
peft             a directory with the adapter alone
anything else    one safetensors file that `load_state_dict` takes strictly; also for any path that ends in .safetensors
"""

from __future__ import annotations

import copy
import os
import secrets
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor, nn

from pipeline.api.final_weights import like, values_by_id
from pipeline.core.io.atomic_write import atomic_replace, describe_write_error, fsync_directory
from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel, owner_of
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.units import copy_modules
from pipeline.train.checkpointing.export_metadata import METADATA, transformers_config, write_config

WEIGHTS_FILE = "model.safetensors"
_WEIGHT_FILES = (WEIGHTS_FILE, f"{WEIGHTS_FILE}.index.json", "model-?????-of-?????.safetensors")


def export_model(model: nn.Module | LayeredModel, weights: Mapping[str, Tensor], path: str | os.PathLike[str]) -> Path:
    """Write `model` with these weights in place of its own; return the file or directory that was written.

    Raises:
        UserError: the weights are not finite, or the path cannot be written.
    """
    target = Path(path).expanduser()
    source = model.recipe.template if isinstance(model, CutModel) else model
    if isinstance(source, LayeredModel):
        tied = {name: weights[owner_of(source, name)] for name in source.ties}
        written = _write_file(_finite({**weights, **tied}), target)
        write_config(transformers_config(source), written)
        return written
    values = values_by_id(source, weights)
    trained = copy_modules(source, lambda tensor: like(tensor, values[id(tensor)]) if id(tensor) in values else tensor)
    _finite(dict(trained.named_parameters()))
    if not hasattr(trained, "save_pretrained") or target.suffix == ".safetensors":
        return _write_file(trained.state_dict(), target)
    if "config" in vars(trained):  # saving changes it
        trained.config = copy.deepcopy(trained.config)
    return _write_directory(trained.save_pretrained, target)  # type: ignore[arg-type]


def _finite(weights: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    for name, tensor in weights.items():
        if tensor.is_meta:
            raise UserError(f"{name} has no value, so nothing was exported; give init= a file that holds it")
        if tensor.is_floating_point() and bool(tensor.isnan().any()):
            raise UserError(f"{name} is NaN, so nothing was exported; train with a lower learning rate")
    return weights


def _write_file(state: Mapping[str, Tensor], target: Path) -> Path:
    target = target / WEIGHTS_FILE if target.is_dir() else target
    tensors, seen = {}, set()
    for name, value in state.items():
        if not isinstance(value, Tensor):
            raise UserError(f"{name} in the state dict is not a tensor, which safetensors needs; use torch.save")
        value = value.detach().cpu().contiguous()
        storage = value.untyped_storage().data_ptr()
        tensors[name] = value.clone() if storage in seen else value  # safetensors refuses shared memory
        seen.add(storage)
    with atomic_replace(f"export to {target}", target) as unfinished:
        save_file(tensors, unfinished, metadata=dict(METADATA))
    return target


def _write_directory(save: Callable[[str], object], target: Path) -> Path:
    """Save into a temporary directory and rename it. An existing directory keeps its other files."""
    if target.exists() and not target.is_dir():
        raise UserError(
            f"export to {target}: that is a file, and this model is saved as a directory; give another path"
        )
    exists = target.is_dir()
    unfinished = (target if exists else target.parent) / f".{target.name}.tmp-{secrets.token_hex(8)}"
    try:
        unfinished.mkdir(parents=True)
        save(str(unfinished))
        for file in filter(Path.is_file, unfinished.rglob("*")):
            with open(file, "rb") as opened:
                os.fsync(opened.fileno())
        if exists:
            _move_into(unfinished, target)
        else:
            unfinished.rename(target)
        fsync_directory(unfinished.parent)
    except (OSError, SafetensorError) as error:
        raise UserError(f"export to {target}: cannot be written ({describe_write_error(error, target)})") from None
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    return target


def _move_into(source: Path, target: Path) -> None:
    """Replace each file atomically, and remove the shards of an earlier model, which a loader might prefer."""
    new = {file.relative_to(source) for file in source.rglob("*") if file.is_file()}
    replaces_model = any(name.match(pattern) for name in new for pattern in _WEIGHT_FILES)
    for name in sorted(new):
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).replace(target / name)
    for pattern in _WEIGHT_FILES if replaces_model else ():
        for file in list(target.glob(pattern)):
            if file.relative_to(target) not in new:
                file.unlink()
