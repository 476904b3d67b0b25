"""Write a merged model in the form that its library loads without peft."""

import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from torch import nn

from pipeline.checkpointing.weight_conversion import reverted
from pipeline.core.io.atomic_write import describe_write_error
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.export.directory import is_same_path
from pipeline.export.formats import WEIGHTS_FILE, write_directory
from pipeline.export.merge.layers import LayerMerger, Readers
from pipeline.export.merge.shards import NamedTensors, write_shards, write_stream
from pipeline.export.model_files import DIFFUSERS_WEIGHTS_FILE, write_model_configs
from pipeline.models.checksums import checksum
from pipeline.models.dtypes import dtype_name
from pipeline.models.libraries import is_diffusers_model, is_transformers_model
from pipeline.models.quantised import VALUE

logger = get_logger(__name__)


def export_merged(
    model: nn.Module,
    readers: Readers,
    target: Path,
    *,
    sources: Iterable[str | None],
    add_files: Callable[[Path], object],
    as_directory: bool = False,
) -> Path:
    """Merge the model's active adapters, and return the file or directory that was written.

    Args:
        sources: where the base model and the adapter are stored, which the export must not replace.
        add_files: writes the tokenizer or processor into a directory.
        as_directory: whether a plain module, too, becomes a directory.

    Raises:
        UserError: an adapter cannot be merged, or the target cannot be written. The target is unchanged then.
    """
    for source in filter(None, sources):
        _check_not_replaced(source, target)
    merger = LayerMerger(model, readers)
    has_config = is_transformers_model(merger.plain) or is_diffusers_model(merger.plain)
    is_directory = target.suffix != ".safetensors" and (has_config or as_directory or target.is_dir())
    if not is_directory:
        try:
            write_stream(_finite(merger.tensors()), target)
        except OSError as error:
            raise UserError(f"export to {target}: cannot be written ({describe_write_error(error, target)})") from None
        return target

    def save(directory: Path) -> None:
        add_files(directory)
        if has_config:
            _save_pretrained(merger, directory)
        else:
            write_stream(_finite(merger.tensors()), directory / WEIGHTS_FILE)

    write_directory(save, target)
    return target if has_config else target / WEIGHTS_FILE


def _check_not_replaced(source: str, target: Path) -> None:
    """Raise `UserError` if writing `target` may replace the weights in the file or directory `source`."""
    replaced = [target, target / WEIGHTS_FILE, target / DIFFUSERS_WEIGHTS_FILE]
    if target.name in (WEIGHTS_FILE, DIFFUSERS_WEIGHTS_FILE, "transformer", "unet"):
        replaced.append(target.parent)
    if target.exists() and any(is_same_path(source, path) for path in replaced):
        raise UserError(f"exporting to {target} would overwrite the weights that are being merged; use another path")


def _finite(tensors: NamedTensors) -> NamedTensors:
    for name, tensor in tensors:
        if tensor.is_floating_point() and bool(tensor.isnan().any()):
            raise UserError(f"{name} is NaN after merging; train with a lower learning rate")
        yield name, tensor


def _save_pretrained(merger: LayerMerger, directory: Path) -> None:
    model = merger.plain
    tensors = _finite(merger.tensors())
    write_model_configs(model, directory)
    config_path = directory / "config.json"
    config = json.loads(config_path.read_bytes())
    config.pop("quantization_config", None)
    config.pop("_pre_quantization_dtype", None)

    if is_diffusers_model(model):
        write_shards(tensors, directory / DIFFUSERS_WEIGHTS_FILE)
    else:
        ties = _Ties(model)
        write_shards(reverted(model, ties.without_copies(tensors)), directory / WEIGHTS_FILE)
        config["dtype"] = dtype_name(merger.dtype)
        if ties.broken:
            logger.info(
                f"after merging, {ties.broken[0]} differs from the weight that it was tied to, "
                "so the two are saved separately"
            )
            # The flag also scales the outputs of T5 and its relatives. transformers does not tie weights that differ.
            if not config.get("is_encoder_decoder"):
                config["tie_word_embeddings"] = False
                if config.get("text_config"):
                    config["text_config"]["tie_word_embeddings"] = False
    config_path.write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")


class _Ties:
    """The weights that transformers ties when it loads a model.

    Attributes:
        broken: the names that `without_copies` has found to differ from their originals.
    """

    def __init__(self, model: Any) -> None:
        self._original_of: dict[str, str] = model.get_expanded_tied_weights_keys(all_submodels=True)
        self.broken: list[str] = []

    def without_copies(self, tensors: NamedTensors) -> NamedTensors:
        """Leave out the aliases of tied weights, unless a tie is broken: one flag of the config unties all weights."""
        tied_names = {*self._original_of, *self._original_of.values()}
        checksums = {}
        copies = {}  # checksum -> tensor, so that equal tensors are held once
        for name, tensor in tensors:
            if name in tied_names:
                checksums[name] = checksum({VALUE: tensor})
            if name in self._original_of:
                copies[checksums[name]] = tensor
            else:
                yield name, tensor

        copy_names = [name for name in self._original_of if name in checksums]
        self.broken = [name for name in copy_names if checksums[name] != checksums.get(self._original_of[name])]
        if self.broken:
            for name in copy_names:
                yield name, copies[checksums[name]]
