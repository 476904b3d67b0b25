"""Find the stored counterpart of each of a model's tensors, by names and shapes alone.

Names are those of the unsplit model, so every stage picks its own tensors, whatever the partition. A file may hold a
tied parameter under any of its names, or under several.

One matcher serves every model. It gives each tensor a reader, which applies transformers' own conversion to that tensor
alone.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor, nn

from pipeline.checkpointing.weight_conversion import CONVERTED, Paired, convert, converted_for, transformers_model_in
from pipeline.checkpointing.weight_files import Source
from pipeline.checkpointing.weight_names import pair_names
from pipeline.errors import UserError, attempt
from pipeline.models.dtypes import dtype_name
from pipeline.models.layered import LayeredModel
from pipeline.models.origins import Origin, StoredTensor
from pipeline.models.quantised import VALUE, quantisation_of, quantised_layers, scale_names
from pipeline.models.replay.adapters import adapter_parameters
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.units import named_state
from pipeline.stage.state_dict import EXTRA_STATE, find_homes

DERIVED = (".position_ids", ".token_type_ids")  # buffers of some versions that follow from the configuration
OPTIONAL = (".num_batches_tracked",)  # buffers that early versions of torch did not have
_PEFT_PREFIX = re.compile(r"^base_model\.(model\.)?")
_LAYER_WRAPPER = re.compile(r"(?<=\.)(base_layer|original_module|token_adapter|_orig_mod|_checkpoint_wrapped_module)\.")
_SAVED_COPY = re.compile(r"\.modules_to_save\.[^.]+\.")


@dataclass
class ModelState:
    """The state of an unsplit model, by name; its tensors need no values.

    Attributes:
        module: the whole model, unless it consists of hand-written blocks.
        blocks: the block index of each name in `tensors` and `flexible`.
        flexible: the extra state, and the buffers that take whatever shape is stored.
        quantised: the layer of each of bitsandbytes' weights.
        ties: for each tensor with several names, the list of its names.
    """

    name: str
    module: nn.Module | None
    tensors: dict[str, Tensor] = field(default_factory=dict)
    blocks: dict[str, int] = field(default_factory=dict)
    flexible: set[str] = field(default_factory=set)
    quantised: dict[str, nn.Module] = field(default_factory=dict)
    ties: list[list[str]] = field(default_factory=list)

    @classmethod
    def of(cls, model: nn.Module | LayeredModel) -> ModelState:
        """Describe a module, which counts as one block, or a model in blocks."""
        if isinstance(model, nn.Module):
            state = cls(type(model).__name__, model)
            state._add_block(0, "", model, dict(named_state(model)))
            same = []
        else:
            state = cls(model.name, model.recipe.template if isinstance(model, CutModel) else None)
            for index, (block, skeleton) in enumerate(zip(model.blocks, model.skeletons, strict=True)):
                state._add_block(index, block.prefix, skeleton, skeleton.state_dict(keep_vars=True))
            same = list(model.ties.items())
        if state.module is not None:  # a skeleton's weights do not say how they are quantised
            state.quantised |= {f"{path}weight": layer for path, layer in quantised_layers(state.module)}
        first_name: dict[int, str] = {}
        for name, tensor in state.tensors.items():
            if first_name.setdefault(id(tensor), name) != name:
                same.append((first_name[id(tensor)], name))
        state.ties = _tied_groups(same)
        return state

    def _add_block(self, index: int, prefix: str, module: nn.Module, entries: Mapping[str, object]) -> None:
        scales: set[str] = set()  # scales are read with their weight
        for path, layer in quantised_layers(module):
            self.quantised[f"{prefix}{path}weight"] = layer
            scales.update(scale_names(f"{path}weight", entries).values())
        for name, tensor in entries.items():
            if isinstance(tensor, Tensor) and not name.endswith(EXTRA_STATE) and name not in scales:
                self.tensors[prefix + name] = tensor
                self.blocks[prefix + name] = index
        for name, home in find_homes([(prefix, module)]).items():
            if home.is_persistent and home.takes_any_shape:
                self.flexible.add(name)
                self.blocks[name] = index


def _tied_groups(pairs: Iterable[tuple[str, str]]) -> list[list[str]]:
    """Merge pairs of names of one tensor into one list of names per tensor."""
    groups: list[list[str]] = []
    for pair in pairs:
        touched = [group for group in groups if set(pair) & set(group)]
        merged = list(dict.fromkeys([*(name for group in touched for name in group), *pair]))
        groups = [*(group for group in groups if group not in touched), merged]
    return groups


class Match(NamedTuple):
    """What a source has for a model, by the model's names.

    Attributes:
        found: readers for the usable tensors. A layer that has a tensor of another size is skipped entirely.
        missing: the names that the source lacks, except those that the model may keep, such as new adapters.
        other_size: name -> a phrase with both shapes, for each tensor whose stored shape differs.
        left_out: `missing`, and the layers of `other_size`.
        superfluous: the source's names that have no counterpart.
    """

    found: dict[str, StoredTensor]
    missing: list[str]
    other_size: dict[str, str]
    left_out: list[str]
    superfluous: list[str]


def match(state: ModelState, files: Source) -> Match:
    """Match a model with a source.

    Raises:
        UserError: a weight is quantised only in the source, or transformers cannot convert it.
    """
    source, names = _best_pairing(state, files)
    used = set(names.values())
    for group in state.ties:
        stored_names = [names[name] for name in group if name in names]
        if stored_names:
            names = dict.fromkeys(group, stored_names[0]) | names
    optional = _optional_names(state)
    for name, original in _saved_copies(state).items():
        if original is None:
            optional.add(name)
        elif original in names:
            names.setdefault(name, names[original])

    class_name = _converting_class(state, files, source)
    readable = {}
    other_size = {}
    for name in state.blocks:
        if name not in names:
            continue
        origin, shape = _origin(state, name, source, names[name], class_name)
        readable[name] = StoredTensor(origin, source.read)
        used.update(origin.names.values())
        stored_shape = source.shapes[names[name]]
        if shape != stored_shape:
            other_size[name] = f"{name} has shape {tuple(stored_shape)} in the file, but {tuple(shape)} in the model"
    resized = set(map(_layer, other_size))
    readable = {name: stored for name, stored in readable.items() if _layer(name) not in resized}
    left_out = [name for name in state.tensors if name not in readable and name not in optional]
    missing = [name for name in left_out if name not in names]
    superfluous = [name for name in source.shapes if name not in used and not name.endswith(DERIVED)]
    return Match(readable, missing, other_size, left_out, superfluous)


def _layer(name: str) -> str:
    return name.rpartition(".")[0]


def _best_pairing(state: ModelState, source: Source) -> Paired:
    """Pair names as they are, without library prefixes, or by transformers' conversion: whichever finds most."""
    names = list(state.blocks)
    if state.module is None:
        return Paired(source, pair_names(names, source.shapes))
    plain = [_LAYER_WRAPPER.sub("", _PEFT_PREFIX.sub("", name)) for name in names]
    base_prefix = f"{getattr(state.module, 'base_model_prefix', '')}."
    candidates = []
    for spelling in (names, plain, [name.removeprefix(base_prefix) for name in plain]):
        pairs = pair_names(spelling, source.shapes)
        candidates.append(Paired(source, _respelt(pairs, dict(zip(names, spelling, strict=True)))))

    inner = transformers_model_in(state.module)
    if inner is not None and source.format != "checkpoint":
        prefix, model = inner
        inside = {name: _LAYER_WRAPPER.sub("", name.removeprefix(prefix)) for name in names if name.startswith(prefix)}
        tensors = {inside[name]: tensor for name, tensor in state.tensors.items() if name in inside}
        converted, pairs = convert(source, model, tensors)
        # Some conversions keep a tensor's name. They apply to what save_pretrained wrote, but not to a state dict.
        precedence = len(candidates) if source.config is None else 0
        candidates.insert(precedence, Paired(converted, _respelt(pairs, inside)))
    return max(candidates, key=lambda paired: len(paired.names))


def _respelt(pairs: Mapping[str, str], spelling: Mapping[str, str]) -> dict[str, str]:
    return {name: pairs[spelt] for name, spelt in spelling.items() if spelt in pairs}


def _optional_names(state: ModelState) -> set[str]:
    """Return the tensors that a source need not have: adapters, and the buffers that transformers computes."""
    optional = {name for name in state.tensors if name.endswith(OPTIONAL)}
    if state.module is None:
        return optional
    identities = set(map(id, adapter_parameters(state.module)))
    for module in state.module.modules():
        if type(module).__module__.startswith("transformers."):
            identities.update(map(id, module.buffers(recurse=False)))
    return optional | {name for name, tensor in named_state(state.module) if id(tensor) in identities}


def _saved_copies(state: ModelState) -> dict[str, str | None]:
    """Return the original of each tensor in peft's `modules_to_save`; None if the copy has been trained already."""
    tensors = {} if state.module is None else dict(named_state(state.module))
    originals: dict[str, str | None] = {}
    for name, tensor in tensors.items():
        original = _SAVED_COPY.sub(".original_module.", name)
        if original != name and original in tensors:
            has_values = not (tensor.is_meta or tensors[original].is_meta)
            is_trained = has_values and not torch.equal(tensor, tensors[original].to(tensor))
            originals[name] = None if is_trained else original
    return originals


def _converting_class(state: ModelState, files: Source, converted: Source) -> str:
    """Return the class with which `converted_for` repeats the conversion of `files`; "" if there is none."""
    inner = None if state.module is None else transformers_model_in(state.module)
    shapes = {name: shape for name, shape in converted.shapes.items() if name.endswith(CONVERTED)}
    if inner is None or not shapes:
        return ""
    class_name = next(kind.__name__ for kind in type(inner[1]).__mro__ if kind.__module__.startswith("transformers."))
    repeated = attempt(lambda: converted_for(files, class_name))
    if isinstance(repeated, Source) and shapes.items() <= repeated.shapes.items():
        return class_name
    return ""


def _origin(state: ModelState, name: str, source: Source, stored: str, class_name: str) -> tuple[Origin, torch.Size]:
    """Return how a tensor of the model is made from the source's `stored`, and the shape that `stored` must have."""
    if name not in state.tensors:  # extra state, or a buffer of None
        return Origin("", {VALUE: stored}, dtype=""), source.shapes[stored]
    scales = scale_names(stored, source.shapes)
    if scales and name not in state.quantised:
        raise UserError(
            f"init={source.where!r}: {stored} is quantised in the file, but not in the model; "
            "call heturun.quantize on the model with the config that was used to quantise the file"
        )
    quantisation = None
    shape = source.shapes[stored] if name in state.flexible else state.tensors[name].shape
    dtype = state.tensors[name].dtype
    if name in state.quantised and not scales:
        quantisation, shape, dtype = quantisation_of(state.quantised[name])
    names = {VALUE: stored, **scales}
    if not stored.endswith(CONVERTED):
        return Origin(source.address, names, dtype_name(dtype), quantisation), shape
    address = source.address if class_name else ""  # else checkpoints must hold the weight itself
    return Origin(address, names, dtype_name(dtype), quantisation, converted_for=class_name), shape
