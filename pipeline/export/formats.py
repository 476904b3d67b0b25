"""Write trained weights in the format that the model's own ecosystem loads.

transformers     a `save_pretrained` directory with the config, and the tokenizer or processor
peft             a directory with the adapter alone
diffusers        a `save_pretrained` directory, or for a LoRA a directory for `load_lora_weights`
anything else    one safetensors file that `load_state_dict` takes strictly; also for any path that ends in .safetensors

Without a diffusers pipeline, `model.load_lora_adapter(path, use_safetensors=True)` loads such a LoRA; a U-Net also
needs `prefix="unet"`. A diffusers model that trains other weights besides its LoRA is written whole.
"""

import copy
import inspect
import json
import os
import shutil
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from pipeline.checkpointing.export_metadata import METADATA, transformers_config, write_config
from pipeline.checkpointing.safetensors_writer import save_tensors
from pipeline.core import patches
from pipeline.core.io.atomic_write import (
    WriteFailed,
    describe_write_error,
    fsync_directory,
    remove_leftovers,
    replace_large_file,
    scratch_path,
)
from pipeline.core.io.file_status import exists, is_dir, is_file
from pipeline.core.log import get_logger
from pipeline.errors import UserError, type_and_message
from pipeline.export.adapter_files import (
    adapter_configs,
    base_model_of,
    diffusers_lora_files,
    exports_adapters_alone,
    is_peft_model,
)
from pipeline.export.directory import WEIGHTS_FILE as WEIGHTS_FILE
from pipeline.export.directory import is_exported_file, make_directory_of, replace_export
from pipeline.export.final_weights import IS_NONE, like, put_missing_state, values_by_id
from pipeline.models.layered import LayeredModel, owner_of
from pipeline.models.libraries import is_diffusers_model
from pipeline.models.module_copies import with_tensors
from pipeline.models.quantised import quantised_layers
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.units import copy_modules, named_state
from pipeline.models.tensor_subclasses import dequantised, flattened, is_wrapper
from pipeline.stage.state_dict import EXTRA_STATE, packed

logger = get_logger(__name__)

_FILES = {"config": "config.json", "generation_config": "generation_config.json"}  # the model's attribute -> file name


def export_model(
    model: nn.Module | LayeredModel,
    weights: Mapping[str, Any],
    path: str | os.PathLike[str],
    *,
    init: str | None = None,
    processing_class: Any = False,
) -> Path:
    """Write `model` with these weights in place of its own; return the file or directory that was written.

    Args:
        init: where the initial weights came from. An adapter that is exported there leaves them in place.
        processing_class: the tokenizer or processor to save in a directory. None logs that it is missing, and False
            leaves it out silently.

    Raises:
        UserError: the weights are not finite, or the path cannot be written.
    """
    target = export_path(path)
    weights = {name: packed(weight) for name, weight in weights.items()}
    source = model.recipe.template if isinstance(model, CutModel) else model
    if isinstance(source, LayeredModel):
        tied = {name: weights[owner_of(source, name)] for name in source.ties}
        tensors = {name: weight for name, weight in weights.items() if not name.endswith(IS_NONE)}
        written = _write_state(_finite(tensors | tied), target, processing_class)
        write_config(transformers_config(source), written)
        return written
    trained = with_tensors(source, _twins(source, weights))
    put_missing_state(trained, weights)
    trained.register_state_dict_post_hook(_pack_extra_state)  # type: ignore[no-untyped-call]
    is_one_file = not hasattr(trained, "save_pretrained") or target.suffix == ".safetensors"
    unchecked_ids = {id(layer.weight) for _, layer in quantised_layers(trained)}  # packed bits may look like NaN
    is_adapter = not is_one_file and exports_adapters_alone(source)
    is_plain_directory = not (is_one_file or is_adapter or hasattr(source, "hf_quantizer"))
    if is_plain_directory:  # the exported config declares no quantisation
        trained = with_tensors(trained, dequantised)
    if is_adapter:  # an adapter does not need the base model's weights
        unchecked_ids |= {id(weight) for weight in trained.parameters() if not weight.requires_grad}
    _finite({name: weight for name, weight in trained.named_parameters() if id(weight) not in unchecked_ids})
    if is_one_file:
        return _write_state(trained.state_dict(), target, processing_class)
    if processing_class is None:
        report_no_processing_class(source, target)
    return write_directory(partial(_save_directory, trained, target), target, init, processing_class)


def export_path(path: object) -> Path:
    """Return the path that `export` was given; raise `UserError` if it is not a path."""
    if not isinstance(path, str | os.PathLike):
        raise UserError(f"export was given a {type(path).__name__}; expected a path")
    return Path(path).expanduser()


def report_no_processing_class(model: nn.Module, target: Path) -> None:
    """Log that a directory gets no tokenizer, except for a diffusers model, whose pipeline holds the tokenizer."""
    if not is_diffusers_model(base_model_of(model)):
        logger.info(f"{target} will contain no tokenizer or processor; to include one, pass processing_class=")


def whole_model(model: nn.Module | LayeredModel, weights: Mapping[str, Any]) -> nn.Module:
    """Return a copy of `model` with these weights, in evaluation mode. It shares no memory with `model`.

    Raises:
        UserError: the model consists of hand-written blocks.
    """
    source = model.recipe.template if isinstance(model, CutModel) else model
    if isinstance(source, LayeredModel):
        raise UserError(
            "result.model needs an nn.Module, and this model consists of hand-written blocks; use result.weights"
        )
    model_storages = {
        weight.untyped_storage().data_ptr()
        for weight in flattened(dict(source.named_parameters())).values()
        if type(weight.data) is Tensor and not weight.is_meta
    }
    weights = flattened({name: packed(weight) for name, weight in weights.items()})
    shared_names = [name for name, weight in weights.items() if weight.untyped_storage().data_ptr() in model_storages]
    weights |= {name: weights[name].clone() for name in shared_names}
    twin = _twins(source, weights)
    try:
        whole = copy_modules(source, twin)  # also rebinds to the copy the methods that attributes hold
    except UserError:
        whole = with_tensors(source, twin)
    put_missing_state(whole, weights)
    return whole.eval()


def _twins(model: nn.Module, weights: Mapping[str, Tensor]) -> Callable[[Tensor], Tensor]:
    """Return the function from each of a model's tensors to its counterpart in a copy with these weights."""
    values = values_by_id(model, weights)
    twins = {}
    for _, original in named_state(model):
        if id(original) in values:
            twins[id(original)] = like(original, values[id(original)])

    def twin(tensor: Tensor) -> Tensor:
        if id(tensor) in twins:
            return twins[id(tensor)]
        if tensor.is_meta or isinstance(tensor, nn.Parameter):
            return tensor
        return tensor.detach().to("cpu", copy=True)

    return twin


def save_processing_class(processing_class: Any, directory: Path) -> None:
    """Save a tokenizer or processor; if that fails for any reason but the disk, only warn, to keep the weights."""
    try:
        processing_class.save_pretrained(str(directory))
    except OSError:
        raise
    except Exception as error:
        logger.warning(f"warning: {type(processing_class).__name__} was not saved ({type_and_message(error)})")


def _save_directory(model: nn.Module, target: Path, directory: Path) -> None:
    """Write the files that the model's library loads into `directory`, which is to become `target`."""
    lora_files = diffusers_lora_files(model)
    if is_peft_model(model) or not lora_files:
        _save_pretrained(model, target, directory)
    state = dict(named_state(model))
    for path, file in lora_files.items():
        write_file({key: state[name] for key, name in file.names.items()}, directory / path, file.metadata)
    if is_diffusers_model(model) and adapter_configs(model) and not lora_files:
        logger.warning(
            f"warning: this model trains more than a LoRA adapter, so {target} contains all weights; load them with "
            "load_state_dict into a model with the same adapter, or export with merge=True to use from_pretrained"
        )


def _save_pretrained(model: nn.Module, target: Path, directory: Path) -> None:
    """Call the model's `save_pretrained`; if that fails for any reason but the disk, save its state dict instead."""
    try:
        tolerate_bad_configs(model)
        _drop_methods_of_original(model)
        with saving_on_this_rank(model):
            model.save_pretrained(str(directory))  # type: ignore[operator]
    except OSError, SafetensorError:
        raise
    except Exception as error:
        shutil.rmtree(directory)
        directory.mkdir()
        write_file(model.state_dict(), directory / WEIGHTS_FILE)
        logger.warning(
            f"warning: save_pretrained failed ({type_and_message(error)}); "
            f"{target / WEIGHTS_FILE} contains only the weights, for load_state_dict"
        )


def _drop_methods_of_original(model: nn.Module) -> None:
    """Drop a shallow copy's `save_pretrained` attribute if it only binds the class's method to the original model."""
    attribute = vars(model).get("save_pretrained")
    of_class = getattr(type(model), "save_pretrained", None)
    if attribute is None or of_class is None:
        return
    method = inspect.unwrap(attribute)
    if getattr(method, "__func__", method) is inspect.unwrap(of_class):
        del vars(model)["save_pretrained"]


def saving_on_this_rank(model: nn.Module) -> AbstractContextManager[None]:
    """Return a context in which transformers writes a model's files on any rank of a process group."""
    if not hasattr(type(model), "should_save_on_this_rank"):  # not a model of transformers
        return nullcontext()
    return patches.SAVING_RANK.applied(model, should_save_on_this_rank=bool)


def _pack_extra_state(model: nn.Module, state: dict[str, Any], prefix: str, metadata: Any) -> None:
    """Turn the extra state in a state dict into tensors, as safetensors needs them."""
    extra_names = [name for name in state if name.endswith(EXTRA_STATE)]
    for name in extra_names:
        try:
            state[name] = packed(state[name])
        except TypeError as error:
            logger.warning(f"{name} is omitted from the export: {error}")
            del state[name]


def _finite(weights: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Return `weights`; raise `UserError` if a tensor has no value or contains NaN."""
    for name, tensor in weights.items():
        if tensor.is_meta:
            raise UserError(f"{name} was never loaded, so nothing was exported; set init= to a file that contains it")
        if tensor.is_floating_point() and not is_wrapper(tensor) and bool(tensor.isnan().any()):
            raise UserError(f"{name} is NaN, so nothing was exported; train with a lower learning rate")
    return weights


def _write_state(state: Mapping[str, Tensor], target: Path, processing_class: Any) -> Path:
    if is_dir(target):
        write_directory(lambda directory: write_file(state, directory / WEIGHTS_FILE), target, None, processing_class)
        return target / WEIGHTS_FILE
    if processing_class not in (None, False):
        logger.info(
            f"{target} will contain no tokenizer or processor; to save that as well, export to an existing directory"
        )
    return write_file(state, target)


def write_file(state: Mapping[str, Tensor], target: Path, metadata: Mapping[str, str] = METADATA) -> Path:
    """Write a safetensors file atomically."""
    tensors = {}
    for name, value in state.items():
        if not isinstance(value, Tensor):
            raise UserError(f"safetensors can store only tensors, and {name} is not one; use torch.save")
        tensors[name] = dequantised(value.detach()).cpu()
    with replace_large_file(f"export to {target}", target) as unfinished:
        save_tensors(tensors, unfinished, metadata)
    return target


def write_directory(
    save: Callable[[Path], object], target: Path, init: str | None = None, processing_class: Any = None
) -> Path:
    """Save into a temporary directory and rename it. Files of the same names are replaced, and no others."""
    if exists(target) and not is_dir(target) and not is_exported_file(target):
        raise WriteFailed(
            f"export to {target}: that is a file, and this model is saved as a directory; use another path"
        )
    parent = target if is_dir(target) else target.parent
    with ExitStack() as stack:
        try:
            unfinished = stack.enter_context(scratch_path(parent, target.name))
            remove_leftovers(target.parent, target.name)  # from before the directory existed
            unfinished.mkdir()
            save(unfinished)
            if processing_class not in (None, False):
                save_processing_class(processing_class, unfinished)
            _follow_umask(unfinished)
            for file in filter(Path.is_file, unfinished.rglob("*")):
                with open(file, "rb") as opened:
                    os.fsync(opened.fileno())
            if is_file(target):
                make_directory_of(target)
            if is_dir(target):
                replace_export(unfinished, target, init=init)
            else:
                target.unlink(missing_ok=True)  # a broken link
                unfinished.rename(target)
            fsync_directory(parent)
        except (OSError, SafetensorError) as error:
            raise WriteFailed(
                f"export to {target}: cannot be written ({describe_write_error(error, target)})"
            ) from None
    return target


def _follow_umask(directory: Path) -> None:
    """Give the weight files in a new directory the umask's permissions; safetensors 0.8 lets only the owner read."""
    usual_mode = directory.stat().st_mode & 0o666
    for file in directory.rglob("*.safetensors"):
        if is_file(file) and not file.is_symlink():
            with suppress(OSError):  # some file systems have no permissions
                file.chmod(usual_mode)


def tolerate_bad_configs(model: nn.Module) -> None:
    """Make the model's configs warn, rather than raise, if they are invalid when saved.

    The model gets copies of its configs, since saving changes a config.
    """
    for name in _FILES:
        if hasattr(vars(model).get(name), "to_json_file"):
            config = copy.copy(vars(model)[name])
            vars(model)[name] = config
            patches.INVALID_CONFIGS.note()
            vars(config)["save_pretrained"] = partial(_save, config, name)


def _save(config: Any, name: str, directory: str, **options: Any) -> None:
    """Stand in for a config's `save_pretrained`, once; see `tolerate_bad_configs`."""
    del vars(config)["save_pretrained"]
    try:
        config.save_pretrained(directory, **options)
    except OSError:
        raise
    except Exception as error:
        was_written = _save_unchecked(config, name, directory)
        outcome = "was written without validation" if was_written else "was omitted"
        logger.warning(f"warning: the model's {name} is invalid ({type_and_message(error)}); {_FILES[name]} {outcome}")


def _save_unchecked(config: Any, name: str, directory: str) -> bool:
    """Write a config without validation, and return whether that worked."""
    path = Path(directory, _FILES[name])
    try:
        _serialisable(config).to_json_file(path)
        if name == "generation_config":  # a model loads without this file, but not with an invalid one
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
            except TypeError, ValueError:
                vars(config)[key] = _as_json(value)
    return config


def _as_json(value: Any) -> Any:
    if hasattr(value, "tolist") and not isinstance(value, type):
        value = value.tolist()
    if isinstance(value, dict):
        return {str(_as_json(key)): _as_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_as_json(item) for item in value]
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, str | int | float | None):
        return value
    return repr(value)
