"""Initial weights (--init): read them, match them with the model, and copy each stage's part.

    FILE           safetensors, a torch state dict (read without running code) or MXNet's .params, detected by content
    FOLDER/        as save_pretrained writes it (config.json and one or several weight files), or a --checkpoint folder
    OWNER/MODEL    a save_pretrained folder on Hugging Face's hub

Names are those of the unsplit model, so every stage picks its own, whatever the partition. A file may hold a tied
parameter under any of its names, or under several.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.checkpointing.weight_files import Source as Source
from pipeline.checkpointing.weight_files import checkpoint_at, open_files
from pipeline.checkpointing.weight_names import pair_names
from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel
from pipeline.models.origins import Loaded, Origin, checksum, dtype_name
from pipeline.models.quantised import VALUE
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import EXTRA_STATE, find_homes
from pipeline.stage.weights import parameter_refs

DERIVED = (".position_ids", ".token_type_ids")  # buffers of some versions that follow from the configuration
OPTIONAL = (".num_batches_tracked",)  # that early versions of torch did not have
UNUSED_ALIAS = "cls.predictions.bias"  # takes no part in BERT's forward; in an untied BERT it differs from decoder.bias
UNLIKE_MXNET = ("mxnet-inception-v3", "mxnet-mobilenetv2")  # built from torchvision's layers, which are not MXNet's
SHOWN = 4  # names in a line


class Match(NamedTuple):
    """The result of matching a model's tensor names with those of a source."""

    found: dict[str, str]  # the model's name -> the source's
    missing: list[str]
    other_size: list[str]
    superfluous: list[str]  # of the source


def open_source(path: str | Path, config: Mapping[str, Any] | None = None) -> Source:
    """Open a checkpoint, or else what `open_files` opens; raises `UserError` as that does."""
    directory = checkpoint_at(path)
    if directory is None:
        return open_files(path, config)
    from pipeline.checkpointing import dcp  # slow to import

    return dcp.weight_reader(directory)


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
        _note_origins(stage, live, source, matched.found)
    return line


def _note_origins(stage: Stage, live: Mapping[str, Tensor], source: Source, found: Mapping[str, str]) -> None:
    """Record where the frozen parameters that were just loaded come from."""
    frozen = {name for name, _, parameter in parameter_refs(stage.modules) if not parameter.requires_grad}
    for name in frozen | {tie.owner_name for tie in stage.ties if tie.frozen} if source.address else ():
        if name in found and type(value := live.get(f"model.{name}")) is Tensor:
            bits, shapes = checksum({VALUE: value}), {VALUE: list(value.shape)}
            origin = Origin(source.address, {VALUE: found[name]}, dtype_name(value.dtype), None, bits, shapes)
            stage.origins.loaded[name] = Loaded(origin, bits)
