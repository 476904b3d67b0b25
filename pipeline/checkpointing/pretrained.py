"""Initial weights (--init): read them, match them with the model, and copy each stage's part.

    FILE           safetensors, a torch state dict (read without running code) or MXNet's .params, detected by content
    FOLDER/        as save_pretrained writes it (config.json and one or several weight files), or a --checkpoint folder
    OWNER/MODEL    a save_pretrained folder on Hugging Face's hub

Names are those of the unsplit model, so every stage picks its own, whatever the partition. A file may hold a tied
parameter under any of its names, or under several.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.checkpointing.directory import find_latest
from pipeline.checkpointing.weight_names import pair_names
from pipeline.core.io.hf_hub import fetch, is_hub_model_id, missing_owner_hint
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import EXTRA_STATE, find_homes, packed

DERIVED = (".position_ids", ".token_type_ids")  # buffers of some versions that follow from the configuration
OPTIONAL = (".num_batches_tracked",)  # that early versions of torch did not have
WRAPPERS = ("state_dict", "model", "model_state_dict", "module", "net")  # keys of a state dict in a larger checkpoint
UNUSED_ALIAS = "cls.predictions.bias"  # takes no part in BERT's forward; in an untied BERT it differs from decoder.bias
UNLIKE_MXNET = ("mxnet-inception-v3", "mxnet-mobilenetv2")  # built from torchvision's layers, which are not MXNet's
SHOWN = 4  # names in a line


@dataclass(frozen=True)
class Source:
    """A source of weights: tensors by name, each read on demand; `shapes` are known beforehand.

    Attributes:
        format: "safetensors", "torch", "mxnet" or "checkpoint".
        metadata: the header's metadata of a safetensors file, or the stored settings of a checkpoint.
    """

    where: str
    shapes: Mapping[str, torch.Size]
    read: Callable[[str], Tensor]
    format: str = "torch"
    metadata: Mapping[str, Any] = field(default_factory=dict)


class Match(NamedTuple):
    """The result of matching a model's tensor names with those of a source."""

    found: dict[str, str]  # the model's name -> the source's
    missing: list[str]
    other_size: list[str]
    superfluous: list[str]  # of the source


# --- reading


def open_source(path: str | Path, config: Mapping[str, Any] | None = None) -> Source:
    """Open a file, a directory or a model on the hub; its config.json, if any, must agree with `config`.

    Raises:
        UserError: it cannot be read, holds no tensors, or is of another configuration.
    """
    if is_hub_model_id(path):
        return _named(str(path), open_source(_download(str(path)), config))
    path = Path(path)
    try:
        source = _open_folder(path, config or {}) if path.is_dir() else _open_file(path)
    except OSError as error:
        raise UserError(
            f"--init {path}: cannot be read ({error.strerror or error}){missing_owner_hint(path)}"
        ) from None
    if not source.shapes:
        raise UserError(f"--init {path}: there are no tensors in it; give a state dict or safetensors")
    return source


def _download(name: str) -> Path:
    """Download a model from the hub and return its directory; only old ones have no safetensors."""
    failure = None
    for stem, suffix in (("model", "safetensors"), ("pytorch_model", "bin")):
        whole = [f"{stem}.{suffix}", f"{stem}.{suffix}.index.json"]  # not variants such as model.fp16.safetensors
        try:
            folder = fetch(name, ["config.json", f"{stem}-*-of-*.{suffix}", f"{stem}.{suffix}*"], option="--init")
        except UserError as error:  # without the hub, the cache may still have the other format
            failure = failure or error
            continue
        if any((folder / file).is_file() for file in whole):
            return folder
    raise failure or UserError(
        f"--init {name}: it has neither model.safetensors nor pytorch_model.bin; download its weights and give the file"
    )


def _open_folder(path: Path, config: Mapping[str, Any]) -> Source:
    checkpoint = None if (path / "config.json").is_file() else find_latest(path)
    if checkpoint is not None:
        return _open_checkpoint(checkpoint)
    _check_config(path, config)
    for name in ("model.safetensors", "pytorch_model.bin"):
        if (path / name).is_file():
            return _named(str(path), _open_file(path / name))
        index = path / f"{name}.index.json"
        if index.is_file():
            return _named(str(path), _open_parts(path, index))
    raise UserError(
        f"--init {path}: no model.safetensors in it, nor an index of several; did save_pretrained write it?"
    )


def _named(where: str, source: Source) -> Source:
    return replace(source, where=where)


def _open_checkpoint(folder: Path) -> Source:
    from pipeline.checkpointing import dcp as checkpoint

    shapes = {
        name.removeprefix("model."): shape
        for name, shape in checkpoint.read_shapes(folder).items()
        if name.startswith("model.")
    }
    weights = cache(lambda: checkpoint.read_weights(folder))
    settings = checkpoint.read_values(folder).get("settings", {})
    return Source(str(folder), shapes, lambda name: weights()[name], "checkpoint", settings)


def _open_parts(path: Path, index: Path) -> Source:
    files = set(_json(index).get("weight_map", {}).values())
    parts = [_open_file(path / str(name)) for name in sorted(files)]
    part_of = {name: part for part in parts for name in part.shapes}
    shapes = {name: part.shapes[name] for name, part in part_of.items()}
    return Source(str(path), shapes, lambda name: part_of[name].read(name))


def _check_config(path: Path, config: Mapping[str, Any]) -> None:
    if not (path / "config.json").is_file():
        raise UserError(f"--init {path}: no config.json in it; give a folder that save_pretrained wrote, or a file")
    theirs = _json(path / "config.json")
    for name, value in config.items():
        if name in theirs and theirs[name] != value:
            raise UserError(
                f"--init {path}: its config.json has {name} {theirs[name]}, this model {value}; "
                "choose the --model, or give the --bert-config, that it was made with"
            )


def _json(path: Path) -> dict[str, Any]:
    try:
        values = parse_json(path.read_bytes())
    except ValueError as error:
        raise UserError(f"--init {path}: is {error}") from None
    if not isinstance(values, dict):
        raise UserError(f"--init {path}: holds no JSON object")
    return values


def _open_file(path: Path) -> Source:
    """Open a file by its magic bytes; the suffix only chooses the error for anything else."""
    from pipeline.models.mxnet.params import FILE

    with path.open("rb") as file:
        start = file.read(16)
    if start == FILE.to_bytes(16, "little"):
        return _open_params(path)
    if start[8:9] == b"{":  # a JSON header after its length
        return _open_safetensors(path)
    if start.startswith((b"PK", b"\x80")):  # a zip archive, or the pickle of early versions of torch
        return _open_state_dict(path)
    return {".safetensors": _open_safetensors, ".params": _open_params}.get(path.suffix, _open_state_dict)(path)


def _open_params(path: Path) -> Source:
    from pipeline.models.mxnet.params import from_bytes, from_mxnet_name

    try:
        tensors = {from_mxnet_name(name): tensor for name, tensor in from_bytes(path.read_bytes()).items()}
    except ValueError as error:
        raise UserError(f"--init {path}: cannot be read as MXNet's .params: {error}") from None
    return Source(str(path), {name: tensor.shape for name, tensor in tensors.items()}, tensors.__getitem__, "mxnet")


def _open_safetensors(path: Path) -> Source:
    from safetensors import SafetensorError, safe_open

    try:
        file: Any = safe_open(path, framework="pt")
    except SafetensorError as error:
        raise UserError(f"--init {path}: is no safetensors file, or damaged ({error})") from None
    shapes = {name: torch.Size(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118
    return Source(str(path), shapes, file.get_tensor, "safetensors", file.metadata() or {})


def _open_state_dict(path: Path) -> Source:
    try:
        with path.open("rb") as file:  # given a path, torch.load goes by the suffix
            loaded: Any = torch.load(file, map_location="cpu", weights_only=True)
    except OSError:
        raise
    except Exception as error:  # unpickling arbitrary bytes can raise anything
        why = str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
        raise UserError(
            f"--init {path}: is no state dict that can be read without running code ({why[:160]}); save "
            "model.state_dict(), or safetensors"
        ) from None
    for wrapper in WRAPPERS * 2:  # nested in either order
        if isinstance(loaded, Mapping) and isinstance(loaded.get(wrapper), Mapping):
            loaded = loaded[wrapper]
    items = loaded.items() if isinstance(loaded, Mapping) else ()
    tensors = {}
    for name, value in items:
        if isinstance(value, Tensor) or str(name).endswith(EXTRA_STATE):
            with suppress(TypeError):  # the module then keeps its own
                tensors[str(name)] = packed(value)
    return Source(str(path), {name: tensor.shape for name, tensor in tensors.items()}, tensors.__getitem__)


# --- matching


class Names(NamedTuple):
    """The unsplit model's state dict: the shape and the block of each tensor, and pairs of names of tied ones."""

    shapes: dict[str, torch.Size]
    blocks: dict[str, int]
    same: list[tuple[str, str]]


def names_of(model: LayeredModel, offered: Mapping[str, torch.Size]) -> Names:
    """Return the names of a model's tensors, with the tied ones as pairs.

    Placeholders of buffers take the `offered` shape; extra state and buffers of None are there only if offered.
    """
    names = Names({}, {}, list(model.ties.items()))
    first: dict[int, str] = {}
    flexible: dict[str, int] = {}
    for index, block in enumerate(model.blocks):
        for local, tensor in model.skeletons[index].state_dict(keep_vars=True).items():
            name = block.prefix + local
            if isinstance(tensor, Tensor) and not name.endswith(EXTRA_STATE):
                names.shapes[name], names.blocks[name] = tensor.shape, index
                if first.setdefault(id(tensor), name) != name:
                    names.same.append((first[id(tensor)], name))
        homes = find_homes([(block.prefix, model.skeletons[index])]).items()
        flexible |= {name: index for name, home in homes if home.is_persistent and home.takes_any_shape}
    for name, theirs in pair_names(names.blocks | flexible, offered).items():
        if name in flexible:
            names.shapes[name], names.blocks[name] = offered[theirs], flexible[name]
    return names


def match(
    wanted: Mapping[str, torch.Size], given: Mapping[str, torch.Size], *, same: Iterable[tuple[str, str]]
) -> Match:
    """Find a counterpart for each wanted name.

    `same` are pairs of names of one tensor; any name of a tensor serves all its other names. Nothing is taken of a
    layer that has a tensor of another size.
    """
    found = pair_names(wanted, given)
    used = set(found.values())
    for group in _tied_groups(same):
        theirs = next((found[name] for name in group if name in found), None)
        if theirs is not None:
            found |= {name: theirs for name in group if name in wanted and name not in found}
    missing = [name for name in wanted if name not in found and not name.endswith(OPTIONAL)]
    other_size = [name for name, theirs in found.items() if wanted[name] != given[theirs]]
    superfluous = [name for name in given if name not in used and not name.endswith(DERIVED)]
    resized = set(map(_layer, other_size))
    taken = {name: theirs for name, theirs in found.items() if _layer(name) not in resized}
    return Match(taken, missing, other_size, superfluous)


def _layer(name: str) -> str:
    return name.rpartition(".")[0]


def _tied_groups(pairs: Iterable[tuple[str, str]]) -> list[list[str]]:
    """Merge pairs of names of one tensor into one list of names per tensor."""
    groups: list[list[str]] = []
    for pair in pairs:
        touched = [group for group in groups if set(pair) & set(group)]
        merged = list(dict.fromkeys([*(name for group in touched for name in group), *pair]))
        groups = [*(group for group in groups if group not in touched), merged]
    return groups


def _first_block_of_head(matched: Match, model: LayeredModel, blocks: Mapping[str, int]) -> int:
    """Return the index of the first block that --init-partial may leave freshly initialised.

    A model that declares no head has as its head the last block with weights. If that block does not fit, the blocks
    directly before it of which nothing fits belong to the head, too.
    """
    if model.head or not blocks:
        return len(model.blocks) - model.head
    last = max(blocks.values())
    if all(blocks[name] != last for name in (*matched.missing, *matched.other_size)):
        return last
    return 1 + max((blocks[name] for name in matched.found if blocks[name] < last), default=last - 1)


def _report_match(
    matched: Match, model: LayeredModel, blocks: Mapping[str, int], *, where: str, partial: bool, detail: str = ""
) -> str:
    """Return a line about what is taken and what is left out; `detail` is added to an error about the body.

    Raises:
        UserError: something does not fit; with `partial`, something outside the head, or everything.
    """
    first_of_head = _first_block_of_head(matched, model, blocks) if matched.found else len(model.blocks)
    body = [name for name in (*matched.missing, *matched.other_size) if blocks[name] < first_of_head]
    problems = [
        f"{what}: {_listed(names)}"
        for what, names in (
            ("missing", [name for name in matched.missing if not partial or name in body]),
            ("of another size", [name for name in matched.other_size if not partial or name in body]),
            ("superfluous", [] if partial and matched.found else matched.superfluous),
        )
        if names
    ]
    if problems:
        remedy = detail if partial or body else "; --init-partial leaves heads out"
        raise UserError(f"--init {where} does not fit {model.name}: {'; '.join(problems)}{remedy}")
    line = f"initial weights from {where}: {len(set(matched.found.values()))} tensors"
    fresh = [name for name in blocks if name not in matched.found and not name.endswith(OPTIONAL)]
    left = [("of a fresh head", fresh), ("not used", matched.superfluous)]
    return "; ".join([line, *(f"{what}: {_listed(names)}" for what, names in left if names)])


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
    return ", ".join(names[:SHOWN]) + more


def check_initial_weights(model: LayeredModel, source: Source, *, partial: bool) -> tuple[Match, str]:
    """Match `source` with `model` without loading it; return the match and a line about it.

    Raises:
        UserError: the source does not fit the model; the same on every stage.
    """
    names = names_of(model, source.shapes)
    matched = match(names.shapes, source.shapes, same=names.same)
    if source.format == "mxnet" and model.name in UNLIKE_MXNET and not matched.found:
        raise UserError(
            f"--init {source.where}: weights trained by MXNet cannot be loaded into {model.name}, which has "
            "torchvision's layers; give weights that torchvision or heturun wrote, or train from scratch"
        )
    detail = _first_size_difference(matched, names, source)
    line = _report_match(matched, model, names.blocks, where=source.where, partial=partial, detail=detail)
    _check_ties(matched, names, model, source)
    return matched, line


def _first_size_difference(matched: Match, names: Names, source: Source) -> str:
    paired = pair_names(names.shapes, source.shapes) if matched.other_size else {}
    name = next((name for name in matched.other_size if name in paired), None)
    if name is None:
        return ""
    return f"; {name} has shape {tuple(source.shapes[paired[name]])} there, {tuple(names.shapes[name])} in the model"


def _check_ties(matched: Match, names: Names, model: LayeredModel, source: Source) -> None:
    """Refuse a source that holds different values for a parameter that the model shares."""
    for group in _tied_groups(names.same):
        stored = [matched.found[name] for name in group if name in matched.found and name != UNUSED_ALIAS]
        for other in dict.fromkeys(stored[1:]):
            if other != stored[0] and not torch.equal(source.read(stored[0]), source.read(other)):
                raise UserError(
                    f"--init {source.where}: {stored[0]} and {other} differ, but {model.name} uses one for both; "
                    "give --untied, or untie them in a model of your own"
                )


# --- loading


def load_initial_weights(
    live: Mapping[str, Tensor], model: LayeredModel, source: Source, *, partial: bool, stage: Stage | None = None
) -> str:
    """Copy into a stage's `live` tensors ('model.NAME') what the source has for them; return a line about it.

    Args:
        partial: whether a head may be left as it is.
        stage: takes the buffers and the extra state itself, which may change their shapes.

    Raises:
        UserError: the source does not fit the model; the same on every stage.
    """
    matched, line = check_initial_weights(model, source, partial=partial)
    found = {f"model.{name}": theirs for name, theirs in matched.found.items()}
    homes = {} if stage is None else stage.homes()
    with torch.no_grad():
        for name, tensor in live.items():
            if name in found and name not in homes:
                tensor.copy_(source.read(found[name]))
    if stage is not None:
        stage.restore({name: source.read(found[name]) for name in homes if name in found})
    return line
