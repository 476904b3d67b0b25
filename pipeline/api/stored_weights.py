"""Find the tensors of a user's model in the weights that `init=` names, without reading them."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import torch
from torch import nn

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.replay.meta import Stored
from pipeline.models.replay.units import named_state
from pipeline.stage.state_dict import find_homes
from pipeline.train.checkpointing.pretrained import Source, open_source
from pipeline.train.checkpointing.weight_names import pair_names

logger = get_logger(__name__, rank_zero_only=True)


def stored_weights(model: nn.Module, init: str | Path) -> Stored:
    """Return a reader for each of the model's tensors that `init` has under any of its names.

    What the model has no tensor of the stored shape for, such as extra state, is put into it at once.

    Raises:
        UserError: `init` cannot be read, has none of them, or has one with another shape.
    """
    source = open_source(init)
    homes = {name: home for name, home in find_homes([("", model)]).items() if home.is_persistent}
    paired = _paired_names(model, list(dict(named_state(model)) | homes), source)
    for name, home in sorted(homes.items(), key=lambda item: item[1].is_extra):
        fits = name not in paired or (home.buffer is not None and home.buffer.shape == source.shapes[paired[name]])
        if not fits and home.takes_any_shape:
            home.write(source.read(paired[name]), torch.device("cpu"))
    state, used = dict(named_state(model)), set(paired.values())
    paired = {name: theirs for name, theirs in paired.items() if name in state}
    if not paired:
        raise UserError(
            f"init={str(init)!r} has none of the model's tensors: it has names like {next(iter(source.shapes))}, the "
            f"model like {next(iter(state), 'none')}; name the weights that were saved from such a model"
        )
    for name, theirs in paired.items():
        if state[name].shape != source.shapes[theirs]:
            raise UserError(
                f"init={str(init)!r}: {name} has shape {tuple(source.shapes[theirs])} there, "
                f"{tuple(state[name].shape)} in the model; build the model with the config of those weights"
            )
    of_tensor = {id(state[name]): theirs for name, theirs in reversed(paired.items())}
    kept = [name for name, tensor in state.items() if id(tensor) not in of_tensor]
    unused = sorted(source.shapes.keys() - used)
    notes = [f"; {what}: {_some(names)}" for what, names in (("not in it", kept), ("not used", unused)) if names]
    logger.info(f"initial weights from {source.where}: {len(of_tensor)} tensors{''.join(notes)}")
    return {name: partial(source.read, of_tensor[id(each)]) for name, each in state.items() if id(each) in of_tensor}


def _paired_names(model: nn.Module, names: list[str], source: Source) -> dict[str, str]:
    """Pair names as they are, else without what peft adds, else also without transformers' base model prefix."""
    plain = [name.removeprefix("base_model.model.").replace(".base_layer.", ".") for name in names]
    prefix = f"{getattr(model, 'base_model_prefix', '')}."
    best: dict[str, str] = {}
    for spelling in (names, plain, [name.removeprefix(prefix) for name in plain]):
        pairs = pair_names(spelling, source.shapes)
        found = {name: pairs[spelt] for name, spelt in zip(names, spelling, strict=True) if spelt in pairs}
        best = max(best, found, key=len)
    return best


def _some(names: list[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")
