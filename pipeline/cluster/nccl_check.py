"""One rank of `heturun doctor`'s NCCL test: an all-reduce and a send around a ring, checked and then timed."""

import os
import signal
import sys
import time
from datetime import timedelta
from urllib.parse import urlsplit

import torch
import torch.distributed as dist

from pipeline.cluster.hardware.devices import cuda_device_count, cuda_problem
from pipeline.cluster.interfaces import networks, set_interface
from pipeline.cluster.rendezvous import serve_store
from pipeline.core.io.formatting import plural
from pipeline.errors import UserError, one_line

ELEMENTS = 1 << 22  # 16 MB, more than NCCL buffers
TIMED_ALL_REDUCES = 3  # few enough for a slow link


def round_trip(init_method: str, *, rank: int, size: int, gpu: int, timeout_s: float) -> float:
    """Exchange tensors over NCCL with the other ranks, as `rank` of `size` on the given GPU.

    Returns:
        The bus bandwidth of an all-reduce in bytes per second, as nccl-tests defines it: what each link of a ring
        carries. 0 for a single rank.

    Raises:
        UserError: torch cannot use the GPU.
        RuntimeError: NCCL fails or delivers wrong values.
    """
    if problem := cuda_problem(range(gpu, gpu + 1)):
        raise UserError(problem)
    if gpu >= cuda_device_count():
        raise UserError(f"there is no GPU {gpu}; torch detects {plural(cuda_device_count(), 'GPU')}")
    device = torch.device("cuda", gpu)
    torch.cuda.set_device(device)
    timeout = timedelta(seconds=timeout_s)
    meeting = urlsplit(init_method)
    if rank == 0 and meeting.hostname and meeting.port:
        # While this reference lives, torch uses that store, instead of one that listens on all addresses.
        _store = serve_store(meeting.hostname, timeout_s, port=meeting.port)
    dist.init_process_group(
        "nccl", init_method=init_method, rank=rank, world_size=size, timeout=timeout, device_id=device
    )
    total = torch.full((ELEMENTS,), rank + 1.0, device=device)
    dist.all_reduce(total)
    _expect(total, size * (size + 1) / 2, "the all-reduce")
    if size > 1:
        sent = torch.full_like(total, rank + 1.0)
        received = torch.zeros_like(total)
        source = (rank - 1) % size
        destination = (rank + 1) % size
        transfers = [dist.P2POp(dist.isend, sent, destination), dist.P2POp(dist.irecv, received, source)]
        for work in dist.batch_isend_irecv(transfers):
            work.wait()
        _expect(received, source + 1.0, f"the receive from rank {source}")

    torch.cuda.synchronize(device)
    started = time.perf_counter()
    for _ in range(TIMED_ALL_REDUCES):
        dist.all_reduce(total)
    torch.cuda.synchronize(device)
    seconds = (time.perf_counter() - started) / TIMED_ALL_REDUCES
    dist.destroy_process_group()
    return 2 * (size - 1) / size * total.nbytes / seconds


def _expect(tensor: torch.Tensor, value: float, what: str) -> None:
    wrong = int((tensor != value).sum())
    if wrong:
        raise RuntimeError(f"{what} delivered {wrong} wrong values out of {tensor.numel()}")


def main() -> None:
    """Run a rank from the arguments INIT_METHOD RANK SIZE GPU TIMEOUT_S; print its bandwidth, or its error."""
    init_method = sys.argv[1]
    (rank, size, gpu, timeout_s) = map(int, sys.argv[2:])
    signal.alarm(timeout_s + 5)  # ends a rank that hangs in NCCL after its parent has gone
    try:
        if "HETURUN_ADDRESS" in os.environ:  # as a job does
            set_interface(os.environ, os.environ["HETURUN_ADDRESS"], networks())
        bytes_per_s = round_trip(init_method, rank=rank, size=size, gpu=gpu, timeout_s=timeout_s)
    except (UserError, RuntimeError) as error:
        sys.exit(one_line(error))
    print(f"all-reduce: {bytes_per_s:.0f} bytes/s")
