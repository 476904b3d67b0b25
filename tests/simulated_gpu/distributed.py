"""The functions of `torch.distributed` for device tensors: NCCL groups go to `nccl.py`, Gloo groups via the host."""

import functools
from datetime import timedelta
from types import SimpleNamespace

import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves

from tests.simulated_gpu import streams
from tests.simulated_gpu.faults import Fault, counters, where
from tests.simulated_gpu.memory import host_view, memory_of
from tests.simulated_gpu.nccl import Options, ProcessGroupNCCL

_NOT_SIMULATED = ("gather", "scatter", "reduce_scatter", "all_to_all", "all_reduce_coalesced", "all_gather_coalesced")
_real = SimpleNamespace(**vars(c10d), abort=dist.ProcessGroup.abort)
_groups: dict[dist.ProcessGroup, SimpleNamespace] = {}  # those with NCCL: its stand-in, and the backend asked for


def _register(group, backend: str | None, timeout: timedelta | None, device_id) -> None:
    if "nccl" in (backend or "") and isinstance(group, dist.ProcessGroup):
        options = Options(_timeout=timeout) if timeout else Options()
        nccl = ProcessGroupNCCL(group.get_group_store(), group.rank(), group.size(), options)
        _groups[group] = SimpleNamespace(nccl=nccl, config="cuda:nccl" if backend == "nccl" else backend)
        if device_id is not None:
            nccl.eager_connect_single_device(device_id)


def _nccl(group, tensor: Tensor) -> ProcessGroupNCCL | None:
    """The NCCL backend that serves `tensor` in `group`, if any."""
    found = _groups.get(group or dist.group.WORLD)
    if found and not tensor.is_cuda and "cpu" not in found.config:
        raise Fault(f"No backend type associated with device type cpu ({where()})")
    return found.nccl if found and tensor.is_cuda else None


def _group_rank(group, global_rank: int | None, group_rank: int | None) -> int:
    return dist.get_group_rank(group or dist.group.WORLD, global_rank) if group_rank is None else group_rank


def _result(work, async_op: bool):
    if async_op:
        return work
    work.wait()
    return None


def init_process_group(backend=None, *args, timeout=None, device_id=None, **more):
    _real.init_process_group("gloo" if "nccl" in (backend or "") else backend, *args, timeout=timeout, **more)
    while _groups:  # those of an earlier run, which all ranks have now left
        _, earlier = _groups.popitem()
        earlier.nccl.end_threads()
    _register(dist.group.WORLD, backend, timeout, device_id)


def new_group(ranks=None, timeout=None, backend=None, pg_options=None, device_id=None, **more):
    group = _real.new_group(ranks, timeout, "gloo" if "nccl" in (backend or "") else backend, **more)
    _register(group, backend, timeout, device_id)
    return group


def get_backend_config(group=None) -> str:
    found = _groups.get(group or dist.group.WORLD)
    return found.config if found else _real.get_backend_config(group)


def isend(tensor, dst=None, group=None, tag=0, group_dst=None):
    if nccl := _nccl(group, tensor):
        return nccl.send([tensor], _group_rank(group, dst, group_dst))
    if tensor.is_cuda:
        raise Fault(f"Gloo cannot send a CUDA tensor ({where()})")
    return _real.isend(tensor, dst, group, tag, group_dst)


def irecv(tensor, src=None, group=None, tag=0, group_src=None):
    if nccl := _nccl(group, tensor):
        return nccl.recv([tensor], _group_rank(group, src, group_src))
    if tensor.is_cuda:
        raise Fault(f"Gloo cannot receive a CUDA tensor ({where()})")
    return _real.irecv(tensor, src, group, tag, group_src)


def recv(tensor, src=None, group=None, tag=0, group_src=None):
    if not tensor.is_cuda:
        return _real.recv(tensor, src, group, tag, group_src)
    irecv(tensor, src, group, tag, group_src).wait()
    return src


def batch_isend_irecv(p2p_op_list):
    """Under NCCL a batch has a single work, as in torch."""
    _real._check_p2p_op_list(p2p_op_list)
    nccl = _nccl(p2p_op_list[0].group, p2p_op_list[0].tensor)
    if nccl is None:
        return _real.batch_isend_irecv(p2p_op_list)
    nccl._group_start()
    for each in p2p_op_list:
        each.op(each.tensor, each.peer, each.group)
    return [nccl._group_end()]


class _GlooWork:
    """Gloo's all-reduce of a device tensor, which it copies to the host and back on a stream of its own."""

    def __init__(self, tensor: Tensor, op, group) -> None:
        self._stream = streams.Stream(tensor.device)
        self._tensor = tensor
        self._stream.wait_stream(streams.current_stream(tensor.device))
        streams.block_until(self._stream.clock, "all_reduce over Gloo")
        with streams.lock, _disable_current_modes():
            self._stream.launch()
            memory_of(tensor).access(tensor, self._stream, True, "all_reduce over Gloo")
            memory_of(tensor).recorded.add(self._stream.id)
            self._work = _real.all_reduce(host_view(tensor), op, group, True)
        for direction in ("D2H", "H2D"):
            counters.pcie[f"{where()} {direction} pinned side"] += tensor.nbytes
            counters.copies[f"{where()} {direction} pinned side"] += 1

    def is_completed(self) -> bool:
        return self._work.is_completed()

    def wait(self, *timeout) -> bool:
        self._work.wait(*timeout)
        counters.waits[f"{where()} all_reduce over Gloo"] += 1
        streams.current_stream(self._tensor.device).wait_stream(self._stream)
        return True


def all_reduce(tensor, op=dist.ReduceOp.SUM, group=None, async_op=False):
    if nccl := _nccl(group, tensor):
        return _result(nccl.allreduce([tensor], op), async_op)
    if tensor.is_cuda:
        return _result(_GlooWork(tensor, op, group), async_op)
    return _real.all_reduce(tensor, op, group, async_op)


def broadcast(tensor, src=None, group=None, async_op=False, group_src=None):
    if nccl := _nccl(group, tensor):
        return _result(nccl.broadcast(tensor, _group_rank(group, src, group_src)), async_op)
    return _real.broadcast(tensor, src, group, async_op, group_src)


def all_gather(tensor_list, tensor, group=None, async_op=False):
    if nccl := _nccl(group, tensor):
        return _result(nccl.allgather(tensor_list, tensor), async_op)
    return _real.all_gather(tensor_list, tensor, group, async_op)


def reduce(tensor, dst=None, *, group=None, async_op=False, group_dst=None):
    if nccl := _nccl(group, tensor):
        return _result(nccl.reduce(tensor, _group_rank(group, dst, group_dst)), async_op)
    return _real.reduce(tensor, dst, group=group, async_op=async_op, group_dst=group_dst)


def reduce_scatter_single(output, tensor, *, group=None, async_op=False):
    if nccl := _nccl(group, tensor):
        return _result(nccl.reduce_scatter_single(output, tensor), async_op)
    return _real.reduce_scatter_single(output, tensor, group=group, async_op=async_op)


def all_gather_single(output, tensor, group=None, async_op=False):
    if nccl := _nccl(group, tensor):
        return _result(nccl.all_gather_single(output, tensor), async_op)
    return _real.all_gather_single(output, tensor, group, async_op)


def all_to_all_single(output, tensor, *, group=None, async_op=False):
    if nccl := _nccl(group, tensor):
        return _result(nccl.alltoall_base(output, tensor, [], []), async_op)
    return _real.all_to_all_single(output, tensor, group=group, async_op=async_op)


def _only_on_the_host(name: str):
    """Return a collective that refuses device tensors, which Gloo would move without NCCL's rules."""

    @functools.wraps(getattr(_real, name))
    def collective(*args, **options):
        if any(isinstance(each, Tensor) and each.is_cuda for each in tree_leaves((args, options))):
            raise Fault(f"not simulated: {name} of a CUDA tensor ({where()})")
        return getattr(_real, name)(*args, **options)

    return collective


def _abort(group) -> None:
    if group in _groups:
        _groups[group].nccl.abort()
    else:
        _real.abort(group)


def patch() -> None:
    """Put the functions above in the place of torch's. Its own `send` calls `isend`."""
    groups = init_process_group, new_group, get_backend_config
    transfers = isend, irecv, recv, batch_isend_irecv
    collectives = all_reduce, broadcast, all_gather, reduce, reduce_scatter_single, all_gather_single, all_to_all_single
    for function in (*groups, *transfers, *collectives, *map(_only_on_the_host, _NOT_SIMULATED)):
        setattr(dist, function.__name__, function)
        setattr(c10d, function.__name__, function)
    dist.ProcessGroupNCCL = ProcessGroupNCCL
    dist.ProcessGroup.abort = _abort
