"""The `Transport` protocol, and what all transports share: channel names, tensor layouts and error messages."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, override

import torch
from torch import Tensor

from pipeline.core.host_data import is_host_data
from pipeline.errors import PeerLost, PeerOverdue

Tensors = tuple[Tensor, ...]

CHANNELS: Mapping[str, str] = {
    "A": "activation",
    "G": "gradient",
    "T": "tied gradient",
    "W": "tied weight",
    "N": "norm",
    "C": "batch index",
    "D": "report of damaged samples",
    "L": "targets",
}
NEIGHBOUR_CHANNELS = "AG"  # with interleaving, each lap round the workers has its own pair: A, G, A1, G1 ...
HOST_CHANNELS = frozenset("NCDL")  # control flow and targets: in host memory at both ends, whatever the device
DTYPES: tuple[torch.dtype, ...] = (
    torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.int32, torch.int16, torch.int8,
    torch.uint8, torch.bool, torch.uint64,
)  # fmt: skip


def channels_of(stages_per_worker: int) -> list[str]:
    """Return the channels of a pipeline with `stages_per_worker` stages per worker.

    >>> channels_of(2)
    ['A', 'G', 'T', 'W', 'N', 'C', 'D', 'L', 'A1', 'G1']
    """
    return [
        *CHANNELS,
        *(f"{channel}{chunk}" for chunk in range(1, stages_per_worker) for channel in NEIGHBOUR_CHANNELS),
    ]


class Transport(Protocol):
    """Carries messages of tensors between the workers of one pipeline.

    Messages of one (source, destination, channel) arrive in order. Sends never block; receives have a deadline.
    Host data (`core/host_data.py`) is in host memory at both ends, and never on a device in between.
    """

    bytes_sent: int

    def post(self, source: int, channel: str, microbatch: int) -> None:
        """Hint that this message will be received soon. It may be ignored, and may be repeated."""

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        """Send `tensors` to worker `to`. The caller must not write to them afterwards."""

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        """Return the tensors that worker `source` sent, in memory that the caller may keep.

        Raises:
            PeerLost: nothing arrived before the deadline, or the wrong micro-batch did.
        """

    def release(self, to: int, channel: str, *, keep: int) -> None:
        """Free the messages sent on a host channel except the last `keep`; the freed ones must have been received.

        Without this call, a transport may learn that a message has arrived only if the peer sends something back.
        """

    def exchange(self, peer: int, *, sends: bool, receives: bool) -> None:
        """Launch the queued sends to `peer`, the receives from it, or both; `peer` makes the matching call.

        Only a transport that needs a shared launch order holds messages back until this call.
        """

    def settle(self) -> None:
        """Wait, up to the deadline, until the device transfers that `exchange` launched are complete."""

    def flush(self) -> None:
        """Wait, up to the deadline, until all sends have left this process."""

    def unlimited(self) -> AbstractContextManager[object]:
        """Return the context of a validation: sends are not compressed, and ignore the limits of `--hetero`."""

    def close(self) -> None:
        """Cancel posted receives and release resources."""


class BaseTransport:
    """Defaults for transports that need no launch order and have no bandwidth limit."""

    def release(self, to: int, channel: str, *, keep: int) -> None:
        return None

    def exchange(self, peer: int, *, sends: bool, receives: bool) -> None:
        return None

    def settle(self) -> None:
        return None

    def unlimited(self) -> AbstractContextManager[object]:
        return nullcontext()


class Layout(NamedTuple):
    """The dtype, shape and strides of a dense tensor. A channel transmits them only when they change."""

    dtype: torch.dtype
    shape: torch.Size
    stride: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        return self.shape.numel() * self.dtype.itemsize


def layout_of(tensor: Tensor) -> Layout:
    return Layout(tensor.dtype, tensor.shape, tensor.stride())


def bytes_of(tensor: Tensor) -> Tensor:
    """View a dense tensor's memory as (nbytes,) uint8, in storage order."""
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)  # no gradient flows through integers


def dense(tensor: Tensor) -> Tensor:
    """Return `tensor` if it is contiguous or channels-last, and otherwise a contiguous copy."""
    if tensor.is_contiguous() or (tensor.dim() == 4 and tensor.is_contiguous(memory_format=torch.channels_last)):
        return tensor
    return tensor.contiguous()


def split_host_data(tensors: Tensors) -> tuple[Tensors, dict[int, Tensor]]:
    """Return a message without its host data, and the host data by position."""
    host = {index: tensor for index, tensor in enumerate(tensors) if is_host_data(tensor)}
    if not host:
        return tensors, host
    return tuple(tensor for index, tensor in enumerate(tensors) if index not in host), host


def with_host_data(tensors: Tensors, host: Mapping[int, Tensor]) -> Tensors:
    """Invert `split_host_data`."""
    if not host:
        return tensors
    rest = iter(tensors)
    return tuple(host[index] if index in host else next(rest) for index in range(len(tensors) + len(host)))


def encode_layouts(layouts: tuple[Layout, ...]) -> list[int]:
    """Encode layouts as integers: the dtype's index, the rank, the shape and the strides of each.

    Raises:
        ValueError: a dtype cannot be sent.
    """
    numbers = []
    for layout in layouts:
        if layout.dtype not in DTYPES:
            raise ValueError(f"cannot send a {layout.dtype} tensor of shape {tuple(layout.shape)}; convert its dtype")
        numbers += [DTYPES.index(layout.dtype), len(layout.shape), *layout.shape, *layout.stride]
    return numbers


def decode_layouts(numbers: Sequence[int]) -> tuple[Layout, ...]:
    """Invert `encode_layouts`."""
    layouts = []
    at = 0
    while at < len(numbers):
        dtype = DTYPES[numbers[at]]
        rank = numbers[at + 1]
        shape = numbers[at + 2 : at + 2 + rank]
        stride = numbers[at + 2 + rank : at + 2 + 2 * rank]
        layouts.append(Layout(dtype, torch.Size(shape), tuple(stride)))
        at += 2 + 2 * rank
    return tuple(layouts)


@dataclass(frozen=True)
class WorkerId:
    """Identifies a worker and its peers in error messages.

    Attributes:
        hosts: the host of each worker of the pipeline.
        stages_per_worker: virtual stages on each worker. With one stage each, messages call a worker "stage".
    """

    stage: int = 0
    pipeline: int = 0
    hosts: tuple[str, ...] = field(default=())
    stages_per_worker: int = 1

    @override
    def __str__(self) -> str:
        return f"{self.name(self.stage)} of pipeline {self.pipeline}"

    def name(self, worker: int) -> str:
        """Return the name of a worker of this pipeline, such as "stage 2"."""
        return f"{'stage' if self.stages_per_worker == 1 else 'worker'} {worker}"

    def lost(
        self, source: int, channel: str, microbatch: int, timeout_s: float, why: str = "", *, late: bool = True
    ) -> PeerLost:
        """Build the error for a missing message: `PeerOverdue` after a timeout (`late`), else `PeerLost`."""
        where = f" ({self.hosts[source]})" if source < len(self.hosts) else ""
        return (PeerOverdue if late else PeerLost)(
            f"{self} waited {round(timeout_s, 1):g} s for {CHANNELS[channel[0]]} "
            f"{microbatch} from {self.name(source)}{where}" + (f": {why}" if why else "")
        )

    def wrong(self, source: int, channel: str, expected: int, got: int) -> PeerLost:
        """Build the error for a message with an unexpected micro-batch."""
        return PeerLost(f"{self} expected {CHANNELS[channel[0]]} {expected} from {self.name(source)}, got {got}")
