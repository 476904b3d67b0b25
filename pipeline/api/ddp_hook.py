"""A communication hook for stock DDP: all-reduce's int8 exchange, and weights for unequal batches.

DDP's buckets mix matrices and vectors, without padding. Each is therefore copied for the exchange, and back:

    DDP's bucket    | matrix | bias | small matrix | matrix |
    its copy        | matrix, padding | matrix, padding | padding | bias | small matrix |
                    '------------------- int8 --------------------'------- exact -------'

The result is written into DDP's own buffer, as `gradient_as_bucket_view` needs. DDP itself deals with `no_sync` and
unused parameters. Under NCCL the host only launches the exchange on a side stream; under Gloo a thread makes it.
"""

# Without postponed annotations, since DDP compares those of a hook with its own classes.

import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from pipeline.api.ddp_sampler import ShareSampler
from pipeline.cluster.json_collectives import gather_values
from pipeline.core.all_reduce_codecs import BLOCK, INT8, PRETEND_HOSTS, describe_exact_limit, exact_limit
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.replicas.all_reduce import BucketSpec, has_nccl
from pipeline.replicas.buckets import int8_unit, round_up, two_level_traffic
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.int8_mean import Int8Exchange, exchange_stream
from pipeline.replicas.rounding_watch import Matrix, RoundingWatch
from pipeline.sync.compression.int8_rows import is_quantised, trained_matrices
from pipeline.torch_internals import group_timeout

logger = get_logger(__name__)


class HookState:
    """The state of `comm_hook`, for one model on the default process group.

    It may be made before that group, since the ranks connect in their first backward pass.

    Args:
        model: the model, with or without its DDP wrapper.
        compressor: "int8", or "none" to average exactly.
        sampler: the training data's, if the ranks have shares. Each rank's gradient then counts by its samples.
            Assign to the attribute of this name if a later epoch has another.

    Raises:
        UserError: an argument is of another kind, or the model is replicated over only some of the ranks.
    """

    def __init__(self, model: nn.Module, *, compressor: str | None = INT8, sampler: ShareSampler | None = None) -> None:
        if not isinstance(model, nn.Module):
            raise UserError(f"HookState got {model!r:.60}; give it the model that DDP trains")
        if compressor not in (INT8, "none", None):
            raise UserError(f'HookState got compressor={compressor!r}; give "int8", or "none" to average exactly')
        if not isinstance(sampler, ShareSampler | None):
            raise UserError(f"HookState got a {type(sampler).__name__} as sampler; give a ShareSampler, or none")
        if isinstance(model, DistributedDataParallel):
            if model.process_group.size() != dist.get_world_size():
                raise UserError("heturun's hook averages over all ranks; give DDP no process_group of only some")
            model = model.module
        self._model = model
        self._compressor = compressor
        self.sampler = sampler
        self._is_connected = False
        self._int8: _Int8Buckets | None = None
        self._pass = (0, 0)  # identifies a sampler, and its pass over the data
        self._updates = 0  # in that pass

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Leave out the connections, so that DDP can be copied and pickled with its hook."""
        return {**vars(self), "_is_connected": False, "_int8": None}

    @property
    def bytes_between_hosts(self) -> int:
        """What the int8 exchanges of all ranks have sent to other hosts so far."""
        return 0 if self._int8 is None else self._int8.bytes_between_hosts

    def _average(self, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        buffer = bucket.buffer()
        if not self._is_connected:
            self._connect(buffer.device)
        weight = self._weight()
        if bucket.is_last():
            self._updates += 1
        if self._int8 is not None and not buffer.is_sparse and not bucket.parameters()[0].is_complex():
            return self._int8.start(bucket, weight)

        if weight != 1:
            buffer.mul_(weight)
        buffer.div_(dist.get_world_size())  # before the sum, as in torch's own hook
        work: Any = dist.all_reduce(buffer, async_op=True)
        mean: torch.futures.Future[Tensor] = work.get_future().then(lambda done: done.value()[0])
        return mean

    def _connect(self, device: torch.device) -> None:
        shares = None if self.sampler is None else self.sampler.describe()
        settings = f"compressor {self._compressor or 'none'} and {shares or 'no sampler'}"
        hosts, all_settings = zip(*_gather([_host_name(), settings], device), strict=True)
        for rank, other in enumerate(all_settings):
            if other != all_settings[0]:
                raise UserError(f"rank 0's hook has {all_settings[0]}, but rank {rank}'s {other}; give all the same")
        if self._compressor == INT8 and len(set(hosts)) > 1:
            self._int8 = _Int8Buckets(self._model, hosts, device)
        elif self._compressor == INT8 and dist.get_rank() == 0:
            logger.info("heturun's hook compresses nothing, since all ranks share one host")
        self._is_connected = True

    def _weight(self) -> float:
        """Return the factor on this rank's gradient in the update under way; the ranks' factors average 1."""
        if self.sampler is None:
            return 1.0
        current_pass = (id(self.sampler), self.sampler.passes)
        if self._pass != current_pass:
            self._pass = current_pass
            self._updates = 0
        return self.sampler.take_weight(self._updates)


def comm_hook(state: HookState, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """Average a bucket of gradients over all ranks: exactly inside each host, and as int8 between hosts.

    Register it with `model.register_comm_hook(HookState(model), comm_hook)`. All ranks get the same bits, and an
    infinity or a NaN reaches all.
    """
    if not isinstance(state, HookState):
        raise UserError(f"heturun's hook got {state!r:.60} as its state; register it with HookState(model)")
    return state._average(bucket)


def _gather(value: Any, device: torch.device) -> list[Any]:
    """Return every rank's value. It passes through the device only if the group takes no others' tensors."""
    if "cpu:" in dist.get_backend_config():
        device = torch.device("cpu")
    return gather_values(value, dist.group.WORLD, device=device)


def _host_name() -> str:
    """Return a name that the ranks of one host share. Containers may have equal names, but not equal node ranks."""
    name = f"{socket.gethostname()} {os.environ.get('GROUP_RANK', '')}"
    if pretended := os.environ.get(PRETEND_HOSTS):
        name += f" {dist.get_rank() * int(pretended) // dist.get_world_size()}"
    return name


class _Layout:
    """The pieces of one of DDP's buckets, and their order in its copy.

    Attributes:
        quantised: the elements at the start of the copy that travel as int8.
        matrices: those in that part, with their places in DDP's bucket.
    """

    def __init__(self, parameters: Sequence[Tensor], names: Mapping[Tensor, str], limit: int, unit: int) -> None:
        self.key = [id(parameter) for parameter in parameters]
        self.matrices: list[Matrix] = []
        self.watch: RoundingWatch | None = None
        self._sizes = [parameter.numel() for parameter in parameters]
        self._starts = [0] * len(parameters)  # in the copy
        self._paddings: dict[int, int] = {}  # a matrix's number in the bucket -> the zeros that follow it
        self._exact: list[int] = []
        offset = 0
        end = 0
        for number, (parameter, size) in enumerate(zip(parameters, self._sizes, strict=True)):
            if parameter not in names:
                raise UserError("DDP trains a parameter that the hook's model lacks; give HookState DDP's own model")
            if is_quantised(parameter.shape, parameter.dtype, limit):
                self.matrices.append(Matrix(names[parameter], offset, size))
                self._starts[number] = end
                self._paddings[number] = -size % BLOCK
                end += round_up(size, BLOCK)
            else:
                self._exact.append(number)
            offset += size

        self.quantised = round_up(end, unit)
        if self._paddings:
            self._paddings[max(self._paddings)] += self.quantised - end
        end = self.quantised
        for number in self._exact:
            self._starts[number] = end
            end += self._sizes[number]
        self.exact = end - self.quantised

    def pack(self, buffer: Tensor) -> Tensor:
        gradients = torch.split(buffer, self._sizes)
        zeros = buffer.new_zeros(max(self._paddings.values(), default=0))
        pieces = []
        for number, padding in self._paddings.items():
            pieces += [gradients[number], zeros[:padding]]
        pieces += [gradients[number] for number in self._exact]
        return torch.cat(pieces)

    def unpack(self, packed: Tensor, buffer: Tensor) -> None:
        pieces = [packed[start : start + size] for start, size in zip(self._starts, self._sizes, strict=True)]
        torch.cat(pieces, out=buffer)


class _Int8Buckets:
    """Exchanges DDP's buckets between hosts, one after another. All ranks make it at the same time."""

    def __init__(self, model: nn.Module, hosts: Sequence[str], device: torch.device) -> None:
        matrices = trained_matrices(model.parameters())
        sizes = [numel for numel, _ in matrices]
        self._limit = exact_limit(matrices)
        self._names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        self._hosts = hosts
        self._unit = int8_unit(hosts)
        self._layouts: dict[int, _Layout] = {}  # by the bucket's index
        self.bytes_between_hosts = 0

        world: Any = dist.group.WORLD
        timeout = group_timeout(world, device)
        rendezvous = HostRendezvous(
            rank=world.rank(),
            stage=0,
            host=hosts[world.rank()],
            gather=partial(_gather, device=device),
            new_group=lambda ranks, backend: dist.new_group(list(ranks), timeout, backend),
        )
        nccl = has_nccl(world, device)
        groups = rendezvous.host_groups(is_wanted=True, nccl=nccl)
        assert groups is not None
        largest = round_up(sum(round_up(numel, BLOCK) for numel in sizes), self._unit)
        self._exchange_device = device if nccl else torch.device("cpu")
        self._exchange = Int8Exchange(groups, largest, self._exchange_device)
        self._stream = exchange_stream(device) if device.type == "cuda" else None
        # Python joins this thread at exit. A daemon could be inside torch then, which aborts the process.
        self._thread = None if nccl else ThreadPoolExecutor(1, "the exchange of int8 gradients")
        if world.rank() == 0:
            logger.info(f"heturun's hook sends int8 between {groups.hosts} hosts")
            logger.info(describe_exact_limit(self._limit, sizes))

    def start(self, bucket: GradBucket, weight: float) -> torch.futures.Future[Tensor]:
        buffer = bucket.buffer()
        layout = self._layout_of(bucket)
        for spec in (BucketSpec(layout.quantised, buffer.dtype, INT8), BucketSpec(layout.exact, buffer.dtype)):
            traffic = two_level_traffic(spec, self._hosts, passes_messages_on=True)
            self.bytes_between_hosts += traffic.between_hosts * len(self._hosts)

        filled = torch.cuda.current_stream(buffer.device).record_event() if buffer.is_cuda else None
        # With its device, a future makes the stream that waits for it wait for the one that has set its result.
        mean: torch.futures.Future[Tensor] = torch.futures.Future(devices=[buffer.device] if buffer.is_cuda else None)

        def average() -> None:
            with self._on_side_stream(filled):
                self._average(buffer, layout, weight)
                mean.set_result(buffer)

        def average_or_fail() -> None:
            try:
                average()
            except Exception as error:
                mean.set_exception(error)  # type: ignore[arg-type]

        if self._thread is None:
            average()
            return mean
        outcome = mean.then(lambda done: done.wait())  # DDP would take a bare exception for the result
        self._thread.submit(average_or_fail)
        return outcome

    def _layout_of(self, bucket: GradBucket) -> _Layout:
        """Return a bucket's layout. DDP rebuilds its buckets after the first update."""
        parameters = bucket.parameters()
        layout = self._layouts.get(bucket.index())
        if layout is None or layout.key != [id(parameter) for parameter in parameters]:
            layout = _Layout(parameters, self._names, self._limit, self._unit)
            self._layouts[bucket.index()] = layout
        return layout

    @contextmanager
    def _on_side_stream(self, filled: torch.cuda.Event | None) -> Iterator[None]:
        if self._stream is None or filled is None:
            yield
            return
        # Leaving a stream restores that of the thread's current device, which would get a context if it is another.
        with torch.cuda.device(self._stream.device), torch.cuda.stream(self._stream):
            self._stream.wait_event(filled)
            yield

    def _average(self, buffer: Tensor, layout: _Layout, weight: float) -> None:
        """Replace the buffer by the mean. All that this allocates stays on its stream."""
        if layout.watch is None and layout.matrices and dist.get_rank() == 0:
            layout.watch = RoundingWatch(layout.matrices, buffer.dtype, buffer.device)
        if layout.watch is not None:
            layout.watch.before(buffer)
        packed = layout.pack(buffer)
        if weight != 1:
            packed.mul_(weight)
        packed = packed.to(self._exchange_device)
        if layout.quantised:
            self._exchange.average(packed[: layout.quantised], INT8)
        if layout.exact:
            self._exchange.average(packed[layout.quantised :], None)
        layout.unpack(packed.to(buffer.device), buffer)
        if layout.watch is not None:
            layout.watch.after(buffer)
