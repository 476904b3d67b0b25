"""Measure a device without the model: its speed in the job's precision, and its free memory."""

from collections.abc import Sequence
from math import inf
from time import perf_counter

import psutil
import torch
from torch import nn

from pipeline.cluster.hardware.cpu_limits import host_memory
from pipeline.cluster.hardware.devices import CPU, configure_cuda
from pipeline.core.cgroups import available_memory
from pipeline.settings import Settings
from pipeline.train.checks.precision import compute_dtype

SMALLEST_SIDE = 256  # smallest side length of the benchmark's matrices
LARGEST_SIDE = 4096
SATURATED_S = 0.002  # a product that takes this long fills a GPU, and hides the time of its launch
BENCHMARK_S = 0.05
LEAST_REPEATS = 3
MEMORY_STEP = 256 << 20


def benchmark(device: torch.device, dtype: torch.dtype) -> float:
    """Return the FLOP/s of the fastest of a few matrix products, which other load on the host hardly affects."""
    side = SMALLEST_SIDE
    if device.type == "cuda":
        free_bytes, _ = torch.cuda.mem_get_info(device)
        while side < LARGEST_SIDE:
            next_bytes = 2 * (2 * side) ** 2 * dtype.itemsize  # a matrix and its square
            if next_bytes > free_bytes / 2 or _product_s(side, device, dtype, for_s=0.0) >= SATURATED_S:
                break
            side *= 2
    return 2 * side**3 / _product_s(side, device, dtype, for_s=BENCHMARK_S)


def _product_s(side: int, device: torch.device, dtype: torch.dtype, *, for_s: float) -> float:
    matrix = torch.ones(side, side, device=device, dtype=dtype)
    best_s = inf
    repeats = 0
    end_s = perf_counter() + for_s
    while repeats < LEAST_REPEATS or perf_counter() < end_s:
        start_s = perf_counter()
        matrix @ matrix
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        best_s = min(best_s, perf_counter() - start_s)
        repeats += 1
    return best_s


def free_memory(device: torch.device) -> float:
    """Return the bytes of a GPU or this host that other processes leave free; this process's memory counts as free."""
    if device.type == "cuda":
        unused_bytes, _ = torch.cuda.mem_get_info(device)
        free_bytes = float(unused_bytes + torch.cuda.memory_reserved(device))
    else:
        usage = psutil.Process().memory_info()
        private_bytes = usage.rss - getattr(usage, "shared", 0)
        free_bytes = min(available_memory() + private_bytes, host_memory())
    if free_bytes > 16 * MEMORY_STEP:  # round down, so that the planner still treats equal, idle GPUs as one kind
        free_bytes -= free_bytes % MEMORY_STEP
    return max(1.0, free_bytes)


def measure_newcomer(settings: Settings, modules: Sequence[nn.Module], *, workers: int, gpus: int) -> list[list[float]]:
    """Return the speed and the free memory of each worker of a host that joins a job with this model."""
    if not workers:
        return []
    dtype = compute_dtype(modules, settings.amp)
    if not gpus:
        return [[benchmark(CPU, dtype), free_memory(CPU) / workers]] * workers
    configure_cuda(settings)  # as in the job's workers
    devices = [torch.device("cuda", index) for index in range(workers)]
    return [[benchmark(device, dtype), free_memory(device)] for device in devices]
