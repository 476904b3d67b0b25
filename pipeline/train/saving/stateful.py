"""The stateful parts of a rank, in the one list that checkpoints and joining replicas both use.

    name           tensors                         values          scope
    weights        model.<name in the state dict>                  shared
                   unset.<buffer that is None>
                   base.<frozen weight that --init has>
    optimizer      optim.<parameter>.<key>                         per replica
    updates                                        made, skipped   per replica
    loss scale                                     scale ...       per replica; float16 only
    gradient norms                                 squares         per replica; lagged clipping only
    plateau                                        best loss ...   shared; --lr-schedule plateau only
    scheduler                                      its state_dict  shared; a user's torch scheduler only
    weight average ema.<parameter or buffer>       update          shared; --model-ema only
    loss state     loss.<place>                                    per replica; `loss_state.py`
    synchroniser   sync.<parameter>.<key>          steps ...       shared; error-feedback residuals per replica

Tensors are named by parameter, so that a run with another partition finds its part. Shared state is equal on all
replicas at a sync point. A checkpoint holds the writer pipeline's per-replica state, and all replicas resume from that
state unless they have saved their own (`checkpoint_manager.py`). A synchroniser's step count follows from the position
in the data.

A checkpoint also holds what only a resume needs: the position in the data, the sampler's order, the state of a stream
and of the log, and statistics that have not been averaged.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import copy
from typing import Any, NamedTuple, Protocol, override

import torch
from torch import Tensor

from pipeline.checkpointing import base_weights
from pipeline.checkpointing.frozen_weights import frozen_names
from pipeline.core.log import get_logger
from pipeline.models.origins import BASE, Origin
from pipeline.models.quantised import put_scales, scale_names
from pipeline.replicas.flat_params import StageVector
from pipeline.stage.executor import Executor
from pipeline.stage.lagged_norm import LaggedNorm
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.optim.state import allocate_state, built_in_state, state_keys
from pipeline.stage.sections import StageSection
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import Home
from pipeline.stage.weight_average import AVERAGE, WeightAverage
from pipeline.stage.weights import parameter_refs
from pipeline.sync.protocol import BaseSynchroniser, declares
from pipeline.train.lr.plateau import Plateau

logger = get_logger(__name__)

Shapes = Mapping[str, torch.Size]
UNSET = "unset."  # replaces the prefix "model." for a buffer that is None
LOSS = "loss"
FAMILIES = {
    "model": "weights",
    "ema": "their moving average",
    "optim": "the optimizer's",
    "sync": "the synchroniser's",
    LOSS: "the values that the loss keeps",
}


class Stateful(Protocol):
    """A part of a rank's state.

    Attributes:
        name: the key of the part's values in a checkpoint, and its name in messages.
        shared: whether the part is equal on all replicas at a sync point.
        kinds: the tensor kinds (`kind_of`) that the part expects, or its name if it has only values.
    """

    @property
    def name(self) -> str: ...
    @property
    def shared(self) -> bool: ...
    @property
    def kinds(self) -> frozenset[str]: ...

    def tensors(self) -> dict[str, Tensor]:
        """Return views of the live tensors, by name."""

    def values(self) -> dict[str, Any]:
        """Return the state that is not tensors, as JSON values."""

    def accepts(self, kind: str) -> bool:
        """Return whether this part loads tensors of this kind."""

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        """Return tensors to load into: for the offered `shapes` that this part accepts, and for all that it requires.

        A tensor on the meta device is a placeholder for a new tensor of the offered shape and dtype.
        """

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        """Continue from the filled `load_targets` and these values; if both are empty, reset."""


class LoadReport(NamedTuple):
    """The kinds of state that were loaded, that were ignored, and that were missing and so reinitialised."""

    taken: tuple[str, ...]
    left_out: tuple[str, ...]
    reinitialised: tuple[str, ...]

    @override
    def __str__(self) -> str:
        """
        >>> str(LoadReport(("weights",), ("loss scale",), ()))
        'with weights; left out: loss scale'
        """
        parts = [f"with {', '.join(self.taken)}"]
        if self.left_out:
            parts.append(f"left out: {', '.join(self.left_out)}")
        if self.reinitialised:
            parts.append(f"reinitialised: {', '.join(self.reinitialised)}")
        return "; ".join(parts)


class States:
    """All stateful parts of a rank, in the order in which they are loaded."""

    def __init__(self, members: Sequence[Stateful]) -> None:
        self.members = tuple(members)
        self.weight_average = next((member for member in members if isinstance(member, WeightAverage)), None)

    def tensors(self) -> dict[str, Tensor]:
        return {name: tensor for member in self.members for name, tensor in member.tensors().items()}

    def values(self) -> dict[str, dict[str, Any]]:
        by_member = {}
        for member in self.members:
            values = member.values()
            if values:
                by_member[member.name] = values
        return by_member

    def load_targets(self, shapes: Shapes, dtypes: Mapping[str, torch.dtype]) -> dict[str, Tensor]:
        targets = {}
        for member in self.members:
            for name, target in member.load_targets(shapes).items():
                if target.is_meta:  # a placeholder for a new tensor
                    target = torch.empty(shapes[name], dtype=dtypes[name], device="cpu")
                targets[name] = target
        return targets

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Mapping[str, Any]]) -> None:
        """Pass each member its part of the filled `load_targets` and of the values."""
        for member in self.members:
            accepted = {name: tensor for name, tensor in tensors.items() if member.accepts(kind_of(name))}
            member.load(accepted, values.get(member.name, {}))

    @torch.no_grad()
    def copy_from(self, tensors: Mapping[str, Tensor], values: Mapping[str, Mapping[str, Any]]) -> None:
        """Copy another replica's state bit for bit; micro-batches in flight keep their weights.

        Raises:
            ValueError: the state belongs to another stage or model.
        """
        shapes = {name: tensor.shape for name, tensor in tensors.items()}
        dtypes = {name: tensor.dtype for name, tensor in tensors.items()}
        targets = self.load_targets(shapes, dtypes)
        missing = sorted(targets.keys() - tensors.keys())
        if missing:
            raise ValueError(f"the state belongs to another stage: it has no {missing[0]}")
        for name, target in targets.items():
            target.copy_(tensors[name])
        self.load(targets, values)

    def load_report(self, names: Iterable[str], values: Iterable[str]) -> LoadReport:
        """Report what loading a stored state would use, given the names of its tensors and the keys of its values."""
        stored_kinds = {kind_of(name) for name in names}
        wanted_kinds = {kind for member in self.members for kind in member.kinds}
        taken = {kind for kind in stored_kinds if any(member.accepts(kind) for member in self.members)}
        taken |= wanted_kinds & set(values)
        unknown_values = set(values) - {member.name for member in self.members}
        left_out = (stored_kinds | unknown_values) - taken
        reinitialised = wanted_kinds - taken
        return LoadReport(_describe(taken), _describe(left_out), _describe(reinitialised))


def _describe(kinds: Iterable[str]) -> tuple[str, ...]:
    descriptions = []
    # "their moving average" must follow "weights"
    for kind in sorted(kinds, key=lambda kind: (kind != "model", kind != "ema", kind)):
        family, _, key = kind.partition(".")
        if key:
            descriptions.append(f"{FAMILIES.get(family, family)} {key}")
        else:
            descriptions.append(FAMILIES.get(kind, kind))
    return tuple(descriptions)


def kind_of(name: str) -> str:
    """Return a tensor's kind: "model", "ema", "loss", or "optim" or "sync" with the state's key, without any "-N".

    >>> kind_of("model.conv1.weight"), kind_of("optim.conv1.weight.exp_avg"), kind_of("sync.conv1.weight.sums-2")
    ('model', 'optim.exp_avg', 'sync.sums')
    """
    if name.startswith(("model.", UNSET, BASE)):
        return "model"
    if name.startswith(AVERAGE):
        return "ema"
    family = name.partition(".")[0]
    if family == LOSS:
        return LOSS
    numbered_key = name.rpartition(".")[2]
    key = numbered_key.partition("-")[0]
    return f"{family}.{key}"


class WeightsState:
    """Parameters, frozen ones too, persistent buffers and extra state, under the unsplit model's names."""

    name = "weights"
    shared = True
    kinds = frozenset({"model"})

    def __init__(self, stage: Stage) -> None:
        self._stage = stage

    def tensors(self) -> dict[str, Tensor]:
        """Return the state; raises `UserError` if a module's extra state cannot be stored."""
        unset = [name for name, home in self._stage.state.homes().items() if home.is_unset]
        state = base_weights.by_reference(self._stage, self._stage.state.model_state(strict=True))
        return state | {_unset(name): torch.zeros(1, device="cpu") for name in unset}

    def _changeable(self) -> dict[str, Home]:
        """Return the buffers and the extra state whose stored shape may differ from the live one."""
        homes = self._stage.state.homes()
        return {name: home for name, home in homes.items() if home.is_persistent and not home.is_statistic}

    def values(self) -> dict[str, Any]:
        return {}

    def accepts(self, kind: str) -> bool:
        return kind in self.kinds

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        """Return the live tensors' `.data`: autograd has saved the running statistics, but never reads them.

        Copies of tied parameters are included if the owner's tensor is offered. Other buffers and extra state take the
        offered shape.
        """
        self._stage.updater.make_writable()
        self._stage.state.follow_shapes(shapes)

        # Frozen weights that are stored only by reference count as offered.
        referenced = {f"model.{name.removeprefix(BASE)}" for name in shapes if name.startswith(BASE)}
        left_out = referenced - shapes.keys()
        shapes = {**shapes, **dict.fromkeys(left_out, torch.Size())}
        borrowed = {name: tensor for name, tensor in self._stage.state.borrowed_state().items() if name in shapes}
        targets = {name: tensor.data for name, tensor in (self._stage.state.model_state() | borrowed).items()}

        # A tied parameter need be stored under only one of its names.
        parameter_ids = [(f"model.{name}", id(parameter)) for name, _, parameter in parameter_refs(self._stage.modules)]
        offered_ids = {parameter_id for name, parameter_id in parameter_ids if name in shapes and name in targets}
        for name, parameter_id in parameter_ids:
            if parameter_id in offered_ids and name not in shapes:
                targets.pop(name, None)

        for name, home in self._changeable().items():
            if name in shapes:
                if not home.takes_any_shape and name in targets and shapes[name] != targets[name].shape:
                    logger.warning(f"the buffer {name} is resized to its stored shape, {tuple(shapes[name])}")
                targets.pop(name, None)
                targets[name] = torch.empty(0, device="meta")
            elif _unset(name) in shapes:
                targets.pop(name, None)
                targets[_unset(name)] = torch.empty(0, device="meta")
            elif home.is_extra:  # without stored extra state, the module keeps its own
                targets.pop(name, None)

        for weight in base_weights.quantised_weights(self._stage):  # their scales are replaced, not filled in place
            scales = scale_names(f"model.{weight}", shapes).values()
            targets |= dict.fromkeys(scales, torch.empty(0, device="meta"))

        # For a weight that was left out, the record of its origin is loaded in place of its values and scales.
        for name in left_out & targets.keys():
            for entry in (name, *scale_names(name, targets).values()):
                del targets[entry]
            targets[BASE + name.removeprefix("model.")] = torch.empty(0, device="meta")
        return targets

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        """Load the buffers, the extra state, the scales and the weights that were left out; the rest is in place."""
        records = {name.removeprefix(BASE): tensor for name, tensor in tensors.items() if name.startswith(BASE)}
        if records:
            origins = {name: Origin.from_tensor(record) for name, record in records.items()}
            base_weights.restore(self._stage, origins)
        for prefix, module in self._stage.modules:
            put_scales(module, tensors, f"model.{prefix}")
        names = [name for name in self._changeable() if name in tensors or _unset(name) in tensors]
        self._stage.state.restore({name: tensors.get(name) for name in names})


def weights_with_average(stage: Stage, average: WeightAverage | None) -> States:
    """Return the state that makes up a trained model."""
    return States([WeightsState(stage)] if average is None else [WeightsState(stage), average])


def _unset(name: str) -> str:
    return UNSET + name.removeprefix("model.")


class OptimizerState:
    """The optimiser's state per parameter, shared by all versions of the weights."""

    name = "optimizer"
    shared = False

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._keys = state_keys(stage.updater.optimizer)
        self.kinds = frozenset(f"optim.{key}" for key in self._keys or ())

    def tensors(self) -> dict[str, Tensor]:
        return {
            f"optim.{slot.name}.{key}": value
            for slot, state in zip(self._stage.weights.slots, self._stage.updater.optimizer_states, strict=True)
            for key, value in state.items()
            if isinstance(value, Tensor)
        }

    def values(self) -> dict[str, Any]:
        return {}

    def accepts(self, kind: str) -> bool:
        return kind in self.kinds or (self._keys is None and kind.startswith("optim."))

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        slot_of = self._stage.weights.slot_of  # a tied parameter may be stored under any of its names
        targets = {}
        for name, shape in shapes.items():
            parameter, _, key = name.removeprefix("optim.").rpartition(".")
            if self.accepts(kind_of(name)) and parameter in slot_of:
                leaf, group = self._stage.updater.leaf_and_group(slot_of[parameter])
                if self._keys is None:
                    targets[name] = allocate_state(key, shape, leaf, group)
                else:
                    targets[name] = built_in_state(self._stage.updater.optimizer, key, leaf, group)
        return targets

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        states = self._stage.updater.optimizer_states
        for state in states:
            state.clear()
        for name, tensor in tensors.items():
            parameter, _, key = name.removeprefix("optim.").rpartition(".")
            slot = self._stage.weights.slot_of[parameter]
            states[slot][key] = tensor


class ValuesOnly:
    """Base of the parts that have only values, all of them optional."""

    kinds: frozenset[str] = frozenset()

    def tensors(self) -> dict[str, Tensor]:
        return {}

    def accepts(self, kind: str) -> bool:
        return False

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        return {}


class UpdatesState(ValuesOnly):
    """The number of updates that the stage has made, and the number that it has skipped after an overflow."""

    name = "updates"
    shared = False

    def __init__(self, stage: Stage) -> None:
        self._stage = stage

    def values(self) -> dict[str, Any]:
        return {"made": self._stage.updater.updates, "skipped": self._stage.updater.skipped_updates}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        self._stage.updater.updates = values.get("made", 0)
        self._stage.updater.skipped_updates = values.get("skipped", 0)


class LossScaleState(ValuesOnly):
    """The dynamic loss scale of float16 training."""

    name = "loss scale"
    shared = False
    kinds = frozenset({"loss scale"})

    def __init__(self, scaler: LossScaler) -> None:
        self._scaler = scaler

    def values(self) -> dict[str, Any]:
        return {"scale": self._scaler.scale, "good_steps": self._scaler.good_steps}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        if values:
            self._scaler.scale = values["scale"]
            self._scaler.good_steps = values["good_steps"]


class LaggedNormState(ValuesOnly):
    """The workers' last squared gradient norms, from which lagged clipping continues; all workers agree at a drain."""

    name = "gradient norms"
    shared = False
    kinds = frozenset({"gradient norms"})

    def __init__(self, norm: LaggedNorm) -> None:
        self._norm = norm

    def values(self) -> dict[str, Any]:
        return {"squares": list(self._norm.squares)}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        self._norm.restore(values.get("squares", ()))


class PlateauState(ValuesOnly):
    """The state of --lr-schedule plateau."""

    name = "plateau"
    shared = True
    kinds = frozenset({"plateau"})

    def __init__(self) -> None:
        self.plateau = Plateau()

    def values(self) -> dict[str, Any]:
        return self.plateau._asdict()

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        self.plateau = Plateau(**values)


class SynchroniserState:
    """A synchroniser's state: vectors shaped like the flat weights, stored per parameter."""

    name = "synchroniser"
    shared = True

    def __init__(self, sync: BaseSynchroniser, vector: StageVector) -> None:
        self._sync = sync
        self._vector = vector
        self.kinds = frozenset(f"sync.{key}" for key in sync.state_keys)
        self._targets: dict[str, Tensor] = {}  # the vectors that are being loaded

    def tensors(self) -> dict[str, Tensor]:
        return self._by_parameter(self._sync.state())

    def _by_parameter(self, vectors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {
            f"sync.{name}.{key}": part
            for key, flat in vectors.items()
            for name, part in self._vector.parameters(flat).items()
        }

    def own(self, shapes: Shapes) -> Shapes:
        """Return the entries of `shapes` that belong to the vector's parameters."""
        names = {f"sync.{part.name}" for part in self._vector.parts}
        return {name: shape for name, shape in shapes.items() if name.rpartition(".")[0] in names}

    def values(self) -> dict[str, Any]:
        return dict(self._sync.values())

    def accepts(self, kind: str) -> bool:
        return kind in self.kinds

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        """Return views of whole vectors; if any part of a vector is offered, all its parts are required."""
        keys = sorted({name.rpartition(".")[2] for name in shapes if self.accepts(kind_of(name))})
        on_host = declares(self._sync, "state_on_host")
        live_vectors = self._sync.state() if on_host else {}
        targets = {}
        for key in keys:
            if key in live_vectors:
                targets[key] = live_vectors[key]
            else:
                targets[key] = self._vector.empty(on_host=on_host)
        self._targets = targets
        return self._by_parameter(self._targets)

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        filled = self._targets
        self._targets = {}
        self._sync.load_state(filled if tensors else {})
        self._sync.load_values(values)


class SectionSynchronisers:
    """The `SynchroniserState` of each of a worker's sections; their values are equal at a sync point."""

    name = SynchroniserState.name
    shared = SynchroniserState.shared

    def __init__(self, sections: Sequence[SynchroniserState]) -> None:
        self._sections = sections
        self.kinds = sections[0].kinds
        self.values = sections[0].values
        self.accepts = sections[0].accepts

    def tensors(self) -> dict[str, Tensor]:
        return {name: tensor for section in self._sections for name, tensor in section.tensors().items()}

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        targets: dict[str, Tensor] = {}
        for section in self._sections:
            offered = shapes
            if len(self._sections) > 1:
                # A joining replica may be offered a vector for one section that another section has not created yet.
                offered = section.own(shapes)
            targets |= section.load_targets(offered)
        return targets

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        for section in self._sections:
            section.load(tensors, values)


class StageReplicaState:
    """Reads and replaces a stage's state between two steps, for averaging and for replicas that join (`ReplicaState`).

    Args:
        guard: held while the weights or the optimiser's state change.
        sections: the stage's sections, if the job's pipelines are unequal.
    """

    def __init__(
        self,
        stage: Stage,
        states: States,
        executor: Executor,
        guard: AbstractContextManager[Any],
        load_replica_checkpoint: Callable[[], bool],
        sections: Sequence[StageSection] = (),
    ) -> None:
        self._sections = {stage_section.section.number: stage_section for stage_section in sections}
        self._section: StageSection | None = None  # None: the whole stage
        self._stage = stage
        self._states = states
        self._executor = executor
        self._guard = guard
        self.load_replica_checkpoint = load_replica_checkpoint

    def of_section(self, number: int) -> StageReplicaState:
        part = copy(self)
        part._section = self._sections[number]
        return part

    def _vector(self) -> StageVector:
        return StageVector(self._stage, self._section, buffers=True)

    def _averages(self) -> list[Tensor]:
        """Return the moving average's tensors. They are appended to the stage's vector, so replicas combine them."""
        average = self._states.weight_average
        return [] if average is None else average.of_section(self._section)

    def _divided(self, x: Tensor) -> tuple[Tensor, list[tuple[Tensor, Tensor]]]:
        """Return the stage's vector in `x`, and each tensor of the moving average with its part of `x`."""
        averages = self._averages()
        if not averages:
            return x, []
        sizes = [average.numel() for average in averages]
        vector, *parts = torch.split(x, [len(x) - sum(sizes), *sizes])
        return vector, list(zip(averages, parts, strict=True))

    def read(self) -> Tensor:
        vector = self._vector().read()
        averages = [average.flatten().to(vector) for average in self._averages()]
        return torch.cat([vector, *averages]) if averages else vector

    def read_into(self, x: Tensor) -> None:
        vector, pairs = self._divided(x)
        self._vector().read_into(vector)
        for average, part in pairs:
            part.copy_(average.flatten())

    def distance(self, x: Tensor) -> float:
        vector, _ = self._divided(x)
        return self._vector().distance(vector)

    def write(self, x: Tensor) -> None:
        vector, pairs = self._divided(x)
        with self._guard:
            self._vector().write(vector, alike=True)
            for average, part in pairs:
                average.copy_(part.view_as(average))

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        with self._guard:
            return self._stage.state.copy_state(self._tensors()), self._states.values()

    def frozen(self) -> dict[str, Tensor]:
        tensors = self._tensors()
        return {name: tensors[name] for name in frozen_names(self._stage, tensors, finite=())}

    def statistics(self) -> set[str]:
        names = {name for name, home in self._stage.state.homes().items() if home.is_statistic}
        return names | {AVERAGE + name.removeprefix("model.") for name in names}

    def load_state_dict(self, tensors: dict[str, Tensor], values: dict[str, Any]) -> dict[str, Tensor]:
        with self._guard:
            self._states.copy_from(tensors, values)
        return self._tensors()

    def _tensors(self) -> dict[str, Tensor]:
        tensors = self._states.tensors() | base_weights.by_reference(self._stage, self._stage.state.frozen_copies())
        if self._section is None:
            return tensors
        return {name: tensors[name] for name in self._section.select(tensors)}

    def weights_replaced(self, microbatch: int) -> None:
        self._executor.share_tied_weight(microbatch)
