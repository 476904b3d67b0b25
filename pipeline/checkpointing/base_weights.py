"""Frozen weights by reference: in a stage's state, an `Origin` stands for a weight that --init still has.

    model.layers.0.q.weight, and its scales      ─ by_reference ─►      base.layers.0.q.weight
                                                 ◄── restore ───

Checkpoints and joining replicas get the state in that form. The checksum is computed every time, since code may change
a frozen weight through `.data`, as with an EMA teacher. A weight that has changed is stored like any other.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from pipeline.checkpointing.weight_conversion import converted_for
from pipeline.checkpointing.weight_files import Source, checkpoint_at, open_files
from pipeline.errors import UserError, attempt
from pipeline.models.checksums import checksum
from pipeline.models.origins import BASE, Origin, finish_loading
from pipeline.models.quantised import VALUE, Entries, entry_name, quantised_layers, scales_of
from pipeline.stage.stage import Stage


class BaseReader:
    """Reads the weights that origins stand for, from `init` if that is given, else from their own sources."""

    def __init__(self, init: str | None = None) -> None:
        self._init = None if init is None or checkpoint_at(init) is not None else init
        self._opened: dict[str, Source | UserError] = {}
        self._converted: dict[tuple[str, str], Source] = {}

    def open(self, origins: Iterable[Origin]) -> None:
        """Open the origins' sources now; an open file can be read even after it has been deleted or replaced."""
        for where in {self._init or origin.source for origin in origins} - self._opened.keys():
            self._opened[where] = attempt(partial(open_files, where))

    def read(self, name: str, origin: Origin, device: torch.device | str = "cpu") -> tuple[Entries, Origin]:
        """Return the entries of the parameter `name`, and their origin in the source that was read.

        Raises:
            UserError: the source cannot be read, or has another value.
        """
        self.open([origin])
        source = self._opened[self._init or origin.source]
        if isinstance(source, UserError):
            raise UserError(
                f"the frozen weights are not in the checkpoint, and reading them from {origin.source} failed "
                f"({source}); restore the original files, or set init= to a copy of them"
            )
        if origin.converted_for:
            key = source.where, origin.converted_for
            if key not in self._converted:
                self._converted[key] = converted_for(source, origin.converted_for)
            source = self._converted[key]
        if all(stored_name in source.shapes for stored_name in origin.names.values()):
            entries, read_origin = origin.fetch(source.read, device)
            if read_origin.checksum == origin.checksum:
                return entries, replace(read_origin, source=source.address)
        raise UserError(
            f"{source.where} has different weights from those that the run was trained on: the frozen weight {name} "
            f"differs from the one originally loaded from {origin.source}; set init= to the original weights, or "
            "start a new run"
        )


def quantised_weights(stage: Stage) -> dict[str, nn.Module]:
    """Return the stage's quantised layers by the names of their weights."""
    layers: dict[str, nn.Module] = {}
    for prefix, module in stage.modules:
        for path, layer in quantised_layers(module):
            layers[f"{prefix}{path}weight"] = layer
    return layers


def by_reference(stage: Stage, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a stage's `tensors` ("model.NAME") with origins in place of the weights unchanged since loading."""
    state = dict(tensors)
    loaded = {} if stage.origins.self_contained else stage.origins.loaded
    layers = quantised_weights(stage) if loaded else {}
    for name, (origin, bits) in list(loaded.items()):
        if bits is not None and f"model.{name}" in state:
            entries = {VALUE: state[f"model.{name}"]} | scales_of(layers.get(name))
            if checksum(entries) != bits:
                loaded[name] = loaded[name]._replace(bits=None)  # not worth checking again
                continue
            for key in entries:
                state.pop(f"model.{entry_name(name, key)}", None)
            state[BASE + name] = origin.to_tensor()
    return state


@torch.no_grad()
def restore(stage: Stage, origins: Mapping[str, Origin]) -> None:
    """Give a stage's parameters the values that these origins stand for, reading only values that the stage lacks.

    Raises:
        UserError: the run has other initial weights, or they cannot be read.
    """
    loaded = stage.origins.loaded
    layers = quantised_weights(stage)
    reader = BaseReader(stage.origins.source)
    live = stage.state.model_state() | stage.state.borrowed_state()
    for name, origin in origins.items():
        in_memory = loaded.get(name)
        layer = layers.get(name)
        value = live[f"model.{name}"]
        present = {VALUE: value} | scales_of(layer)
        if present.keys() != origin.shapes.keys() or list(value.shape) != origin.shapes[VALUE]:
            raise UserError(
                f"the frozen weight {name} had a different shape or quantisation in the saved run; "
                "build the model as that run did, with the same BitsAndBytesConfig"
            )
        if in_memory is not None and in_memory.origin.is_same_value(origin):
            if in_memory.bits == checksum(present):
                continue
            origin = in_memory.origin
        entries, read_origin = reader.read(name, origin, value.device)
        value.data.copy_(entries[VALUE])
        loaded[name] = finish_loading(layer, entries, read_origin)  # in another dtype, the checksum will not match
