"""Gather, reduce and broadcast JSON values over a process group, so that nothing from the network is unpickled.

    every rank ── payload length (negative for an error), and the payload if it is short ──► all ranks
               ── if any is long: payload, padded to the longest ──► all ranks; or one receiver, if there is no error

A `UserError` passed as a value is raised on every rank, and so is the error for a value that cannot be serialised: a
rank that failed alone would leave the others waiting.
"""

import json
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UntrustedMessage, UserError, one_line

MAX_BYTES = 64 << 20  # largest encoded value
SHORT_BYTES = 4096  # a value up to this size, such as a vote, travels with its length
_HEAD = struct.Struct(f"<q{SHORT_BYTES}s")
_CPU = torch.device("cpu")
_SCALARS = frozenset({type(None), bool, int, float, str})
_VALUE = b'["value",'


def gather_values(value: Any, group: dist.ProcessGroup | None, *, device: torch.device = _CPU) -> list[Any]:
    """All-gather one value per rank, in group rank order. Collective.

    Args:
        value: None, bool, int, float, str, or lists, tuples and str-keyed dicts of these; tuples come back as lists. A
            `UserError` is raised on every rank.
        group: None means this process alone.
        device: where to put the tensors that are sent; NCCL needs its GPU.

    Raises:
        UserError: passed by a rank; the lowest rank's if there are several.
        TypeError: a rank's value is not JSON-serialisable or exceeds `MAX_BYTES`.
        UntrustedMessage: a malformed payload arrived.
    """
    mine = _encoded(value)
    if group is None:
        return [_decoded(mine, 0)]
    return _exchange_lengths(mine, group, device).gathered(group)


def gather_values_at(
    value: Any, group: dist.ProcessGroup | None, *, receiver: int, device: torch.device = _CPU
) -> list[Any] | None:
    """Like `gather_values`, but only group rank `receiver` gets the values; the others get None and the same errors."""
    mine = _encoded(value)
    if group is None:
        return [_decoded(mine, 0)]
    payloads = _exchange_lengths(mine, group, device)
    if payloads.errors:
        return payloads.gathered(group)
    if payloads.are_short:
        return payloads.gathered(group) if dist.get_rank(group) == receiver else None
    root = dist.get_global_rank(group, receiver)
    buffers = payloads.empty() if dist.get_rank(group) == receiver else None
    dist.gather(payloads.mine, buffers, dst=root, group=group)
    return None if buffers is None else payloads.decoded(buffers)


def reduce_values(value: Any, group: dist.ProcessGroup | None, reduce: Callable[[list[Any]], Any]) -> Any:
    """Return `reduce(gather_values(value, group))`, which must be a JSON value. Collective, on the host.

    The first rank reduces for all, so that N ranks send 2 (N - 1) messages, where Gloo's all-gather sends N (N - 1).
    If a value is long or anything fails, the ranks do gather all values, and so each raises the error itself.
    """
    if group is None:
        return reduce(gather_values(value, None))
    root = dist.get_global_rank(group, 0)
    head = _head_of(_encoded(value), _CPU)
    result = torch.zeros_like(head)
    if group.rank() == 0:
        heads = head.new_empty(group.size(), _HEAD.size)
        dist.gather(head, list(heads), dst=root, group=group)
        with suppress(UserError, UntrustedMessage, TypeError, ValueError):
            payloads = _Payloads(b"", heads)
            if payloads.are_short:
                result = _head_of(_encoded(reduce(payloads.gathered(group))), _CPU)
    else:
        dist.gather(head, None, dst=root, group=group)
    dist.broadcast(result, src=root, group=group)

    length, text = _HEAD.unpack(_bytes(result))
    if 0 < length <= SHORT_BYTES:
        return _decoded(text[:length], 0)
    return reduce(gather_values(value, group))


def broadcast_value(value: Any, group: dist.ProcessGroup | None, *, source: int, device: torch.device = _CPU) -> Any:
    """Broadcast the value of group rank `source`. Collective; arguments and errors as for `gather_values`."""
    if group is None:
        return _decoded(_encoded(value), 0)
    root = dist.get_global_rank(group, source)
    text = None
    if dist.get_rank(group) == source:
        text = _tensor(_encoded(value), device)
    length = torch.tensor([0 if text is None else text.numel()], dtype=torch.int64, device=device)
    dist.broadcast(length, src=root, group=group)
    if text is None:
        text = torch.empty(_checked(int(length), source), dtype=torch.uint8, device=device)
    dist.broadcast(text, src=root, group=group)
    return _decoded(_bytes(text), source)


class _Payloads:
    """Buffers for the payloads of all ranks, padded to a common length."""

    def __init__(self, mine: bytes, heads: Tensor) -> None:
        lengths, self._starts = zip(*_HEAD.iter_unpack(_bytes(heads)), strict=True)
        self.errors = any(length < 0 for length in lengths)
        self._lengths = [_checked(abs(length), rank) for rank, length in enumerate(lengths)]
        self._longest = max(self._lengths)
        self.are_short = self._longest <= SHORT_BYTES
        self._device = heads.device
        self._mine = mine

    @property
    def mine(self) -> Tensor:
        return _tensor(self._mine.ljust(self._longest), self._device)

    def empty(self) -> list[Tensor]:
        """Allocate one receive buffer per rank."""
        return [torch.empty(self._longest, dtype=torch.uint8, device=self._device) for _ in self._lengths]

    def gathered(self, group: dist.ProcessGroup) -> list[Any]:
        if self.are_short:
            return self._decoded_texts(self._starts)
        buffers = self.empty()
        dist.all_gather(buffers, self.mine, group=group)
        return self.decoded(buffers)

    def decoded(self, found: Sequence[Tensor]) -> list[Any]:
        return self._decoded_texts([_bytes(text) for text in found])

    def _decoded_texts(self, texts: Sequence[bytes]) -> list[Any]:
        pairs = zip(texts, self._lengths, strict=True)
        return [_decoded(text[:length], rank) for rank, (text, length) in enumerate(pairs)]


def _exchange_lengths(mine: bytes, group: dist.ProcessGroup, device: torch.device) -> _Payloads:
    """All-gather the payloads' lengths and first bytes."""
    heads = torch.empty(group.size(), _HEAD.size, dtype=torch.uint8, device=device)
    dist.all_gather(list(heads), _head_of(mine, device), group=group)
    return _Payloads(mine, heads)


def _head_of(payload: bytes, device: torch.device) -> Tensor:
    length = len(payload) if payload.startswith(_VALUE) else -len(payload)
    return _tensor(_HEAD.pack(length, payload), device)


def _tensor(data: bytes, device: torch.device) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).to(device)


def _bytes(tensor: Tensor) -> bytes:
    data = bytearray(tensor.numel())  # without numpy, which the hook for DDP does not need
    torch.frombuffer(data, dtype=torch.uint8).copy_(tensor.flatten())
    return bytes(data)


def _checked(length: int, rank: int) -> int:
    if not 0 < length <= MAX_BYTES:
        raise UntrustedMessage(
            f"rank {rank} of the group is trying to send {length} bytes; expected 1 to {MAX_BYTES} bytes"
        )
    return length


def to_envelope(value: Any) -> list[Any]:
    """Wrap a value as ["value", value], a `UserError` as ["mistake", text], or a bad value as ["fault", text]."""
    if isinstance(value, UserError):
        return ["mistake", str(value)]
    try:
        _check(value, "the value")
    except TypeError as error:
        return ["fault", one_line(error)]
    except RecursionError:
        return ["fault", "the value is nested too deeply"]
    return ["value", value]


def from_envelope(message: Any, sender: str) -> Any:
    """Return the value in an envelope, or raise its error as `gather_values` does."""
    try:
        tag, value = message
        if tag not in ("value", "mistake", "fault"):
            raise ValueError(f"unknown tag {tag!r:.20}")
    except (ValueError, TypeError) as error:
        raise UntrustedMessage(f"{sender} sent a malformed value ({error})") from None
    if tag == "mistake":
        raise UserError(str(value))
    if tag == "fault":
        raise TypeError(f"{sender}: {value}")
    return value


def _encoded(value: Any) -> bytes:
    text = json.dumps(to_envelope(value), separators=(",", ":")).encode()
    if len(text) > MAX_BYTES:
        return json.dumps(["fault", f"a value of {len(text)} bytes is longer than {MAX_BYTES}"]).encode()
    return text


def _check(value: Any, where: str) -> None:
    """Raise `TypeError` for a value that JSON rejects or would change, such as a dict with non-string keys."""
    if isinstance(value, dict):
        for key, item in value.items():
            if not isinstance(key, str):
                raise TypeError(f"{where} has the key {key!r:.60}, but JSON keys must be strings")
            if type(item) not in _SCALARS:  # naming each place would take longer than the exchange
                _check(item, f"{where}[{key!r:.60}]")
    elif isinstance(value, list | tuple):
        for at, item in enumerate(value):
            if type(item) not in _SCALARS:
                _check(item, f"{where}[{at}]")
    elif not (value is None or isinstance(value, bool | int | float | str)):
        raise TypeError(f"{where} is a {type(value).__name__}, which is not JSON-serialisable")


def _decoded(text: bytes, rank: int) -> Any:
    sender = f"rank {rank} of the group"
    try:
        message = parse_json(text)
    except ValueError as error:
        raise UntrustedMessage(f"{sender} sent {len(text)} bytes that are not valid JSON ({error})") from None
    return from_envelope(message, sender)
