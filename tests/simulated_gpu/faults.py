"""What the simulated GPU reports: faults, host waits and bytes over PCIe, each with the line that caused it."""

import sys
import sysconfig
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WATCHDOG_STATUS = 134  # that of SIGABRT, with which NCCL's watchdog ends a process
_SKIPPED = (str(Path(__file__).parent), sysconfig.get_path("stdlib"), "<")


class Fault(RuntimeError):
    """Something that would crash, hang or give wrong numbers on a real GPU."""


@dataclass
class Counters:
    """The findings of one process.

    Attributes:
        waits: how often the host waited for the device, by "file:line reason".
        pcie: bytes copied, by "file:line H2D|D2H pinned|pageable compute|side" (the last word is the stream).
        copies: the number of those copies, by the same keys.
        faults: faults that cannot be raised where they happen, such as memory that is freed too early.
        device_bytes, peak_device_bytes: the memory of all device tensors, now and at most.
    """

    waits: Counter[str] = field(default_factory=Counter)
    pcie: Counter[str] = field(default_factory=Counter)
    copies: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)
    device_bytes: int = 0
    peak_device_bytes: int = 0

    def allocate(self, nbytes: int) -> None:
        self.device_bytes += nbytes
        self.peak_device_bytes = max(self.peak_device_bytes, self.device_bytes)


counters = Counters()


def where() -> str:
    """The innermost "file:line" on the stack outside this package and the installed libraries."""
    frame = sys._getframe(1)
    while frame and (frame.f_code.co_filename.startswith(_SKIPPED) or "site-packages" in frame.f_code.co_filename):
        frame = frame.f_back
    return f"{frame.f_code.co_filename.removeprefix(f'{ROOT}/')}:{frame.f_lineno}" if frame else "autograd"
