"""A model that has been cut, and which stages have each of its tensors. Every stage derives the same division."""

import gc
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from pipeline.cluster.malloc_tuning import keep_freed_memory
from pipeline.models.mapped.memory import trim_heap
from pipeline.models.partition import stage_ranges
from pipeline.models.python_state import HolderKey
from pipeline.models.quantised import attached_tensors, quantised_layers
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.cut import CutModel, CutOptions, cut
from pipeline.models.replay.intercept import Compute
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.shell import ModuleTree, Shell
from pipeline.models.replay.trial import Conditions
from pipeline.models.replay.units import held_tensors
from pipeline.models.tensor_access import keeping_views
from pipeline.split.adapters import OutsideWeight, registered
from pipeline.split.attributes import Attributes
from pipeline.split.forward import Call, loss_of_all_outputs
from pipeline.split.link import has_own_class
from pipeline.split.modes import Modes


def live_objects[T](kind: type[T]) -> list[T]:
    """Return all objects of a class in this process."""
    return [candidate for candidate in gc.get_objects() if type.__subclasscheck__(kind, type(candidate))]


def cut_for_call(model: nn.Module, call: Call, modes: Modes, device: torch.device) -> CutModel:
    """Find the possible cuts of a model, with the program's first call as the example."""
    batches = BatchFormat(call).with_samples(lambda size: call)
    options = CutOptions(in_place=True, conditions=Conditions(device, modes.autocast_dtype))
    return cut(model, batches, loss=loss_of_all_outputs, options=options)


def fingerprint(cut_model: CutModel) -> int:
    """Return a checksum of a model's modules, hooks, weights' shapes and blocks."""
    model = cut_model.recipe.template
    plan = cut_model.recipe.plan
    modules = [
        (path, type(module).__name__, list(module._forward_pre_hooks), list(module._forward_hooks))
        for path, module in model.named_modules()
    ]
    weights = [(name, weight.shape, weight.dtype) for name, weight in model.named_parameters()]
    return zlib.crc32(repr((modules, weights, plan.starts, plan.contents)).encode())


def named_tensors(model: nn.Module, attributes: Attributes, outside: Sequence[OutsideWeight] = ()) -> dict[str, Tensor]:
    """Return every plain leaf that the model's code can reach, under one name."""
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    scales = [
        (f"{names[id(scale.parameter)]}.{scale.key} {index}", scale.tensor)
        for index, scale in enumerate(attached_tensors(model))
    ]
    named: dict[str, Tensor] = {}
    seen = set()
    with registered(model, outside):
        held = list(held_tensors(model))
    for name, tensor in (*held, *scales, *attributes.tensors.values()):
        if tensor.is_leaf and tensor.layout is torch.strided and not tensor.is_meta and id(tensor) not in seen:
            seen.add(id(tensor))
            unique_name = name
            while unique_name in named:  # names can repeat, as in two closures of one function
                unique_name += " "
            named[unique_name] = tensor
    return named


def span_of(tensor: Tensor) -> int:
    """Return the number of elements from a tensor's first to its last in memory."""
    return 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


class Traced(NamedTuple):
    """A model, and what the trials of its first call have found."""

    model: nn.Module
    plan: Plan
    batches: BatchFormat
    conditions: Conditions
    outside: Sequence[OutsideWeight]


def traced_of(cut_model: CutModel, outside: Sequence[OutsideWeight]) -> Traced:
    recipe = cut_model.recipe
    return Traced(recipe.template, recipe.plan, recipe.batches, recipe.conditions, outside)


class Division:
    """The blocks of each stage, and what follows from them.

    A tensor that only one serving stage uses is stored only there. The program's stage has all other tensors: its own,
    tied weights, and tensors that no stage owns, such as a table of positions. The stages that use them have copies.

    Attributes:
        ranges, blocks: the blocks of each stage, and of this one.
        number: how many models were cut before this one.
    """

    def __init__(self, traced: Traced, counts: Sequence[int], stage: int, number: int = 0) -> None:
        self.model = traced.model
        self.plan = traced.plan
        self.batches = traced.batches
        self.conditions = traced.conditions
        self.outside = traced.outside
        self.number = number
        self.tree = ModuleTree(self.model, self.plan)
        self.stage = stage
        self.last = len(counts) - 1
        self.ranges = [range(*bounds) for bounds in stage_ranges(counts)]
        self.blocks = self.ranges[stage]
        self._of_path = defaultdict[str, set[int]](set)  # owners of each unit, and of state outside units
        for owner, blocks in enumerate(self.ranges):
            for block in blocks:
                for path in (*self.plan.contents[block].units, *self.plan.contents[block].tensors):
                    self._of_path[path].add(owner)
        self._of_tensor = defaultdict[int, set[int]](set)
        changing = self.plan.counters | self.plan.written
        with registered(self.model, self.outside):
            for name, tensor in held_tensors(self.model):
                if name in self.tree.homes or name in changing:
                    self._of_tensor[id(tensor)] |= self.owners(name)
                    if has_own_class(tensor) and self.owners(name):  # a remote tensor would lose that class
                        self._of_tensor[id(tensor)].add(self.last)
        for scale in attached_tensors(self.model):
            self._of_tensor[id(scale.tensor)] |= self._of_tensor[id(scale.parameter)]

    def shell(self, device: torch.device, compute: Compute, stage: int | None = None) -> Shell:
        """Return the model as a stage sees it; by default, as this one does."""
        blocks = self.blocks if stage is None else self.ranges[stage]
        with registered(self.model, self.outside):
            return Shell(self.tree, blocks, device, compute)

    def state(self) -> list[Tensor]:
        """Return the parameters and buffers, with those that the program keeps outside the model."""
        outside = {id(tensor): tensor for _, tensor in self.outside}
        return [*self.model.parameters(), *self.model.buffers(), *outside.values()]

    def owners(self, name: str) -> set[int]:
        """Return the stages that compute the unit that contains a module, tensor or attribute; none outside units."""
        path = HolderKey.parse(name).name.partition("[")[0]
        while path and path not in self._of_path:
            path = path.rpartition(".")[0]
        return self._of_path.get(path, set())

    def users(self, tensor: Tensor) -> set[int]:
        """Return the stages that need the values of a tensor."""
        return self._of_tensor.get(id(tensor)) or set(range(self.last + 1))

    def server_of(self, tensor: Tensor) -> int | None:
        """Return the serving stage that alone has a tensor, if one does."""
        users = self.users(tensor)
        return min(users) if len(users) == 1 and self.last not in users else None

    def move_to(self, device: torch.device) -> None:
        """Move this stage's tensors to the device that the program has asked for."""
        with keeping_views(self.model.parameters()):
            for tensor in self._movable():
                is_here = self.stage in self.users(tensor)
                if tensor.is_cpu and (is_here or (self.stage == self.last and self.server_of(tensor) is None)):
                    tensor.data = tensor.data.to(device)

    def tune_malloc(self, device: torch.device) -> None:
        """Let a CPU stage keep the memory that it frees, unless dequantising would fragment its heap."""
        trim_heap()  # release the memory of the other stages' weights
        if device.type == "cpu" and not any(quantised_layers(self.model)):
            keep_freed_memory()

    def _movable(self) -> Iterator[Tensor]:
        yield from self.state()
        yield from (scale.tensor for scale in attached_tensors(self.model))
