"""The peak memory of a worker's process.

A trial of `heturun compare` counts less than other runs, so that its figure does not depend on its place in the order.
It leaves out start-up, in which only the first trial measures the blocks. It also leaves out mapped files: a later
trial is a fork of the standby, and has touched fewer pages of the same libraries.
"""

import ctypes
import os
import re
import resource
from contextlib import suppress
from pathlib import Path

from pipeline.core.extra_arguments import TRIAL, is_switched_on

RESET_PEAK = "5"  # see proc_pid_clear_refs(5)


def peak_memory_bytes(device: str) -> int:
    """Return this process's peak memory: allocated on its GPU, or else its resident set."""
    if device.startswith("cuda"):
        import torch

        return int(torch.cuda.max_memory_allocated(device))
    if is_switched_on(os.environ, TRIAL):
        with suppress(OSError, KeyError):  # a sandbox's kernel may lack these fields
            status = Path("/proc/self/status").read_text(encoding="utf-8", errors="replace")
            kilobytes = dict(re.findall(r"(\w+):\s+(\d+) kB", status))
            return 1024 * (int(kilobytes["VmHWM"]) - int(kilobytes["RssFile"]))
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def forget_peak_memory(device: str) -> None:
    """Count the peak from the memory that is in use now."""
    if device.startswith("cuda"):
        import torch

        torch.cuda.reset_peak_memory_stats(device)
        return
    with suppress(AttributeError, OSError):  # only glibc has malloc_trim
        ctypes.CDLL(None).malloc_trim(0)
    with suppress(OSError):
        Path("/proc/self/clear_refs").write_text(RESET_PEAK, encoding="ascii")
