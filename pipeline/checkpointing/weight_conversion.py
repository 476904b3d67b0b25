"""Apply transformers' own conversion of stored weights, one tensor at a time.

    in the files                                             in the model
    encoder.layer.0.attention.attention.query.weight    ─►   layers.0.attention.q_proj.weight    renamed
    block_sparse_moe.experts.{0..7}.{w1,w3}.weight      ─►   mlp.experts.gate_up_proj            converted

`from_pretrained` does this for a whole model at once. Here the shapes are found on the meta device, and a converted
tensor is computed when it is read, so a rank reads only the parts of its own stage.
"""

import copy
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.checkpointing.weight_files import Source
from pipeline.errors import UserError
from pipeline.models.module_copies import with_tensors
from pipeline.models.origins import Read
from pipeline.models.replay.trial import explained
from pipeline.models.replay.units import named_state

CONVERTED = " (converted)"  # suffix of a converted tensor's name, since a stored tensor may have the same name


class Paired(NamedTuple):
    """A source, and a map from the model's tensor names to their names in the source."""

    source: Source
    names: dict[str, str]


@dataclass
class _Conversion:
    """Stored tensors that one of transformers' `WeightConverter`s turns into one or several of the model's tensors.

    Attributes:
        context: the converter's keyword arguments.
        inputs: stored name -> the converter's pattern that it matches, in the order of the experts.
    """

    converter: Any
    first_target: str
    context: Mapping[str, Any]
    inputs: dict[str, str] = field(default_factory=dict)

    def run(self, read: Read) -> dict[str, Tensor]:
        """Return the results by their names in the model."""
        converter = copy.deepcopy(self.converter)  # a converter accumulates its inputs as state
        for name, pattern in self.inputs.items():
            converter.add_tensor(self.first_target, name, pattern, partial(read, name))
        what = f"the initial weights for {self.first_target} cannot be converted"
        with explained(what, "use weights that from_pretrained loads into this model"):
            results = converter.convert(self.first_target, **self.context)
        return {name: value[0] if isinstance(value, list) else value for name, value in results.items()}


def transformers_model_in(model: nn.Module) -> tuple[str, Any] | None:
    """Return the prefix and the module of the outermost transformers model in `model`, if there is exactly one."""
    library = sys.modules.get("transformers.modeling_utils")
    if library is None or find_spec("transformers.core_model_loading") is None:
        return None
    outermost: dict[str, nn.Module] = {}
    for path, module in model.named_modules():
        if isinstance(module, library.PreTrainedModel) and not path.startswith(tuple(outermost)):
            outermost[f"{path}.".lstrip(".")] = module
    return outermost.popitem() if len(outermost) == 1 else None


def convert(source: Source, model: Any, state: Mapping[str, Tensor]) -> Paired:
    """Pair a source with a transformers model as `from_pretrained` does, without reading a tensor.

    Args:
        state: the model's tensors, by the names that they have without peft's wrappers.

    Raises:
        UserError: stored tensors do not fit their conversion, as when a part of one expert is missing.
    """
    names, conversions = _plan(source, model, state)
    shapes = dict(source.shapes)
    conversion_of: dict[str, _Conversion] = {}
    for conversion in conversions:
        for name in conversion.inputs:
            del shapes[name]
        for name, empty in conversion.run(lambda name: torch.empty(source.shapes[name], device="meta")).items():
            names[name] = name + CONVERTED
            shapes[name + CONVERTED] = empty.shape
            conversion_of[name + CONVERTED] = conversion

    def read(name: str) -> Tensor:
        if name not in conversion_of:
            return source.read(name)
        value = conversion_of[name].run(source.read)[name.removesuffix(CONVERTED)].contiguous()
        is_slice = value.untyped_storage().nbytes() > value.nbytes
        return value.clone() if is_slice else value

    return Paired(replace(source, shapes=shapes, read=read), names)


def _plan(source: Source, model: Any, state: Mapping[str, Tensor]) -> tuple[dict[str, str], list[_Conversion]]:
    """Return model name -> stored name for the tensors that are at most renamed, and the conversions."""
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightConverter, WeightRenaming, dot_natural_key, rename_source_key

    rules = get_model_conversion_mapping(model)
    renamings = [rule for rule in rules if isinstance(rule, WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, WeightConverter)]
    converter_of = {pattern: converter for converter in converters for pattern in converter.source_patterns}
    # Converters ask the model only for its parameters, by names that peft's wrappers would hide.
    state = dict(state)
    context = {"model": SimpleNamespace(get_parameter=state.__getitem__), "config": model.config}
    names: dict[str, str] = {}
    conversions: dict[str, _Conversion] = {}
    for stored in sorted(source.shapes, key=dot_natural_key):  # expert 10 follows expert 9
        name, pattern = rename_source_key(stored, renamings, converters, model.base_model_prefix, state)
        if name in state and pattern is not None:
            conversion = conversions.setdefault(name, _Conversion(converter_of[pattern], name, context))
            conversion.inputs[stored] = pattern
        elif name in state:
            names.setdefault(name, stored)
        elif stored in state:  # the tensor is stored under the model's name already
            names.setdefault(stored, stored)
    return names, list(conversions.values())


def reverted(model: Any, tensors: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
    """Yield a transformers model's tensors as `save_pretrained` stores them, holding back only parts of one tensor."""
    from transformers.core_model_loading import revert_weight_conversion

    model = with_tensors(model, lambda tensor: tensor)
    model._weight_conversions = None  # the conversions from loading may include a quantiser's
    state = {name: torch.empty(tensor.shape, device="meta") for name, tensor in named_state(model)}
    stored = revert_weight_conversion(model, dict(state))
    source = Source("", {name: tensor.shape for name, tensor in stored.items()}, stored.__getitem__)
    _, conversions = _plan(source, model, state)
    group_of: dict[str, set[str]] = {}
    for conversion in conversions:
        group = set(conversion.run(source.read))
        group_of |= dict.fromkeys(group, group)

    waiting = {}
    for name, tensor in tensors:
        waiting[name] = tensor
        group = group_of.get(name, {name})
        if group <= waiting.keys():
            yield from revert_weight_conversion(model, {member: waiting.pop(member) for member in group}).items()
    yield from revert_weight_conversion(model, waiting).items()


def converted_for(source: Source, class_name: str) -> Source:
    """Return the source as `convert` gives it for a class of transformers, built from the source's config.json.

    This lets a frozen weight that a checkpoint only refers to be read without the script's model.

    Raises:
        UserError: there is no such class or config.
    """
    what = f"{source.where} cannot be converted for {class_name}"
    remedy = "pass the whole save_pretrained directory, and use the version of transformers that the run used"
    with explained(what, remedy):
        import transformers

        kind = getattr(transformers, class_name)
        if source.config is None or not issubclass(kind, transformers.PreTrainedModel):
            raise UserError(f"{what}; {remedy}")
        with torch.device("meta"):
            model = kind(kind.config_class.from_dict(copy.deepcopy(source.config)))
    return convert(source, model, model.state_dict()).source
