"""A simulated GPU for tests: real `cuda:N` tensors over host memory, with CUDA's and NCCL's rules enforced.

It cannot be removed from a process, so code runs in fresh, forked ones. Where the installed torch does not fit, the
calling test is skipped.

A function (module-level; arguments and result are pickled, so return lists or CPU tensors)::

    from tests import simulated_gpu

    value = simulated_gpu.run(function, *args)               # raises RankFailed, with the traceback
    values = simulated_gpu.run_ranks(2, function, *args)     # RANK, WORLD_SIZE, MASTER_* are set, as by torchrun
    outcomes = simulated_gpu.launch(2, function, *args)      # never raises: .status .value .error .output .counters

Inside the function, `simulated_gpu.counters` holds the host waits and PCIe bytes so far.

A whole job with a tiny model (a few seconds; "2x3" is stages x pipelines)::

    job = simulated_gpu.train(tmp_path / "gpu", "2x2", "--preduce").check()
    job.status, job.output, job.losses, job.validation_losses, job.waits, job.pcie, job.faults
    simulated_gpu.train(tmp_path / "cpu", "2x1", "--partition", "2,2", script="bert", devices="cpu")
    simulated_gpu.train_with_heturun(tmp_path, "2x1", launcher=("--launcher", "threads"))      # slow

All take `env=`, `timeout_s=` and `machine=Machine(gpus=, lazy_loading=, serial_nccl=, patience_s=)`.

It raises `Fault` for tensors of two devices in one operation, CPU generators, pinning a device tensor,
a use on one stream or on the host of what another stream has not finished (RACE), and a wait for an NCCL operation that
never completes (DEADLOCK). Memory that is freed without a needed `record_stream`, and a thread that falls back on a
device that its process does not use, go to `counters.faults` (FREED, CONTEXT), which fails `run` and `check`.

NCCL (see nccl.py for the rules): `new_group(backend="nccl")`, sends, receives, `batch_isend_irecv`, all-reduce,
broadcast, all-gather, reduce, the `*_single` collectives, and `dist.ProcessGroupNCCL(store, rank, size, options)` with
`abort` and the watchdog. Any other collective raises `Fault`.
`torch.cuda.CUDAGraph` records operators and runs them again (graphs.py); graphs share no memory pool.
`ddp.install()` replaces DDP and torch's futures, for communication hooks.
`flatten_parameters` moves an RNN's weights as cuDNN does. The first `query()` of an event is always False.

`Machine(lazy_loading=False)` lets a job get past deadlocks that only lazy kernel loading causes.

Limits: a kernel behind an unfinished NCCL operation blocks the host until that completes, except for allocations and
for copies and simple arithmetic on a side stream. Host threads count as one. Backward runs on the default stream.
There are no cuDNN or fused attention kernels, no torch.compile and no allocator, and it says nothing about speed.
"""

from tests.simulated_gpu.faults import Fault, counters
from tests.simulated_gpu.jobs import JobResult, train, train_with_heturun
from tests.simulated_gpu.machine import Machine
from tests.simulated_gpu.processes import Outcome, RankFailed, launch, run, run_ranks

__all__ = [
    "Fault",
    "JobResult",
    "Machine",
    "Outcome",
    "RankFailed",
    "counters",
    "launch",
    "run",
    "run_ranks",
    "train",
    "train_with_heturun",
]
