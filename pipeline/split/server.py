"""A serving stage: it computes its layers, and the program's operations on their tensors."""

import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from typing import Any, NoReturn

import torch
from torch import nn

from pipeline.errors import PeerLost, UserError
from pipeline.models.nested import Node, decode
from pipeline.models.tensor_access import tensors_in
from pipeline.split.division import Division
from pipeline.split.link import ACTIVATIONS, COMMANDS, GRADIENTS, REPLIES, Link, Parcel, encode
from pipeline.split.modes import Modes
from pipeline.split.muting import Outputs, muted
from pipeline.split.receiver import ModelSource, OwnModel, Receiver
from pipeline.split.refusal import as_refusal, refusal
from pipeline.split.served_model import Kept, ServedModel
from pipeline.split.updates import step_on_stage
from pipeline.torch_internals import DisableTorchFunction

LIBRARIES_OF_OPERATORS = ("bitsandbytes", "torchao")  # optimisers' libraries, which the model itself may not import


class Server:
    """Each public method but `serve` is a command of the program's stage; see `Servers`.

    After a failure it only reports that failure, in place of every message that it owes.
    """

    def __init__(self, link: Link, source: ModelSource) -> None:
        self._link = link
        self._device = link.device
        self._source = source
        self._kept = Kept(link)
        self._objects = self._kept.objects
        self._models: list[ServedModel] = []
        self._failure: dict[str, Any] | None = None
        self._forwards_in_a_row = 0

    def serve(self) -> None:
        """Run commands until the program has ended or has gone away."""
        link = self._link
        with Modes.current(self._device).plain().applied(self._device), Outputs(keeps_warnings=False).gated():
            while True:
                try:
                    commands, self._kept.received = link.receive(link.last, COMMANDS)
                except PeerLost:
                    return
                for name, *arguments in commands:
                    if name == "end":
                        link.send(link.last, REPLIES, {"result": None})
                        return
                    if name in ("answer", "forward", "backward"):
                        getattr(self, name)(*arguments)
                        # This stage may have stopped in the program's own autocast, which thus never ends. The casts of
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
                self._failure = {"failure": list(as_refusal(error).args), "kind": "refusal"}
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
        self._kept.reply = self._link.parcel()
        self._link.send(to, channel, self._attempt(act), self._kept.reply)
        self._kept.reply = self._link.parcel()

    def answer(self, name: str, *arguments: Any) -> None:
        self._send_result(self._link.last, REPLIES, partial(getattr(self, name), *arguments))

    def report(self) -> None:
        """Do nothing, so that the answer shows a failure."""

    # --- models

    def receive_model(self) -> None:
        assert isinstance(self._source, Receiver)
        with muted():  # `listen` imports the program's modules
            self._source.listen()

    def trace(self, tree: Node, nodes: list[Node], modes: list[Any], plain_values: Node) -> None:
        assert isinstance(self._source, OwnModel)
        tensors = list(map(self._kept.received.take, nodes))
        self._fingerprint = self._source.trace(tree, tensors, Modes(*modes), plain_values)

    def fingerprint(self) -> int:
        return self._fingerprint

    def describe(self) -> Node:
        return self._source.describe()

    def speed(self, dtype: str) -> float:
        return self._source.speed(dtype)

    def add_model(self, counts: list[int], names: list[str]) -> None:
        """Keep this stage's share of the model that was last received, whose tensors have these names."""
        traced, tensors = self._source.take_model()
        division = Division(traced, counts, self._link.stage, len(self._models))
        self._models.append(ServedModel(self._link, self._kept, division, {name: tensors.get(name) for name in names}))

    def of_model(self, number: int, name: str, *arguments: Any) -> Any:
        return getattr(self._models[number], name)(*arguments)

    # --- tensors

    def free(self, number: int) -> None:
        self._objects.pop(number, None)

    def keep(self, number: int, node: Node) -> None:
        self._objects[number] = self._kept.received.take(node)

    def assign(self, target: int, value: int) -> None:
        self._objects[target].data = self._objects[value].data

    def values(self, numbers: list[int]) -> list[Node]:
        return [self._kept.reply.add(self._objects[number]) for number in numbers]

    def address(self, number: int) -> int:
        return int(self._objects[number].data_ptr())

    def has_operator(self, name: str) -> bool:
        library = name.partition(".")[0]
        with suppress(AttributeError, ImportError):
            if library in LIBRARIES_OF_OPERATORS:
                import_module(library)
            return _operator(name) is not None
        return False

    def operate(self, name: str, nodes: dict[str, Node], numbers: list[int] | None) -> Node:
        """Run an operator. Keep its results under `numbers`; if that is None, return their description."""
        with DisableTorchFunction():
            # The program may have written through `.data`, which autograd does not count as a change.
            arguments = {key: decode(node, lambda leaf: self._kept.tensor(leaf).data) for key, node in nodes.items()}
            if arguments.get("device") is not None:
                arguments["device"] = self._device
            result = _operator(name)(**arguments)
            if numbers is None:
                return encode(result, self._kept.as_remote, partial(self._refuse_result, name))
            self._objects.update(zip(numbers, tensors_in(result), strict=False))
            return None

    def _refuse_result(self, operator: str, result: Any) -> NoReturn:
        raise refusal(
            f"{operator} returns a {type(result).__name__}, which cannot be sent from stage {self._link.stage}; save "
            "the model, and run this operation on the saved copy without heturun"
        )

    # --- updates

    def step(self, *arguments: Any) -> None:
        step_on_stage(self._objects, *arguments)

    def norms(self, numbers: list[int], order: float) -> Node:
        return self._kept.reply.add(
            torch.stack(torch._foreach_norm([self._objects[number] for number in numbers], order))
        )

    def clip(self, numbers: list[int], max_norm: float, norm: float, dtype: str) -> None:
        holders = [self._objects[number].data for number in numbers]  # torch clips parameters, not bare gradients
        for holder in holders:
            holder.grad = holder.data
        total = torch.full((), norm, dtype=getattr(torch, dtype), device=self._device)
        nn.utils.clip_grads_with_norm_(holders, max_norm, total)

    # --- calls

    def forward(self, model: int, options: list[Any], message: Node) -> None:
        stage = self._link.stage
        self._forwards_in_a_row += 1
        if self._forwards_in_a_row > self._link.last + 1:  # no gradient comes back to acknowledge the activations
            self._attempt(self._link.flush)
        parcel = self._kept.received
        if stage > 0:
            message, parcel = self._receive(stage - 1, ACTIVATIONS)
        self._send_result(stage + 1, ACTIVATIONS, partial(self.of_model, model, "forward", options, message, parcel))

    def backward(self, number: int, model: int, options: list[Any], to: int | None) -> None:
        """Run the backward of a call, and send the gradients of this stage's inputs `to` a stage."""
        self._forwards_in_a_row = 0
        nodes, parcel = self._receive(self._link.stage + 1, GRADIENTS)
        run = partial(self._backward, number, model, options, nodes, parcel)
        if to is None:
            self._attempt(run)
        else:
            self._send_result(to, GRADIENTS, run)

    def _backward(
        self, number: int, model: int, options: list[Any], nodes: Sequence[Node], parcel: Parcel
    ) -> list[Node]:
        keeps_graph, accumulates, is_awaited, modes = options
        if number not in self._objects:
            raise RuntimeError("Trying to backward through the graph a second time; pass retain_graph=True")
        inputs, outputs = self._objects[number] if keeps_graph else self._objects.pop(number)
        pairs = [(output, parcel.take(node)) for output, node in zip(outputs, nodes, strict=True) if node is not None]
        if pairs and (accumulates or inputs):
            roots, gradients = zip(*pairs, strict=True)
            with Modes(*modes).applied(self._device), self._models[model].watching_backward(is_awaited=is_awaited):
                torch.autograd.backward(roots, gradients, keeps_graph, inputs=None if accumulates else inputs)
        results = [None if tensor.grad is None else self._kept.reply.add(tensor.grad) for tensor in inputs]
        for tensor in inputs:
            tensor.grad = None
        return results


@cache
def _operator(name: str) -> Any:
    namespace, function, overload = name.split(".")
    return getattr(getattr(getattr(torch.ops, namespace), function), overload)
