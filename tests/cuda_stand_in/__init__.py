"""A stand-in for the CUDA runtime, under which the stock torch wheel runs its own CUDA code without a GPU.

torch's allocator, streams, choice of kernels and NCCL process group are the real ones, at full size. Kernels compute
nothing, so this shows counts, memory, devices, order and time; `tests/simulated_gpu` shows values and races.

    values = cuda_stand_in.run_ranks(2, function, *args, hardware=Hardware(link_bytes_per_s=12e9))
    subprocess.run(command, env=clean_environment(**Hardware().environment()))
    stages = recipes.train(Job(...), folder)                 # a shipped script, with block times from a profile

Inside such a process: `occupy(seconds)`, `counts()`, `launches()`, `devices_with_context()`. Without a compiler or a
fitting torch, the calling test is skipped.

An NCCL kernel holds SMs from its start, and a computation beside it is slower by their share. cuDNN's channels-last
BatchNorm is a cooperative kernel, which waits until no NCCL kernel is running. NCCL_LAUNCH_ORDER_IMPLICIT is obeyed.

A capturing stream collects its operations, which a graph's launch queues; that counts as one kernel. A wait for the
stream or the device breaks the capture.

A call that it does not implement raises `RuntimeError`, unless it only sets or releases something.

Limits: whatever is read from a device is the float32 1. Copies and collectives take no time and no SMs, and libraries
need no workspace. A process has one device's memory and default stream. There is no Triton, and none of the driver's
own time on the host. Under an ideal host, no kernel overtakes a cooperative one that already has its time.
"""

from tests.cuda_stand_in.hardware import Hardware, run_ranks
from tests.cuda_stand_in.runtime import Counts, Launch, counts, devices_with_context, launches, occupy

__all__ = ["Counts", "Hardware", "Launch", "counts", "devices_with_context", "launches", "occupy", "run_ranks"]
