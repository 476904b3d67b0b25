"""Who has state: the one list that saving, resuming, giving to a joiner and taking from a giver all go by.

    name           tensors                         values          whose
    weights        model.<parameter or buffer>                     shared
    optimizer      optim.<parameter>.<key>                         of this replica
    updates                                        made, skipped   of this replica
    loss scale                                     scale ...       shared, and of float16 only
    plateau                                        best loss ...   shared, and of --lr-schedule plateau only
    synchroniser   sync.<parameter>.<key>          steps ...       shared; an error memory: of this replica

Tensors are named by parameter, so that any other number of stages finds its part. What is shared is equal on all
replicas at a stop; of the rest a checkpoint has the saver's, and all replicas go on from that, unless it is among what
each saves for itself (`pipeline.train.checkpointing.replica_state`). How many steps a synchroniser counts follows from
the position.

What a rank lends to its replicas: copies of its stage's state, and the chance to replace it between two programs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from pipeline.replicas.flat_params import StageVector
from pipeline.stage.executor import Executor
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.optim.state import allocate_state, state_keys
from pipeline.stage.stage import Stage
from pipeline.sync.protocol import HasState
from pipeline.train.lr.plateau import Plateau

Shapes = Mapping[str, torch.Size]
FAMILIES = {"model": "weights", "optim": "the optimizer's", "sync": "the synchroniser's"}


class Stateful(Protocol):
    """One who has state.

    Attributes:
        name: under which its values are kept, and by which people are told of it.
        shared: equal on all replicas at a stop; else each has its own.
        kinds: of tensors (`kind_of` a name) that it hopes for, or its name where that is values.
    """

    @property
    def name(self) -> str: ...
    @property
    def shared(self) -> bool: ...
    @property
    def kinds(self) -> frozenset[str]: ...

    def tensors(self) -> dict[str, Tensor]:
        """Its tensors by name; views of the live ones."""

    def values(self) -> dict[str, Any]:
        """The rest, as JSON."""

    def accepts(self, kind: str) -> bool:
        """Whether it goes on from tensors of this kind."""

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        """Where to put those of these tensors that it takes, and those that it cannot be without."""

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        """Goes on from what now stands in its room, and from these values; {} and {}: from nothing."""


class LoadReport(NamedTuple):
    """What became of the states that were given, in words."""

    taken: tuple[str, ...]
    left_out: tuple[str, ...]
    reinitialised: tuple[str, ...]

    def __str__(self) -> str:
        """
        >>> str(Told(("weights",), ("loss scale",), ()))
        'with weights; left out: loss scale'
        """
        rest = {"left out": self.left_out, "begun anew": self.reinitialised}
        parts = [
            f"with {', '.join(self.taken)}",
            *(f"{what}: {', '.join(names)}" for what, names in rest.items() if names),
        ]
        return "; ".join(parts)


class States:
    """The list: everybody who has state, in the order in which it is loaded."""

    def __init__(self, members: Sequence[Stateful]) -> None:
        self.members = tuple(members)

    def tensors(self) -> dict[str, Tensor]:
        return {name: tensor for member in self.members for name, tensor in member.tensors().items()}

    def values(self) -> dict[str, dict[str, Any]]:
        found = ((member.name, member.values()) for member in self.members)
        return {name: values for name, values in found if values}

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        return {name: memory for member in self.members for name, memory in member.load_targets(shapes).items()}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Mapping[str, Any]]) -> None:
        """Goes on from a `load_targets` that was filled, and from the values beside it."""
        for member in self.members:
            own = {name: tensor for name, tensor in tensors.items() if member.accepts(kind_of(name))}
            member.load(own, values.get(member.name, {}))

    @torch.no_grad()
    def copy_from(self, tensors: Mapping[str, Tensor], values: Mapping[str, Mapping[str, Any]]) -> None:
        """Becomes whoever gave this, bit for bit; micro-batches in flight keep the weights that they have.

        Raises:
            ValueError: the state of another stage or model.
        """
        load_targets = self.load_targets({name: tensor.shape for name, tensor in tensors.items()})
        missing = sorted(load_targets.keys() - tensors.keys())
        if missing:
            raise ValueError(f"the state of another stage was given: it has no {missing[0]}")
        for name, memory in load_targets.items():
            memory.copy_(tensors[name])
        self.load(load_targets, values)

    def load_report(self, names: Iterable[str], values: Iterable[str]) -> LoadReport:
        """Which of the given states (names of tensors, and of those who have values) are used here."""
        kinds, wanted = {kind_of(name) for name in names}, {kind for member in self.members for kind in member.kinds}
        taken = {kind for kind in kinds if self._takes(kind)} | (wanted & set(values))
        unknown = set(values) - {member.name for member in self.members}
        return LoadReport(*(_in_words(part) for part in (taken, (kinds | unknown) - taken, wanted - taken)))

    def _takes(self, kind: str) -> bool:
        return any(member.accepts(kind) for member in self.members)


def _in_words(kinds: Iterable[str]) -> tuple[str, ...]:
    found = ((kind.partition("."), kind) for kind in sorted(kinds))
    return tuple(
        f"{FAMILIES.get(family, family)} {key}" if key else FAMILIES.get(kind, kind) for (family, _, key), kind in found
    )


def kind_of(name: str) -> str:
    """What a tensor is, whosever it is: "model", or "optim" or "sync" with its key, less the number of one of several.

    >>> kind_of("model.conv1.weight"), kind_of("optim.conv1.weight.exp_avg"), kind_of("sync.conv1.weight.sums-2")
    ('model', 'optim.exp_avg', 'sync.sums')
    """
    family = name.partition(".")[0]
    return family if family == "model" else f"{family}.{name.rpartition('.')[2].partition('-')[0]}"


class WeightsState:
    """Parameters and persistent buffers, frozen ones too, under the unsplit model's names."""

    name, shared, kinds = "weights", True, frozenset({"model"})

    def __init__(self, stage: Stage) -> None:
        self._stage = stage

    def tensors(self) -> dict[str, Tensor]:
        return self._stage.model_state()

    def values(self) -> dict[str, Any]:
        return {}

    def accepts(self, kind: str) -> bool:
        return kind in self.kinds

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        """The live tensors themselves, past autograd, which saved running statistics but never reads them.

        Borrowed parameters are among them where their owner's is given.
        """
        self._stage.make_writable()
        borrowed = {name: tensor for name, tensor in self._stage.borrowed_state().items() if name in shapes}
        return {name: tensor.data for name, tensor in (self._stage.model_state() | borrowed).items()}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        return None  # they have been written to


class OptimizerState:
    """What the optimiser remembers per parameter, common to all versions of its weights."""

    name, shared = "optimizer", False

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._keys = state_keys(stage.optimizer)
        self.kinds = frozenset(f"optim.{key}" for key in self._keys or ())

    def tensors(self) -> dict[str, Tensor]:
        return {
            f"optim.{slot.name}.{key}": value
            for slot, state in zip(self._stage.weights.slots, self._stage.optimizer_states, strict=True)
            for key, value in state.items()
            if isinstance(value, Tensor)
        }

    def values(self) -> dict[str, Any]:
        return {}

    def accepts(self, kind: str) -> bool:
        return kind in self.kinds or (self._keys is None and kind.startswith("optim."))

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        parameters = self._stage.weights.slot_of  # a tied parameter may be stored under any of its names
        memory = {}
        for name, shape in shapes.items():
            parameter, _, key = name.removeprefix("optim.").rpartition(".")
            if self.accepts(kind_of(name)) and parameter in parameters:
                leaf, group = self._stage.leaf_and_group(parameters[parameter])
                memory[name] = allocate_state(key, shape, leaf, group)
        return memory

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        states = self._stage.optimizer_states
        for state in states:
            state.clear()
        for name, tensor in tensors.items():
            parameter, _, key = name.removeprefix("optim.").rpartition(".")
            states[self._stage.weights.slot_of[parameter]][key] = tensor


class _Numbers:
    """The part of those who have numbers and no tensors, and can do without them."""

    kinds: frozenset[str] = frozenset()

    def tensors(self) -> dict[str, Tensor]:
        return {}

    def accepts(self, kind: str) -> bool:
        return False

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        return {}


class UpdatesState(_Numbers):
    """How many updates the stage has made, and how many more it skipped after an overflow."""

    name, shared = "updates", False

    def __init__(self, stage: Stage) -> None:
        self._stage = stage

    def values(self) -> dict[str, Any]:
        return {"made": self._stage.updates, "skipped": self._stage.skipped_updates}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        self._stage.updates, self._stage.skipped_updates = values.get("made", 0), values.get("skipped", 0)


class LossScaleState(_Numbers):
    """The dynamic loss scale; only a stage that computes in float16 has one to speak of."""

    name, shared, kinds = "loss scale", True, frozenset({"loss scale"})

    def __init__(self, scaler: LossScaler) -> None:
        self._scaler = scaler

    def values(self) -> dict[str, Any]:
        return {"scale": self._scaler.scale, "good_steps": self._scaler.good_steps}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        if values:
            self._scaler.scale, self._scaler.good_steps = values["scale"], values["good_steps"]


class PlateauState(_Numbers):
    """How far the learning rate has fallen, and for how long the validation loss has not."""

    name, shared, kinds = "plateau", True, frozenset({"plateau"})

    def __init__(self) -> None:
        self.plateau = Plateau()

    def values(self) -> dict[str, Any]:
        return self.plateau._asdict()

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        self.plateau = Plateau(**values)


class SynchroniserState:
    """What a synchroniser remembers: vectors like the weights, cut into parameters and put together again."""

    name, shared = "synchroniser", True

    def __init__(self, sync: HasState, vector: StageVector) -> None:
        self._sync, self._vector = sync, vector
        self.kinds = frozenset(f"sync.{key}" for key in sync.remembers)

    def tensors(self) -> dict[str, Tensor]:
        return {
            f"sync.{name}.{key}": part
            for key, flat in self._sync.state().items()
            for name, part in self._vector.parameters(flat).items()
        }

    def values(self) -> dict[str, Any]:
        return dict(self._sync.values())

    def accepts(self, kind: str) -> bool:
        return kind in self.kinds

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        """Parts of new vectors; of a vector that is given at all, every parameter's part is wanted."""
        keys = sorted({name.rpartition(".")[2] for name in shapes if self.accepts(kind_of(name))})
        return {
            f"sync.{name}.{key}": part
            for key in keys
            for name, part in self._vector.parameters(self._vector.empty()).items()
        }

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        by_key: dict[str, dict[str, Tensor]] = {}
        for full, tensor in tensors.items():
            name, _, key = full.removeprefix("sync.").rpartition(".")
            by_key.setdefault(key, {})[name] = tensor
        self._sync.load_state({key: self._vector.joined(parts) for key, parts in by_key.items()})
        self._sync.load_values(values)


class StageReplicaState:
    """`ReplicaState` of a stage.

    Args:
        guard: held while weights or optimiser state change. recall: as that of `ReplicaState`.
    """

    def __init__(
        self,
        stage: Stage,
        states: States,
        executor: Executor,
        guard: AbstractContextManager[Any],
        load_replica_checkpoint: Callable[[], bool],
    ) -> None:
        self._stage, self._states, self._executor, self._guard = stage, states, executor, guard
        self.load_replica_checkpoint = load_replica_checkpoint

    def read(self) -> Tensor:
        return StageVector(self._stage, buffers=True).read()

    def write(self, x: Tensor) -> None:
        with self._guard:
            StageVector(self._stage, buffers=True).write(x)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        with self._guard:
            return self._stage.snapshot(self._tensors()), self._states.values()

    def load_state_dict(self, tensors: dict[str, Tensor], values: dict[str, Any]) -> dict[str, Tensor]:
        with self._guard:
            self._states.copy_from(tensors, values)
        return self._tensors()

    def _tensors(self) -> dict[str, Tensor]:
        return self._states.tensors() | self._stage.frozen_copies()

    def weights_replaced(self, microbatch: int) -> None:
        self._executor.share_tied_weight(microbatch)
