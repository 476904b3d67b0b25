"""The program's side of handing a model to the serving stages; `receiver.py` is the stages' side.

The model is sent, since a program that started on every stage would write its files more than once.
"""

import random
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from time import perf_counter
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.core.program_code import is_users_file, program_packages
from pipeline.errors import first_line
from pipeline.models.boundary import Tensors
from pipeline.models.nested import SCALARS, Node
from pipeline.models.python_state import HolderKey, Variable, contents_of
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.tensor_access import as_bytes
from pipeline.split.attributes import Attributes
from pipeline.split.bindings import CONSTANTS, Address, ForwardSearch, address_of, digest, is_importable
from pipeline.split.code_search import function_of
from pipeline.split.comparison import Tolerances, Verdict, compare
from pipeline.split.division import Division, Traced, span_of
from pipeline.split.forward import Call
from pipeline.split.guide import Guide, LayerResults, pack_guide
from pipeline.split.lines import Line
from pipeline.split.link import Parcel, class_name, not_sendable
from pipeline.split.modes import starting_switches
from pipeline.split.pickling import ModelPickler, is_ordinary
from pipeline.split.refusal import Unavailable
from pipeline.split.stage_trial import Results, pack_inputs, try_first_call
from pipeline.torch_internals import DisableTorchFunction

SAME_DEVICE_TOLERANCE = 1e-6
BATCH_BYTES = 16 << 20  # size of the weights in one message
TIMED_BYTES = 4 << 20
_GENERATORS = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)
_WITHOUT_IDENTITY: tuple[Any, ...] = (
    *SCALARS,
    *CONSTANTS,
    *_GENERATORS,
    tuple,
    frozenset,
    type,
    ModuleType,
    Tensor,
    np.ndarray,
)


class NotSent(Exception):
    """A model cannot be sent faithfully. The message is a clause that follows "because"."""


class Sender:
    """Sends one model after another."""

    def __init__(self, lines: Sequence[Line], device: torch.device) -> None:
        self.lines = lines
        self._device = device
        self._sent_bindings: set[Address] = set()  # an earlier model keeps these up to date
        self._tensors: list[Tensor] = []

    def post(self, *command: Any) -> None:
        """Let every stage run a method of `Receiver`; a failure shows in its next answer."""
        for line in self.lines:
            line.send([False, *command])

    def ask(self, stage: int, *command: Any, blobs: Sequence[Any] = ()) -> Node:
        self.lines[stage].send([True, *command], blobs)
        answer, _ = self.lines[stage].receive()
        if "failure" in answer:
            raise NotSent(f"on stage {stage} {answer['failure']}")
        return answer["result"]

    def _ask_all(self, *command: Any) -> list[Node]:
        return [self.ask(stage, *command) for stage in range(len(self.lines))]

    def announce(self, model: nn.Module) -> None:
        """Let the stages import a model's modules, while the program traces it."""
        modules = filter(is_importable, dict.fromkeys(type(part).__module__ for part in model.modules()))
        self.post("check_python", sys.implementation.cache_tag)
        self.post("prepare", self._device.type, torch.cuda.is_available(), starting_switches(), list(modules))

    def bytes_per_s(self, stage: int) -> float:
        """Measure the link to a stage."""
        start = perf_counter()
        self.ask(stage, "acknowledge", blobs=[bytes(TIMED_BYTES)])
        return TIMED_BYTES / (perf_counter() - start)

    # --- the structure

    def send_structure(self, traced: Traced, call: Call) -> None:
        """Send a model without the values of its tensors, and compare what its code reaches on both sides."""
        attributes = Attributes(traced.model)
        search = ForwardSearch(traced.model, call)
        pickler = ModelPickler(search, attributes)
        watched = [attributes.holders[name] for name in attributes.names_of_state()]
        variables = [holder for holder in watched if type(holder) is Variable]
        of_state = _bindings(variable for variable in variables if pickler.is_wanted(contents_of(variable)))
        reached = _bindings(search.variables.values())
        updates = self._updates(reached | of_state, of_state.keys() - self._sent_bindings, pickler, search.names)
        try:
            data = pickler.dumps([traced._replace(batches=BatchFormat(call)), updates])
        except Exception as error:
            raise NotSent(f"a part of it cannot be pickled ({first_line(error)})") from error
        self._tensors = pickler.tensors
        self.post("load", program_packages())
        for line in self.lines:
            line.send(None, [data])
        expected = [digest(value, search.names) for value in reached.values()]
        for stage, digests in enumerate(self._ask_all("digests", list(reached), list(search.names), "")):
            for address, ours, theirs in zip(reached, expected, digests, strict=True):
                if ours != theirs:
                    raise NotSent(f"{address} has a different value on stage {stage}")
        plain_values = attributes.pack(attributes.plain_values(), not_sendable, "")
        for stage, names in enumerate(self._ask_all("names_of_state", plain_values)):
            if unmatched := set(names) ^ set(attributes.names_of_state()):
                raise NotSent(f"{HolderKey.parse(min(unmatched, key=len)).name} is not the same on stage {stage}")
        self._sent_bindings |= of_state.keys()

    def _updates(
        self, values: dict[Address, Any], of_state: set[Address], pickler: ModelPickler, names: set[str]
    ) -> list[tuple[Address, str, Any]]:
        """Return the updates that give the stages these values, each as (address, how it is installed, contents).

        Args:
            of_state: addresses whose values are sent even if equal, since the model may refer to the same objects.
        """
        answers = self._ask_all("digests", list(values), list(names), "a stage's")
        updates = []
        for (address, value), *theirs in zip(values.items(), *answers, strict=True):
            function = function_of(value)
            has_same_class = all(other.startswith(f"{class_name(type(value))} ") for other in theirs)
            is_equal = set(theirs) == {digest(value, names, "the program's")}
            can_be_filled = isinstance(value, dict | list | set) or is_ordinary(value) or _is_namespace(value)
            # The import that creates a custom operator's object has also registered the operator.
            can_be_filled &= not isinstance(value, torch.library.CustomOpDef)  # type: ignore[attr-defined]
            has_identity = function is None and not isinstance(value, _WITHOUT_IDENTITY)
            is_resident = has_identity and has_same_class and (is_equal or can_be_filled)
            if is_resident and pickler.residents.setdefault(id(value), address) != address:
                updates.append((address, "assign", value))
            elif is_equal and (address not in of_state or function is not None or isinstance(value, type | ModuleType)):
                continue
            elif not is_resident:
                if function is not None and _is_sent_by_value(function):
                    pickler.patches.add(id(function))
                updates.append((address, "assign", value))
            elif isinstance(value, dict | list | set):
                updates.append((address, "fill", contents_of(value)))
            elif can_be_filled:
                sent = {
                    key: part for key, part in pickler.attributes_of(value).items() if type(part) is not Unavailable
                }
                updates.append((address, "update", sent))
        return updates

    # --- the values

    def send_values(self, division: Division) -> None:
        """Send each stage the values of its own tensors. Tensors that share memory here share it there too."""
        tensors = self._tensors
        with DisableTorchFunction():
            regions = _regions(tensors)
            for stage in range(len(self.lines)):
                nodes = []
                blobs = []
                batch_bytes = 0
                for start, stop, members in regions:
                    if not any(stage in division.users(tensors[index]) for index in members):
                        continue
                    memory = tensors[members[0]].detach().as_strided([stop - start], [1], start)
                    nodes.append([[at, tensors[at].stride(), tensors[at].storage_offset() - start] for at in members])
                    blobs.append(as_bytes(memory.to("cpu", copy=True)).numpy())  # `numpy` would mark a weight's storage
                    batch_bytes += memory.nbytes
                    if batch_bytes >= BATCH_BYTES:
                        self.ask(stage, "fill", nodes, blobs=blobs)
                        nodes.clear()
                        blobs.clear()
                        batch_bytes = 0
                self.ask(stage, "fill", nodes, blobs=blobs)

    def check_first_calls(
        self, traced: Traced, call: Call, counts: Sequence[int], *, evaluates: bool, tolerance: float
    ) -> Verdict:
        """Compare what each stage computes for the first call, in both modes, with what the program would.

        Args:
            tolerance: the relative error allowed for a stage with another kind of device.

        Raises:
            NotSent: a stage's results differ from the program's.
        """
        example = list(traced.batches.example)
        for position, given in enumerate(traced.batches.flatten(call)):
            if given.requires_grad:  # a frozen model has no graph otherwise
                example[position] = example[position].detach().requires_grad_()
        division = Division(traced, counts, len(self.lines))
        tolerances = Tolerances(SAME_DEVICE_TOLERANCE, tolerance)
        obstacle = ""
        doubt = ""
        for training in (True, False) if evaluates else (True,):
            inputs = tuple(example)
            for stage in range(len(self.lines)):
                try_there = partial(self._try_there, counts, stage, inputs, training)
                try_here = partial(try_first_call, division, stage, inputs, training)
                theirs = try_there(None)
                inputs, ours = try_here(Guide())
                verdict = compare(ours, theirs, tolerances, try_here, try_there)
                if verdict.difference:
                    mode = "training" if training else "evaluation"
                    raise NotSent(f"{verdict.difference} differs on stage {stage} in {mode} mode")
                obstacle = obstacle or verdict.obstacle
                if verdict.doubt and not doubt:
                    doubt = f"{verdict.doubt} on stage {stage}"
        return Verdict(obstacle=obstacle, doubt=doubt)

    def _try_there(
        self, counts: Sequence[int], stage: int, inputs: Tensors, training: bool, layers: LayerResults | None
    ) -> Results:
        parcel = Parcel(self._device)
        nodes = pack_inputs(inputs, parcel)
        guide = pack_guide(layers, parcel)
        blobs = [blob.numpy() for blob in parcel.blobs]
        return Results(*self.ask(stage, "try_call", counts, stage, nodes, training, guide, blobs=blobs))

    def finish(self) -> None:
        """Let the stages start serving."""
        self._tensors = []
        self.post("serve")


def _bindings(variables: Iterable[Variable]) -> dict[Address, Any]:
    return {address: address.value() for address in map(address_of, variables) if address is not None}


def _is_sent_by_value(function: FunctionType) -> bool:
    """Whether a stage may have other code under a function's name: it is a wrapper, or its file may be edited."""
    return function.__module__ != function.__globals__.get("__name__") or is_users_file(function.__code__.co_filename)


def _is_namespace(value: Any) -> bool:
    return type(value).__name__ in ("Namespace", "SimpleNamespace", "_local")


class _Region(NamedTuple):
    """A range of a storage's elements, and the indices of the tensors that are stored in it."""

    start: int
    stop: int
    members: list[int]


def _regions(tensors: Sequence[Tensor]) -> list[_Region]:
    by_storage = defaultdict[Any, list[_Region]](list)
    for index in sorted(range(len(tensors)), key=lambda index: int(tensors[index].storage_offset())):
        tensor = tensors[index]
        if not tensor.numel():
            continue
        start = int(tensor.storage_offset())
        region = _Region(start, start + span_of(tensor), [index])
        regions = by_storage[tensor.untyped_storage()._cdata, tensor.dtype]
        if regions and start < regions[-1].stop:
            earlier = regions.pop()
            region = _Region(earlier.start, max(earlier.stop, region.stop), [*earlier.members, index])
        regions.append(region)
    return [region for regions in by_storage.values() for region in regions]
