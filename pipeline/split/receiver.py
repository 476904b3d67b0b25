"""How a serving stage gets a model: from the program (`sender.py`), or from its own run of the program's start."""

import sys
import traceback
from dataclasses import replace
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from pipeline.core.program_code import add_to_program
from pipeline.errors import PeerLost, UserError, first_line
from pipeline.models.nested import Node
from pipeline.models.python_state import fill
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.released import release
from pipeline.models.replay.trial import Conditions
from pipeline.split.adapters import find_outside_weights, registered
from pipeline.split.attributes import Attributes
from pipeline.split.balance import describe_device
from pipeline.split.bindings import MISSING, Address, digest
from pipeline.split.division import Division, Traced, cut_for_call, fingerprint, live_objects, named_tensors, traced_of
from pipeline.split.forward import Call
from pipeline.split.guide import unpack_guide
from pipeline.split.lines import Line
from pipeline.split.link import CPU, Parcel, not_sendable
from pipeline.split.modes import Modes, set_starting_switches
from pipeline.split.muting import muted
from pipeline.split.pickling import receive_pickle
from pipeline.split.private_files import writing_privately
from pipeline.split.refusal import reason_of, tentatively
from pipeline.split.stage_trial import try_first_call, unpack_inputs
from pipeline.torch_internals import DisableTorchFunction, MultiProcessingLoaderIter, import_dynamo, private
from pipeline.train.profiling.benchmark import benchmark
from pipeline.unchanged.mapped_loading import promised

LARGE_BYTES = 4 << 20  # a smaller tensor outside all modules may be a table that a library keeps for the model


class ModelSource:
    """A model that is about to be served. The public methods of its subclasses are commands of the program."""

    device = CPU
    _traced: Traced

    def describe(self) -> Node:
        return describe_device(self.device)

    def speed(self, dtype: str) -> float:
        return benchmark(self.device, getattr(torch, dtype))

    def take_model(self) -> tuple[Traced, dict[str, Tensor]]:
        """Return the model, and its `named_tensors`."""
        traced = self._traced
        del self._traced
        return traced, named_tensors(traced.model, Attributes(traced.model), traced.outside)


class Receiver(ModelSource):
    """Takes its commands from a line, and from nowhere else."""

    def __init__(self, line: Line) -> None:
        self._line = line
        self._blobs: list[Tensor] = []
        self._tensors: list[Tensor] = []

    def listen(self) -> Node:
        """Receive one model. Return None when it is time to serve, or what a repeated start must know."""
        failure = None
        with writing_privately():  # importing the program's modules runs their code
            while True:
                (wants_answer, name, *arguments), blobs = self._line.receive()
                if name in ("serve", "repeat"):
                    self._blobs = []
                    self._tensors = []
                    return arguments[0] if name == "repeat" else None
                self._blobs = [torch.from_numpy(np.frombuffer(blob, np.uint8)) for blob in blobs]
                result = None
                try:
                    if failure is None or name == "forget":
                        with tentatively():
                            result = getattr(self, name)(*arguments)
                except PeerLost:
                    raise
                except UserError as error:
                    failure = reason_of(error)
                except (Exception, SystemExit) as error:
                    traceback.print_exc()
                    failure = f"it fails with {type(error).__name__}: {first_line(error)}"
                if wants_answer:
                    self._line.send({"result": result} if failure is None else {"failure": failure})

    def acknowledge(self) -> None:
        """Do nothing, so that the program can time the link."""

    def forget(self) -> None:
        """Drop a model that stays whole after all."""
        vars(self).pop("_traced", None)

    def check_python(self, programs: str) -> None:
        if sys.implementation.cache_tag != programs:
            raise UserError(f"the stage runs {sys.implementation.cache_tag}, but the script runs {programs}")

    def prepare(self, device_type: str, program_has_gpu: bool, switches: list[Any], modules: list[str]) -> None:
        if device_type == "cuda":
            if not torch.cuda.is_available():
                raise UserError("the stage's host has no GPU")
            self.device = torch.device("cuda", torch.cuda.current_device())
        elif not program_has_gpu and torch.cuda.is_available():
            raise UserError("the stage's host has a GPU, but the last stage's host does not")
        import_dynamo()  # otherwise the first optimiser imports it, for seconds in the middle of an update
        for name in modules:
            import_module(name)
        set_starting_switches(switches)

    def digests(self, addresses: list[list[str]], names: list[str], salt: str) -> list[str]:
        known_names = set(names)
        for address in addresses:  # a later import may change an earlier module
            Address(*address).owner()
        return [digest(Address(*address).value(), known_names, salt) for address in addresses]

    def load(self, packages: list[str]) -> None:
        add_to_program(packages)
        _reserve_hook_numbers()
        (traced, updates), self._tensors = receive_pickle(self._line)
        self._traced = traced._replace(conditions=replace(traced.conditions, device=self.device))
        for address, way, contents in updates:
            if way == "fill":
                fill(address.value(), contents)
            elif way == "update":
                vars(address.value()).update(contents)
            elif vars(address.owner()).get(address.name, MISSING) is not contents:  # Enums refuse even a no-op
                setattr(address.owner(), address.name, contents)

    def names_of_state(self, plain_values: Node) -> list[str]:
        attributes = Attributes(self._traced.model)
        attributes.unpack(plain_values, not_sendable)
        return attributes.names_of_state()

    def fill(self, regions: list[Node]) -> None:
        with DisableTorchFunction():
            for members, blob in zip(regions, self._blobs, strict=True):
                first = self._tensors[members[0][0]]
                memory = blob.view(first.dtype).to(first.device, copy=True)  # aligned as torch's kernels expect
                for index, stride, offset in members:
                    tensor = self._tensors[index]
                    tensor.data = memory.as_strided(tensor.shape, stride, offset)

    def try_call(self, counts: list[int], stage: int, nodes: list[Node], training: bool, layers: Node) -> Node:
        parcel = Parcel(self.device, self._blobs)
        inputs = unpack_inputs(nodes, parcel)
        guide = unpack_guide(layers, parcel)
        return try_first_call(Division(self._traced, counts, stage), stage, inputs, training, guide).results


class OwnModel(ModelSource):
    """The model that this stage has built in a repeated start."""

    def __init__(self, model: nn.Module, call: Call, device: torch.device) -> None:
        self._model = model
        self._first_batches = BatchFormat(call)
        self.device = device

    def trace(self, tree: Node, tensors: list[Tensor], modes: Modes, plain_values: Node) -> int:
        """Cut the model for the program's first call, since this stage's call may differ; return its `fingerprint`."""
        model = self._model
        torch.clear_autocast_cache()  # the cache refers to the other models' weights
        attributes = Attributes(model)
        _free_all_but(named_tensors(model, attributes), attributes)
        call = self._first_batches.build(tree, tuple(tensors))
        attributes.unpack(plain_values, not_sendable)
        with modes.for_trials().applied(self.device), attributes.libraries_restored(), muted():
            outside = find_outside_weights(model, call, Conditions(self.device, modes.autocast_dtype))
            with registered(model, outside):
                cut_model = cut_for_call(model, call, modes, self.device)
        _reserve_hook_numbers()
        self._traced = traced_of(cut_model, outside)
        return fingerprint(cut_model)


def _reserve_hook_numbers() -> None:
    """Let the program's hooks keep their numbers here."""
    torch.utils.hooks.RemovableHandle.next_id += 1 << 32


def _free_all_but(tensors: dict[str, Tensor], attributes: Attributes) -> None:
    """Free the program's data, other models and optimiser state, although its variables still refer to them."""
    needed = {id(tensor) for tensor in tensors.values()}
    promised.withdraw(tensor for tensor in promised.all_promised() if id(tensor) not in needed)
    promised.fulfil(promised.all_promised())
    unneeded: list[Tensor] = [tensor for tensor in live_objects(Tensor) if _is_large(tensor)]
    for module in live_objects(nn.Module):
        unneeded += [*module.parameters(recurse=False), *module.buffers(recurse=False)]
    for optimizer in live_objects(torch.optim.Optimizer):
        vars(optimizer).get("state", {}).clear()
    for tensor in unneeded:
        if id(tensor) not in needed and tensor.is_leaf and type(tensor) in (Tensor, nn.Parameter):
            release(tensor, "a tensor that the model did not use during tracing exists only on the last stage")
    for loader in live_objects(MultiProcessingLoaderIter):
        private(loader, "_shutdown_workers")()
    reachable = {id(holder) for holder in attributes.holders.values()}
    for dataset in live_objects(Dataset):
        if id(vars(dataset)) not in reachable:
            vars(dataset).clear()


def _is_large(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensor.layout is torch.strided and tensor.nbytes >= LARGE_BYTES
