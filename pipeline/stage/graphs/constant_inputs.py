"""Let transformers choose the same kernel of attention in a capture as in an eager pass.

It passes no mask to the kernel if no sequence is padded or packed, and reads from the GPU to find that out. A capture
cannot read, so there it always builds a dense mask, which rules out flash attention.

So the first stage looks at every micro-batch on the host. A mask of ones, and positions that count from 0, are
*constant inputs*: their shape gives their values. Which inputs are constant is part of a graph's layout, and travels to
the later stages in the header. During a capture, the host computes along with all operators on constants, and answers
the reads.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from itertools import compress
from typing import Any, override

import torch
from torch import Tensor

from pipeline.core import patches
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.tape import StageHeader
from pipeline.models.tensor_access import tensors_in
from pipeline.stage.graphs.operators import PassMode, address_of, name_of, written_by
from pipeline.torch_internals import tree_map_only
from pipeline.transport.protocol import Tensors

Constants = tuple[tuple[int, str], ...]  # the position among a stage's inputs, and the batch's path, of each constant

_EXACT = frozenset(  # on integers, these give the same values on every device
    """
    arange ones zeros full ones_like zeros_like clone _to_copy detach alias view unsqueeze expand slice select cat
    constant_pad_nd add sub eq ne bitwise_not cumsum sum all any
    """.split()  # noqa: SIM905
)


def find_constants(batches: BatchFormat, inputs: Tensors, *, is_first: bool) -> Constants:
    """Return a stage's constant inputs. It waits for the GPU only if the values have never been on the host."""
    reported = None
    if is_first:
        paths = list(enumerate(batches.parse(inputs).paths))
    else:
        header = StageHeader.decode(inputs[0])
        paths = list(enumerate(compress(header.batch_paths, header.travels_everywhere), start=1))
        reported = header.constant_paths
    if reported is not None:
        return tuple((position, path) for position, path in paths if path in reported)
    return tuple((position, path) for position, path in paths if _is_constant(path, inputs[position]))


def with_constants(outputs: Tensors, constants: Constants) -> Tensors:
    """Return a stage's outputs with a header that names the constant inputs."""
    return _header_with(outputs[0].numpy().tobytes(), tuple(path for _, path in constants)), *outputs[1:]


@lru_cache(maxsize=16)
def _header_with(header: bytes, paths: tuple[str, ...]) -> Tensor:
    decoded = StageHeader.decode(torch.frombuffer(bytearray(header), dtype=torch.uint64))
    return decoded._replace(constant_paths=paths).encode()


def _is_constant(path: str, tensor: Tensor) -> bool:
    if tensor.dim() != 2 or tensor.is_floating_point():
        return False
    key = path.rstrip("]'")
    may_be_mask = key[-1:].isdigit() and tensor.is_cpu and tensor.shape[1] > 1  # a tuple's item has no name
    if not (may_be_mask or key.endswith(("attention_mask", "position_ids"))):
        return False
    return torch.equal(tensor.cpu(), _constant_like(path, tensor))


def _constant_like(path: str, tensor: Tensor) -> Tensor:
    if "position_ids" in path:
        return torch.arange(tensor.shape[1]).to(tensor.dtype).expand(tensor.shape).contiguous()
    return torch.ones(tensor.shape, dtype=tensor.dtype)


@contextmanager
def answering_reads(inputs: Tensors, constants: Constants) -> Iterator[None]:
    """Context of a capture, in which values that follow from the constants among `inputs` can be read."""
    mode = _HostCopies([(inputs[position], _constant_like(path, inputs[position])) for position, path in constants])
    with ExitStack() as stack:
        masking = sys.modules.get("transformers.masking_utils")
        if masking is not None:
            is_tracing = patches.KNOWN_MASKS.original(masking, "is_tracing")

            def cannot_read(tensor: Tensor | None = None) -> bool:
                return tensor is not None and mode.copy_of(tensor) is None and is_tracing(tensor)

            stack.enter_context(patches.KNOWN_MASKS.applied(masking, is_tracing=cannot_read))
        stack.enter_context(mode)
        yield


class _HostCopies(PassMode):
    """Keeps a copy on the host of every small integer tensor on the GPU that depends only on constants."""

    def __init__(self, constants: Sequence[tuple[Tensor, Tensor]]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._copies = {id(tensor): (tensor, copy) for tensor, copy in constants}

    def copy_of(self, tensor: Tensor) -> Tensor | None:
        """Return a tensor's values on the host, if they are known. Compiled code shows its writes only by versions."""
        _, copy = self._copies.get(id(tensor), (None, None))
        return None if copy is None or tensor._version else copy

    @override
    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = name_of(op)
        is_known = all(self.copy_of(tensor) is not None for tensor in tensors_in((args, kwargs)))
        if is_known and name == "_local_scalar_dense":
            return self._on_host(op, args, kwargs)
        written = set(map(address_of, written_by(op, args, kwargs)))
        if written:
            self._copies = {key: pair for key, pair in self._copies.items() if address_of(pair[0]) not in written}
        result = op(*args, **kwargs)
        is_exact = is_known and name in _EXACT and not written
        if is_exact and result.is_cuda and result.dim() <= 2 and not result.is_floating_point():
            self._copies[id(result)] = result, self._on_host(op, args, kwargs)
        return result

    def _on_host(self, op: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        args, options = tree_map_only(Tensor, self.copy_of, (args, dict(kwargs)))
        if "device" in options:
            options["device"] = torch.device("cpu")
        return op(*args, **options)
