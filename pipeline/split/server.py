"""A serving stage: it computes its layers, and what the program does with their tensors."""

from __future__ import annotations

import gc
import random
import traceback
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset
from typing_extensions import override

from pipeline.errors import PeerLost, UserError
from pipeline.models.checksums import fast_checksum
from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.released import release
from pipeline.models.replay.shell import Shell
from pipeline.models.replay.tape import dtype_name
from pipeline.models.tensor_access import tensors_in
from pipeline.split.attributes import Attributes, is_hook_table
from pipeline.split.balance import describe_device
from pipeline.split.division import Division, cut_for_call, fingerprint, live_objects, named_tensors
from pipeline.split.forward import Call, StageForward
from pipeline.split.link import (
    ACTIVATIONS,
    COMMANDS,
    EFFECTS,
    GRADIENTS,
    REPLIES,
    Link,
    Node,
    Parcel,
    decode,
    encode,
)
from pipeline.split.modes import Modes, pack_generators, set_generators
from pipeline.split.refusal import Unavailable, as_refusal, refusal
from pipeline.train.profiling.benchmark import benchmark

LARGE_BYTES = 4 << 20  # a smaller tensor outside all modules may be a table that a library keeps for the model
_STAYS = "the program reads {name}, which stays on another stage; let the model's forward return it"


class Server:
    """Each public method but `serve` is a command of the program's stage; see `Servers`.

    After a failure it only reports that failure, in place of every message that it owes.
    """

    def __init__(self, link: Link, model: nn.Module, call: Call) -> None:
        self._link = link
        self._device = link.device
        self._model = model
        self._first_batches = BatchFormat(call)
        self._objects: dict[int, Any] = {}  # tensors and graphs, by the numbers of their handles
        self._numbers = count(-1, -1)
        self._received = link.parcel()  # with the present commands
        self._reply = link.parcel()
        self._failure: dict[str, Any] | None = None
        self._forwards_in_a_row = 0

    def serve(self) -> None:
        """Run commands until the program has ended or has gone away."""
        link = self._link
        with Modes.current(self._device).plain().applied(self._device):
            self._attempt(self._free_the_rest)
            while True:
                try:
                    commands, self._received = link.receive(link.last, COMMANDS)
                except PeerLost:
                    return
                for name, *arguments in commands:
                    if name == "end":
                        link.send(link.last, REPLIES, {"result": None})
                        return
                    if name in ("answer", "forward", "backward"):
                        getattr(self, name)(*arguments)
                        # This stage has stopped inside the program's own autocast, which thus never ends. The casts of
                        # a forward or of a recomputation would outlast the next update.
                        torch.clear_autocast_cache()
                    else:
                        self._attempt(partial(getattr(self, name), *arguments))

    def _attempt(self, act: Callable[[], Any]) -> dict[str, Any]:
        """Return the message with the result of `act`, or with the failure."""
        if self._failure is None:
            try:
                return {"result": act()}
            except UserError as error:
                self._failure = {"failure": str(as_refusal(error)), "kind": "refusal"}
            except PeerLost as error:
                self._failure = {"failure": str(error), "kind": "lost"}
            except Exception:
                text = f"stage {self._link.stage} has failed:\n{traceback.format_exc()}"
                self._failure = {"failure": text, "kind": "error"}
        return self._failure

    def _receive(self, source: int, channel: str) -> tuple[Node, Parcel]:
        try:
            message, parcel = self._link.receive(source, channel)
        except PeerLost as error:
            message = {"failure": str(error), "kind": "lost"}
            parcel = self._link.parcel()
        if "failure" in message:
            self._failure = self._failure or message
        return message.get("result"), parcel

    def _send_result(self, to: int, channel: str, act: Callable[[], Any]) -> None:
        self._reply = self._link.parcel()
        self._link.send(to, channel, self._attempt(act), self._reply)
        self._reply = self._link.parcel()

    def answer(self, name: str, *arguments: Any) -> None:
        self._send_result(self._link.last, REPLIES, partial(getattr(self, name), *arguments))

    def report(self) -> None:
        """Do nothing, so that the answer shows a failure."""

    # --- start-up

    def _free_the_rest(self) -> None:
        torch.clear_autocast_cache()  # it refers to the other models' weights
        self._attributes = Attributes(self._model)
        _free_all_but(named_tensors(self._model, self._attributes), self._attributes)

    def trace(self, tree: Node, tensors: list[Node], modes: list[Any], plain_values: Node) -> None:
        """Cut the model for the program's own first call, since this stage's may have had other data."""
        call = self._first_batches.build(tree, tuple(map(self._received.take, tensors)))
        self._attributes.unpack(plain_values, self._tensor)
        for_trials = Modes(*modes)._replace(grad=True, autocast=None)
        with for_trials.applied(self._device), self._attributes.libraries_restored():
            self._cut = cut_for_call(self._model, call, Modes(*modes), self._device)

    def describe(self) -> Node:
        return [fingerprint(self._cut), *describe_device(self._device)]

    def speed(self, dtype: str) -> float:
        return benchmark(self._device, getattr(torch, dtype))

    def divide(self, counts: list[int], names: list[str]) -> list[int | None]:
        """Keep this stage's share; return the checksums of the tensors with these names that are in it."""
        division = self._division = Division(self._cut, counts, self._link.stage)
        del self._cut
        torch.clear_autocast_cache()  # it refers to the weights
        tensors = named_tensors(self._model, self._attributes)
        self._named = [tensors.get(name) for name in names]
        self._positions = {id(tensor): position for position, tensor in enumerate(self._named) if tensor is not None}
        for name, tensor in tensors.items():
            if division.stage not in division.users(tensor):
                release(tensor, f"{name} is on another stage", self._device)
        division.move_to(self._device)
        self._shell = Shell(division.tree, division.blocks, self._device, self._compute)
        torch.utils.hooks.RemovableHandle.next_id += 1 << 32  # the program's later hooks keep their numbers here
        self._attributes = Attributes(self._model)
        self._find_outside()
        gc.collect()
        division.tune_malloc(self._device)
        return [None if tensor is None or tensor.is_meta else fast_checksum(tensor) for tensor in self._named]

    def hand_over(self, positions: list[int]) -> list[Node]:
        return [self._as_remote(self._named[position]) for position in positions]

    # --- tensors

    def _tensor(self, node: Node) -> Any:
        if node[0] == "handle":
            return self._objects[node[1]]
        return self._named[node[1]] if node[0] == "named" else self._received.take(node)

    def _as_remote(self, tensor: Any) -> Node:
        if tensor.layout is not torch.strided:
            raise refusal("the program gets a sparse gradient or result from another stage; give sparse=False")
        number = next(self._numbers)
        self._objects[number] = tensor
        return ["remote", number, [dtype_name(tensor.dtype), tensor.shape, tensor.stride(), tensor.storage_offset()]]

    def free(self, number: int) -> None:
        self._objects.pop(number, None)

    def keep(self, number: int, node: Node) -> None:
        self._objects[number] = self._received.take(node, self._device)

    def assign(self, target: int, value: int) -> None:
        self._objects[target].data = self._objects[value].data

    def overwrite(self, position: int, node: Node) -> None:
        tensor = self._named[position]
        if tensor is None:
            return
        value = self._received.take(node, tensor.device)
        if (value.shape, value.dtype) == (tensor.shape, tensor.dtype) and all(tensor.stride()):
            tensor.data.copy_(value)
        else:
            tensor.data = value

    def values(self, numbers: list[int]) -> list[Node]:
        return [self._reply.add(self._objects[number]) for number in numbers]

    def address(self, number: int) -> int:
        return int(self._objects[number].data_ptr())

    def operate(self, name: str, nodes: dict[str, Node], numbers: list[int] | None) -> Node:
        """Run an operator. Its results get these numbers; without any, they are described."""
        with torch._C.DisableTorchFunction():
            # The program may have written through `.data`, which autograd does not count as a change.
            arguments = {key: decode(node, lambda leaf: self._tensor(leaf).data) for key, node in nodes.items()}
            if arguments.get("device") is not None:
                arguments["device"] = self._device
            result = _operator(name)(**arguments)
            if numbers is None:
                return encode(result, self._as_remote)
            self._objects.update(zip(numbers, tensors_in(result), strict=False))
            return None

    def gradients(self) -> Node:
        """Hand over what the backwards have added to each gradient since the last time."""
        handed = []
        for position, weight in enumerate(self._named):  # a plain tensor in an attribute may be trained too
            if weight is not None and not weight.is_meta and weight.is_leaf and weight.grad is not None:
                handed.append([position, self._as_remote(weight.grad)])
                weight.grad = None
        return handed

    # --- the model's state

    def change(self, packed: Node) -> None:
        if self._attributes.accept(self._attributes.unpack(packed, self._tensor)):
            self._find_outside()

    def set_trained(self, flags: list[bool]) -> None:
        with torch._C.DisableTorchFunction():
            for tensor, flag in zip(self._named, flags, strict=True):
                if tensor is not None and tensor.is_leaf and tensor.requires_grad != flag:
                    tensor.requires_grad = flag

    def _find_outside(self) -> None:
        self._outside = {
            name: holder
            for name, holder in self._attributes.holders.items()
            if not (self._division.owners(name) or name in self._attributes.of_process)
        }

    # --- calls

    def forward(self, number: int, modes: list[Any], sends_all: bool, message: Node) -> None:
        stage = self._link.stage
        self._forwards_in_a_row += 1
        if self._forwards_in_a_row > self._link.last + 1:  # no gradient comes back to acknowledge the activations
            self._attempt(self._link.flush)
        parcel = self._received
        if stage > 0:
            message, parcel = self._receive(stage - 1, ACTIVATIONS)
        self._send_result(stage + 1, ACTIVATIONS, partial(self._forward, number, modes, sends_all, message, parcel))

    def _forward(self, number: int, modes: list[Any], sends_all: bool, message: Node, parcel: Parcel) -> Node:
        division = self._division
        set_generators(self._device, message["generators"], parcel)
        other_generators = _other_generators()
        self._run = _ServedForward(self._shell, division.plan, division.blocks, sends_all=sends_all)
        with Modes(*modes).applied(self._device):
            tensors = zip(message["tensors"], message["have_graphs"], strict=True)
            received = [parcel.take(node).requires_grad_(has_graph) for node, has_graph in tensors]
            inputs = tuple(tensor.clone() if tensor.requires_grad else tensor for tensor in received)
            try:
                outputs = self._run.run(division.batches, inputs)
            finally:
                Unavailable.in_forward = False
        if _other_generators() != other_generators:
            raise refusal("the model's forward draws from Python's or NumPy's generator; draw with torch")
        with_graphs = [tensor for tensor in outputs if tensor.requires_grad and Modes(*modes).grad]
        if with_graphs:
            self._objects[number] = [tensor for tensor in received if tensor.requires_grad], with_graphs
        tape, *tensors_to_send = outputs
        return {
            "tensors": [self._reply.add_on_host(tape), *map(self._reply.add, tensors_to_send)],
            "have_graphs": [tensor.requires_grad and bool(with_graphs) for tensor in outputs],
            "generators": pack_generators(self._device, self._reply),
            "graphs": [*message["graphs"], bool(with_graphs)],
            "effects": [*message["effects"], *self._send_effects()],
        }

    def _compute(self, unit: Unit, call: Callable[[], Any]) -> Any:
        """Compute a unit, which must not change what the program and the later stages have their own copies of."""
        before = PythonState(self._outside | self._run.arguments)
        result = call()
        for name in before.changes():
            raise refusal(
                f"{unit.path} or a hook of it changes {name}, which the program would not see, since that layer is "
                f"on stage {self._link.stage}; let the model's forward return the value"
            )
        return result

    def _send_effects(self) -> list[int]:
        """Tell the program what this stage's layers have changed; return [this stage] if there is anything."""
        link = self._link
        changes = self._attributes.changes()
        of_layers = {
            name: place
            for name, place in changes.items()
            if link.stage in self._division.owners(name) and not is_hook_table(place[0])
        }
        parcel = link.parcel()
        effects = {
            "attributes": self._attributes.pack(of_layers, self._for_program, _STAYS),
            "inputs": [[index, parcel.add(tensor)] for index, tensor in self._run.written_inputs().items()],
        }
        vars(self._run).clear()
        if self._attributes.accept(changes):
            self._find_outside()
        if not (of_layers or parcel.blobs):
            return []
        link.send(link.last, EFFECTS, {"result": effects}, parcel)
        return [link.stage]

    def _for_program(self, tensor: Tensor) -> Node:
        return ["named", self._positions[id(tensor)]] if id(tensor) in self._positions else self._as_remote(tensor)

    def backward(self, number: int, keeps_graph: bool, accumulates: bool, modes: list[Any], to: int | None) -> None:
        """Run the backward of a call, and send the gradients of this stage's inputs `to` a stage."""
        self._forwards_in_a_row = 0
        nodes, parcel = self._receive(self._link.stage + 1, GRADIENTS)
        run = partial(self._backward, number, nodes, parcel, keeps_graph, accumulates, Modes(*modes))
        if to is None:
            self._attempt(run)
        else:
            self._send_result(to, GRADIENTS, run)

    def _backward(
        self, number: int, nodes: Sequence[Node], parcel: Parcel, keeps_graph: bool, accumulates: bool, modes: Modes
    ) -> list[Node]:
        if number not in self._objects:
            raise RuntimeError("Trying to backward through the graph a second time; give retain_graph=True")
        inputs, outputs = self._objects[number] if keeps_graph else self._objects.pop(number)
        pairs = [(output, parcel.take(node)) for output, node in zip(outputs, nodes, strict=True) if node is not None]
        if pairs and (accumulates or inputs):
            roots, gradients = zip(*pairs, strict=True)
            with modes.applied(self._device):
                torch.autograd.backward(roots, gradients, keeps_graph, inputs=None if accumulates else inputs)
        results = [None if tensor.grad is None else self._reply.add(tensor.grad) for tensor in inputs]
        for tensor in inputs:
            tensor.grad = None
        return results


class _ServedForward(StageForward):
    """Also finds the containers among the model's arguments."""

    @override
    def before_model(self, call: Call) -> None:
        self.arguments = Reachable(None, {"an argument": call}, functions=False).holders
        Unavailable.in_forward = True


@cache
def _operator(name: str) -> Any:
    namespace, function, overload = name.split(".")
    return getattr(getattr(getattr(torch.ops, namespace), function), overload)


def _other_generators() -> tuple[Any, ...]:
    _, words, *position = np.random.get_state()
    return random.getstate(), np.asarray(words).tobytes(), position


def _free_all_but(tensors: dict[str, Tensor], attributes: Attributes) -> None:
    """Free the program's data, its other models and its optimisers' state. Its variables still refer to them."""
    needed = {id(tensor) for tensor in tensors.values()}
    unneeded: list[Tensor] = [tensor for tensor in live_objects(Tensor) if _is_large(tensor)]
    for module in live_objects(nn.Module):
        unneeded += [*module.parameters(recurse=False), *module.buffers(recurse=False)]
    for optimizer in live_objects(torch.optim.Optimizer):
        vars(optimizer).get("state", {}).clear()
    for tensor in unneeded:
        if id(tensor) not in needed and tensor.is_leaf and type(tensor) in (Tensor, nn.Parameter):
            release(tensor, "a tensor that the model was not seen to use is only on the last stage")
    for loader in live_objects(torch.utils.data.dataloader._MultiProcessingDataLoaderIter):
        loader._shutdown_workers()
    reachable = {id(holder) for holder in attributes.holders.values()}
    for dataset in live_objects(Dataset):
        if id(vars(dataset)) not in reachable:
            vars(dataset).clear()


def _is_large(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensor.layout is torch.strided and tensor.nbytes >= LARGE_BYTES
