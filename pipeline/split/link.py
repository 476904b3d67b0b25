"""Messages between the stages: JSON, and the bytes of the tensors that it describes. Nothing is pickled.

The transport needs a round trip for each tensor of a message, and more if their sizes change. So the text and the small
tensors share one frame, which is padded to a size that seldom changes.
"""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum
from threading import RLock
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.errors import PeerLost, PeerOverdue
from pipeline.models.dtypes import dtype_name
from pipeline.models.nested import SCALARS, Encoder, Node, decode
from pipeline.models.python_state import is_ours
from pipeline.split.refusal import Unavailable, lasting, refusal
from pipeline.torch_internals import DisableTorchFunction
from pipeline.transport.protocol import Transport, bytes_of

# The transport's channels, by what they carry here.
ACTIVATIONS = "A"
GRADIENTS = "G"
COMMANDS = "C"
REPLIES = "W"
EFFECTS = "N"

CPU = torch.device("cpu")
FRAME_BYTES = 8 << 10  # a frame's size is a multiple of this; tensors up to this size go inside the frame


class NotSendable(Exception):
    """A value cannot be encoded for a message."""


def not_sendable(value: Any) -> Node:
    raise NotSendable(type(value).__name__)


def encode(value: Any, on_tensor: Callable[[Tensor], Node], on_object: Callable[[Any], Node] = not_sendable) -> Node:
    """Describe a plain value as JSON; `on_tensor` and `on_object` return a list that starts with a tag of its own."""
    kind = type(value)
    if kind in SCALARS:  # most arguments of an operator need no encoder
        return value
    if issubclass(kind, Tensor):
        return on_tensor(value)
    return _HookedEncoder(on_tensor, on_object).encode(value)


class _HookedEncoder(Encoder):
    def __init__(self, on_tensor: Callable[[Tensor], Node], on_object: Callable[[Any], Node]) -> None:
        self._on_tensor = on_tensor
        self._on_object = on_object

    @override
    def tensor(self, tensor: Tensor) -> Node:
        return self._on_tensor(tensor)

    @override
    def unknown(self, value: Any) -> Node:
        return self._on_object(value)


def class_name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def find_subclass(base: type, name: str) -> Any:
    """Return the newest subclass with this `class_name`, or None. No module is imported to find it."""
    kinds = [base]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    return next((kind for kind in reversed(kinds) if class_name(kind) == name), None)


def has_own_class(tensor: Tensor) -> bool:
    """Whether a tensor other than a parameter is of a subclass that the program or a library has defined."""
    kind = type(tensor)
    if kind is Tensor or isinstance(tensor, nn.Parameter):
        return False
    return not any(is_ours(base.__module__) for base in kind.__mro__)


class Parcel:
    """The tensors of one message, for a stage on `device`. Each is copied when it is added."""

    def __init__(self, device: torch.device, blobs: Sequence[Tensor] = ()) -> None:
        self._device = device
        self.blobs = list(blobs)

    def add(self, tensor: Tensor) -> Node:
        """Return the description of a tensor that travels by value."""
        if tensor.layout is not torch.strided or tensor.is_nested or tensor.is_quantized:
            raise refusal(f"a {tensor.layout} tensor cannot be sent between stages; make it a plain dense tensor")
        subclass = self._subclass_node(tensor) if has_own_class(tensor) else None
        with DisableTorchFunction():
            copy = tensor.detach().to(CPU, copy=True)
            self.blobs.append(bytes_of(copy) if copy.numel() else torch.empty(0, dtype=torch.uint8, device=CPU))
        on_host = tensor.is_cpu and self._device.type != "cpu"
        return ["value", len(self.blobs) - 1, dtype_name(copy.dtype), copy.shape, copy.stride(), subclass, on_host]

    def _subclass_node(self, tensor: Tensor) -> Node:
        kind = type(tensor)
        if kind.__torch_dispatch__ is not Tensor.__torch_dispatch__:
            raise refusal(f"a {kind.__name__} cannot be sent between stages; pass plain tensors to the model")

        def on_object(value: Any) -> Node:
            if isinstance(value, Enum):
                return ["member", class_name(type(value)), value.name]
            return ["unavailable", f"the {type(value).__name__} in a {kind.__name__} cannot be sent between stages"]

        return [class_name(kind), encode(vars(tensor), self.add, on_object)]

    def _attribute(self, node: Node) -> Any:
        if node[0] == "member":
            return _known_class(Enum, node[1])[node[2]]
        return Unavailable(node[1]) if node[0] == "unavailable" else self.take(node)

    def add_on_host(self, tensor: Tensor) -> Node:
        """As `add`, for a tensor that must stay in host memory even if the other stage has another kind of device."""
        return [*self.add(tensor)[:-1], True]

    def take(self, node: Node, device: torch.device | None = None) -> Tensor:
        """Return the tensor that `add` has described: on `device`, or else where it was on its own stage."""
        _, index, dtype, shape, stride, subclass, on_host = node
        blob = self.blobs[index]
        if blob.numel():
            tensor: Tensor = blob.view(getattr(torch, dtype)).as_strided(shape, stride).data
        else:
            tensor = torch.empty(shape, dtype=getattr(torch, dtype), device=CPU)
        # CUDA has read pageable memory when the call returns, so the host need not wait for the stream.
        tensor = tensor.to(device or (CPU if on_host else self._device), non_blocking=True)
        if subclass is not None:
            tensor = Tensor._make_subclass(_known_class(Tensor, subclass[0]), tensor)
            vars(tensor).update(decode(subclass[1], self._attribute))
        return tensor


def _known_class(base: type, name: str) -> Any:
    kind = find_subclass(base, name)
    if kind is None:
        raise refusal(
            f"the class {name} is not defined on the stage that receives a tensor of that class; "
            "pass an instance to the model in its first call, or use plain tensors"
        )
    return kind


def framed(content: Node, blobs: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Return the tensors of a message: its frame, and the large blobs."""
    sizes = [blob.numel() for blob in blobs]
    frame = bytearray(json.dumps([content, sizes], separators=(",", ":")).encode() + b"\n")
    for blob in blobs:
        if blob.numel() <= FRAME_BYTES:
            frame += blob.numpy().tobytes()
    frame += bytes(-len(frame) % FRAME_BYTES)
    return torch.frombuffer(frame, dtype=torch.uint8), *(blob for blob in blobs if blob.numel() > FRAME_BYTES)


def unframed(tensors: Sequence[Tensor]) -> tuple[Node, list[Tensor]]:
    """The inverse of `framed`."""
    frame, *large_blobs = tensors
    text = frame.numpy().tobytes().partition(b"\n")[0]
    content, sizes = json.loads(text)
    start = len(text) + 1
    blobs = []
    for size in sizes:
        if size > FRAME_BYTES:
            blobs.append(large_blobs.pop(0))
        else:
            blobs.append(frame[start : start + size].clone())
            start += size
    return content, blobs


class Link:
    """One stage's end of the connections to all others.

    Attributes:
        last: the stage that runs the program.
        device: this stage's device, once the model has been called.
    """

    def __init__(self, transport: Transport, stage: int, hosts: Sequence[str]) -> None:
        self._transport = transport
        self.stage = stage
        self.hosts = hosts
        self.last = len(hosts) - 1
        self.device = CPU
        self.lock = RLock()  # autograd and a program that saves in the background have threads of their own
        self._sent = Counter[tuple[int, str]]()
        self._received = Counter[tuple[int, str]]()

    def parcel(self) -> Parcel:
        return Parcel(self.device)

    def send(self, to: int, channel: str, content: Node, parcel: Parcel | None = None) -> None:
        """Send without waiting."""
        blobs = [] if parcel is None else parcel.blobs
        with self.lock, torch.inference_mode(False), DisableTorchFunction():
            try:
                self._transport.send(to, channel, self._sent[to, channel], framed(content, blobs))
            except RuntimeError as error:
                raise self._lost(to, error) from error
            self._sent[to, channel] += 1

    def receive(self, source: int, channel: str) -> tuple[Node, Parcel]:
        """Return the next message.

        Raises:
            PeerLost: the stage has gone away, or has not answered in time.
        """
        with self.lock, torch.inference_mode(False), DisableTorchFunction():
            try:
                tensors = self._transport.recv(source, channel, self._received[source, channel])
            except RuntimeError as error:
                raise self._lost(source, error) from error
            self._received[source, channel] += 1
            content, blobs = unframed(tensors)
        return content, Parcel(self.device, blobs)

    def flush(self) -> None:
        """Wait until the other stages have taken all messages, which frees their memory."""
        try:
            self._transport.flush()
        except PeerLost as error:
            raise lasting(error) from None

    def close(self) -> None:
        self._transport.close()

    def _lost(self, stage: int, error: Exception) -> PeerLost:
        what = "has not answered in time; raise --timeout if it is only slow"
        if not isinstance(error, PeerOverdue):
            what = "has disconnected"
        return lasting(PeerLost(f"--split: stage {stage} on {self.hosts[stage]} {what}"))
