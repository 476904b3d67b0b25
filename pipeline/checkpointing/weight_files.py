"""Open files of weights, so that their tensors can be read one by one; `pretrained.py` lists the kinds."""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor

from pipeline.checkpointing.directory import find_latest
from pipeline.checkpointing.torch_files import Foreign, load_torch_file
from pipeline.cluster.snapshots.store import may_be_fetched
from pipeline.core.io.hf_hub import fetch, is_hub_model_id, missing_owner_hint
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError
from pipeline.stage.state_dict import EXTRA_STATE, packed

WRAPPERS = ("state_dict", "model", "model_state_dict", "module", "net")  # keys of a state dict in a larger checkpoint
# The files of weights that transformers and diffusers save, the preferred first.
_MAIN_FILES = (
    "model.safetensors",
    "pytorch_model.bin",
    "diffusion_pytorch_model.safetensors",
    "diffusion_pytorch_model.bin",
)
_DIFFUSERS_VARIANT = re.compile(r"diffusion_pytorch_model\.(\w+\.safetensors|safetensors\.index\.\w+\.json)")
_PIPELINE_INDEX = "model_index.json"  # marks the directory of a diffusers pipeline, with a folder for each component
_DENOISERS = ("transformer", "unet")


@dataclass(frozen=True)
class Source:
    """A source of weights: tensors by name, each read on demand; `shapes` are known beforehand.

    Attributes:
        read: returns a tensor with memory of its own.
        format: "safetensors", "torch", "mxnet" or "checkpoint".
        metadata: the header's metadata of a safetensors file, or the stored settings of a checkpoint.
        config: the config.json of a save_pretrained directory.
    """

    where: str
    shapes: Mapping[str, torch.Size]
    read: Callable[[str], Tensor]
    format: str = "torch"
    metadata: Mapping[str, Any] = field(default_factory=dict)
    config: Mapping[str, Any] | None = None

    @property
    def address(self) -> str:
        """The name that reopens the source from any working directory; "" for a checkpoint, which rotation removes."""
        if self.format == "checkpoint":
            return ""
        return self.where if is_hub_model_id(self.where) else os.path.abspath(self.where)


def checkpoint_at(path: str | Path) -> Path | None:
    """Return the checkpoint that `path` names, if it names one rather than files of weights."""
    if not os.path.isdir(path) or os.path.isfile(Path(path, "config.json")):
        return None
    return find_latest(path)


def open_files(path: str | Path, config: Mapping[str, Any] | None = None) -> Source:
    """Open a file, a directory or a model on the hub; its config.json, if any, must agree with `config`.

    Raises:
        UserError: the source cannot be read, holds no tensors, or is of another configuration.
    """
    if is_hub_model_id(path):
        return replace(open_files(_download(str(path)), config), where=str(path))
    path = Path(path)
    try:
        if path.is_dir():
            source = _open_folder(model_folder(path), config or {})
        else:
            source = _open_file(path)
    except OSError as error:
        raise UserError(
            f"--init {path}: cannot be read ({error.strerror or error}){missing_owner_hint(path)}"
        ) from None
    if not source.shapes:
        raise UserError(f"--init {path}: contains no tensors; pass a state dict or safetensors")
    return source


def model_folder(path: Path) -> Path:
    """Return the folder of the transformer or U-Net in a diffusers pipeline's directory, and any other path as it is.

    Raises:
        UserError: the pipeline has no such component, or several.
    """
    has_own_weights = any(any(path.glob(f"{name}*")) for name in _MAIN_FILES)
    if has_own_weights or not (path / _PIPELINE_INDEX).is_file():
        return path
    entries = _json(path / _PIPELINE_INDEX)  # a component has [library, class], or [null, null] if it is left out
    components = [name for name, entry in entries.items() if isinstance(entry, list) and all(entry)]
    denoisers = [name for name in components if name.startswith(_DENOISERS)]
    if len(denoisers) != 1:
        raise UserError(
            f"--init {path}: cannot choose among the components {', '.join(components)}; "
            "pass the directory of one of them"
        )
    return path / denoisers[0]


def _download(name: str) -> Path:
    """Download a model from the hub and return its directory; of a diffusers pipeline, only the denoiser."""
    first_error = None
    in_pipelines = [f"{folder}/diffusion_pytorch_model.safetensors" for folder in _DENOISERS]
    for main_file in (*_MAIN_FILES, *in_pipelines):
        stem, _, suffix = main_file.rpartition(".")
        configs = [str(Path(main_file).with_name("config.json"))]
        if main_file in in_pipelines:
            configs.append(_PIPELINE_INDEX)
        # Variants such as model.fp16.safetensors do not count.
        main_files = [main_file, f"{main_file}.index.json"]
        try:
            directory = fetch(name, [*configs, f"{stem}-*-of-*.{suffix}", f"{main_file}*"], option="--init")
        except UserError as error:  # without the hub, the cache may still have another format
            if first_error is None:
                first_error = error
            continue
        if any((directory / file).is_file() for file in main_files):
            return directory
    if first_error is not None:
        raise first_error
    raise UserError(f"--init {name}: contains none of {', '.join(_MAIN_FILES)}; download and pass its weights file")


def _open_folder(path: Path, config: Mapping[str, Any]) -> Source:
    stored_config = _checked_config(path, config)
    for name in _MAIN_FILES:
        if (path / name).is_file():
            return replace(_open_file(path / name), where=str(path), config=stored_config)
        index = path / f"{name}.index.json"
        if index.is_file():
            return replace(_open_parts(path, index), config=stored_config)

    # diffusers' models are often downloaded in one variant, such as fp16.
    variants = [file for file in path.iterdir() if _DIFFUSERS_VARIANT.fullmatch(file.name)]
    if len(variants) == 1:
        (variant,) = variants
        if variant.suffix == ".json":
            return replace(_open_parts(path, variant), config=stored_config)
        return replace(_open_file(variant), config=stored_config)
    raise UserError(
        f"--init {path}: contains no model.safetensors, diffusion_pytorch_model.safetensors or shard index; "
        "pass a directory that a job or save_pretrained wrote, or the weights file"
    )


def _open_parts(path: Path, index: Path) -> Source:
    files = set(_json(index).get("weight_map", {}).values())
    parts = [_open_file(path / str(name)) for name in sorted(files)]
    part_of = {name: part for part in parts for name in part.shapes}
    shapes = {name: part.shapes[name] for name, part in part_of.items()}
    return Source(str(path), shapes, lambda name: part_of[name].read(name))


def _checked_config(path: Path, config: Mapping[str, Any]) -> dict[str, Any] | None:
    if not (path / "config.json").is_file():  # as in the export of a model that is not transformers'
        return None
    stored_config = _json(path / "config.json")
    for name, value in config.items():
        # The tensors' shapes show the size of the vocabulary, which may grow.
        if name != "vocab_size" and name in stored_config and stored_config[name] != value:
            raise UserError(
                f"--init {path}: its config.json has {name} {stored_config[name]}, but this model has {value}; "
                "use the --model or --bert-config that it was created with"
            )
    return stored_config


def _json(path: Path) -> dict[str, Any]:
    try:
        values = parse_json(path.read_bytes())
    except ValueError as error:
        raise UserError(f"--init {path}: is {error}") from None
    if not isinstance(values, dict):
        raise UserError(f"--init {path}: is not a JSON object")
    return values


def _open_file(path: Path) -> Source:
    """Open a file by its magic bytes; the suffix only chooses the error for anything else."""
    from pipeline.zoo.mxnet.params import FILE

    with path.open("rb") as file:
        start = file.read(16)
    if start == FILE.to_bytes(16, "little"):
        return _open_params(path)
    if start[8:9] == b"{":  # a JSON header after its length
        return _open_safetensors(path)
    if start.startswith((b"PK", b"\x80")):  # a zip archive, or the pickle of early versions of torch
        return _open_state_dict(path)
    if path.suffix == ".safetensors":
        return _open_safetensors(path)
    if path.suffix == ".params":
        return _open_params(path)
    return _open_state_dict(path)


def _open_params(path: Path) -> Source:
    from pipeline.zoo.mxnet.params import from_bytes, from_mxnet_name

    try:
        tensors = {from_mxnet_name(name): tensor for name, tensor in from_bytes(path.read_bytes()).items()}
    except ValueError as error:
        raise UserError(f"--init {path}: cannot be read as MXNet's .params: {error}") from None
    return _in_memory(path, tensors, "mxnet")


def _in_memory(path: Path, tensors: Mapping[str, Tensor], kind: str) -> Source:
    shapes = {name: tensor.shape for name, tensor in tensors.items()}
    return Source(str(path), shapes, lambda name: tensors[name].detach().clone(), kind)


def _open_safetensors(path: Path) -> Source:
    from safetensors import SafetensorError, safe_open

    file: Any
    try:
        # The pages of a mapped file would count as this process's memory for the whole run.
        file = safe_open(path, framework="pt", backend="pread")
    except SafetensorError as error:
        raise UserError(f"--init {path}: is not a safetensors file, or is damaged ({error})") from None
    shapes = {name: torch.Size(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118

    def read(name: str) -> Tensor:
        try:
            if file.get_slice(name).get_dtype() == "F4":  # safetensors 0.8 reads these only from a mapped file
                mapped: Any = safe_open(path, framework="pt")
                return cast(Tensor, mapped.get_tensor(name)).view(torch.uint8).clone().view(torch.float4_e2m1fn_x2)
            tensor: Tensor = file.get_tensor(name)
        except (SafetensorError, OSError) as error:
            raise UserError(f"--init {path}: {name} cannot be read ({error}); restore the file") from None
        return tensor

    return Source(str(path), shapes, read, "safetensors", file.metadata() or {})


def _open_state_dict(path: Path) -> Source:
    if may_be_fetched(path):  # a snapshot names its frozen weights' files, and could name a file that it brought
        raise UserError(f"{path} may have come from another host, so it is not unpickled; pass a safetensors file")
    try:
        with path.open("rb") as file:
            loaded = load_torch_file(file)
    except OSError:
        raise
    except Exception as error:  # unpickling arbitrary bytes can raise anything
        raise _no_state_dict(path, _reason(error)) from None
    for wrapper in WRAPPERS * 2:  # nested in either order
        if isinstance(loaded, Mapping) and isinstance(loaded.get(wrapper), Mapping):
            loaded = loaded[wrapper]
    if isinstance(loaded, Foreign):
        raise _no_state_dict(path, "it contains an object of an unsupported class, such as a whole model")
    items = loaded.items() if isinstance(loaded, Mapping) else ()
    tensors = {}
    for name, value in items:
        if isinstance(value, Foreign):
            raise _no_state_dict(path, f"{name!r:.60} is an object of an unsupported class")
        if isinstance(value, Tensor) or str(name).endswith(EXTRA_STATE):
            with suppress(TypeError):  # the module then keeps its own extra state
                tensors[str(name)] = packed(value)
    return _in_memory(path, tensors, "torch")


def _no_state_dict(path: Path, reason: str) -> UserError:
    return UserError(
        f"--init {path}: is not a state dict that can be read without running code ({reason}); "
        "save model.state_dict() instead, or use safetensors"
    )


def _reason(error: Exception) -> str:
    """Return what an error says of the file, without torch's advice to let it run code."""
    message = str(error).rpartition("WeightsUnpickler error:")[2]
    message = message.rpartition(torch.serialization.UNSAFE_MESSAGE)[2].strip()
    return message.splitlines()[0][:160] if message else type(error).__name__
