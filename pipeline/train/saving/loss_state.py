"""The part of checkpoints and rejoins that holds what a loss function writes (`models/replay/loss_state.py`).

Everything is stored as a tensor, since a checkpoint has only the first stage's values. A stage offers the writes that
it makes, and a checkpoint takes each from the first such stage, which alone is sure to have its real value.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from pipeline.models.replay.blocks import Segment
from pipeline.models.replay.loss_state import IN_PLACE, Name, Places, is_same, is_state
from pipeline.stage.json_state import decode, encode
from pipeline.stage.stage import Stage
from pipeline.train.saving.stateful import LOSS, Shapes, Stateful

# The forms in which a value is stored.
ON_DEVICE = "device"
ON_HOST = "host"
AS_JSON = "json"


class LossState:
    """The `Stateful` for the segments of a worker, whose loss writes state other than a log."""

    name = "loss state"
    shared = False
    kinds = frozenset({LOSS})

    def __init__(self, stage: Stage, segments: list[Segment]) -> None:
        self._stage = stage
        self._instance = segments[0].instance
        plan = self._instance.plan
        writes = [write for write in plan.loss_writes if write[0] not in plan.loss_logs]
        if len(segments) > 1:  # a later stage may be on a lower rank, and must not hide the first writer's value
            made = [write for write in writes if any(write[2] in segment.positions for segment in segments)]
        else:
            made = [write for write in writes if write[2] < segments[0].positions.stop]
        self._names: set[Name] = {(holder, key) for holder, key, _ in made}
        self._of_others = {(holder, key) for holder, key, _ in writes} - self._names
        self._holders = {holder for holder, key in self._names if key != IN_PLACE}
        self._first_values = dict(self._places().values_in(self._holders))

    def _places(self) -> Places:
        return Places(self._instance, self._instance.recipe.loss)

    def _written(self) -> Iterator[tuple[Name, Any]]:
        """Yield what start-up has seen written, and what has changed beside it since, as in a later phase of a run."""
        places = self._places()
        for name, value in places.values_in(self._holders):
            has_changed = not is_same(self._first_values.get(name), value) and name not in self._of_others
            if (name in self._names or has_changed) and is_state(value):
                yield name, value
        for holder, key in sorted(self._names, key=str):
            if key == IN_PLACE and holder in places.tensors:
                yield (holder, key), places.tensors[holder]

    def tensors(self) -> dict[str, Tensor]:
        stored = {}
        with self._stage.state.lock:  # no forward is under way
            for name, value in self._written():
                if isinstance(value, Tensor):
                    form = ON_DEVICE if value.device == self._stage.weights.device else ON_HOST
                    tensor = value.detach().contiguous()
                else:
                    form = AS_JSON
                    tensor = torch.frombuffer(bytearray(json.dumps(encode(value)).encode()), dtype=torch.uint8)
                stored[f"{LOSS}.{json.dumps([*name, form])}"] = tensor
        return stored

    def values(self) -> dict[str, Any]:
        return {}

    def accepts(self, kind: str) -> bool:
        return kind == LOSS

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        return {name: torch.empty(0, device="meta") for name in shapes if name.startswith(f"{LOSS}.")}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        """Write the stored values to those places that the loss still has."""
        if not tensors:
            return
        device = self._stage.weights.device
        places = self._places()
        for stored_name, tensor in tensors.items():
            holder, key, form = json.loads(stored_name.removeprefix(f"{LOSS}."))
            place = places.get((holder, key))
            if place is None:
                continue
            if form == AS_JSON:
                place.write(decode(json.loads(tensor.numpy().tobytes()), like=place.read(), device=device))
            else:
                place.write(tensor.to(device) if form == ON_DEVICE else tensor)


def loss_states(stage: Stage) -> list[Stateful]:
    """Return the `LossState` of a stage, if its loss has any."""
    segments = [chunk.segment for chunk in stage.chunks if chunk.segment is not None]
    if not segments:
        return []
    plan = segments[0].instance.plan
    has_state = any(holder not in plan.loss_logs for holder, _, _ in plan.loss_writes)
    return [LossState(stage, segments)] if has_state else []
