"""An NCCL communicator between two simulated GPUs: its kernels, their transfers, and the SMs that they hold.

GPU 0    [ F5 ][      B3      ]
              [ waits | sends ]        a kernel starts when its GPU has reached it, and the previous kernel has ended
GPU 1    [     F4     ][   B4   ]
                      [receives]       the transfer begins when the kernels of both ends have started
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from pipeline.simulation.events.engine import Engine, VirtualCondition


class Parcel(NamedTuple):
    """A message for a transfer: `due` puts it on the link and returns its arrival, and `deliver` takes that time."""

    due: Callable[[], float]
    deliver: Callable[[float], None]


class SharedSms:
    """The SMs of one GPU. The time that a transfer takes from computations is added to the next computation to end."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._computed_s = 0.0
        self._computing_since: float | None = None
        self._lost_s = 0.0
        self._transfers = 0
        self._transfer_ended = VirtualCondition(engine)

    @property
    def computed_s(self) -> float:
        """The time of all computations up to now."""
        if self._computing_since is None:
            return self._computed_s
        return self._computed_s + self._engine.now - self._computing_since

    def begin_transfer(self) -> None:
        self._transfers += 1

    def end_transfer(self, lost_s: float) -> None:
        self._transfers -= 1
        self._lost_s += lost_s
        self._transfer_ended.notify_all()

    def begin_computation(self, *, needs_all: bool) -> None:
        """Note that the calling device computes; if it `needs_all` SMs, it first waits until no transfer runs."""
        while needs_all and self._transfers:
            self._transfer_ended.wait()
        self._computing_since = self._engine.now

    def end_computation(self) -> None:
        """Keep the calling device busy for the lost time."""
        lost_s = self._lost_s
        self._lost_s = 0.0
        if lost_s:
            self._engine.busy_until(self._engine.now + lost_s)
        self._computed_s = self.computed_s
        self._computing_since = None


class TransferKernel:
    """One worker's end of a batch of transfers, from its launch on.

    Args:
        after: a kernel of the same GPU that must start first.
    """

    def __init__(
        self, communicator: Communicator, worker: int, sms: SharedSms, *, after: TransferKernel | None = None
    ) -> None:
        self._communicator = communicator
        self._sms = sms
        self._is_released = False
        self._is_held_back = after is not None and not after.has_started
        self._next: TransferKernel | None = None
        self._computed_before_s = 0.0
        self.has_started: bool = False
        self.parcels: Sequence[Parcel] = ()
        if after is not None:
            after._next = self
        communicator.kernels[worker].append(self)

    def release(self, parcels: Sequence[Parcel]) -> None:
        """Note that the GPU's computations no longer hold the kernel back, and give it the messages to send."""
        self.parcels = parcels
        self._is_released = True
        self._communicator.advance()

    def start_if_ready(self) -> None:
        if self.has_started or self._is_held_back or not self._is_released:
            return
        self.has_started = True
        self._sms.begin_transfer()
        self._computed_before_s = self._sms.computed_s
        if self._next is not None:
            self._next._is_held_back = False
            self._next._communicator.advance()

    def end(self) -> None:
        self._sms.end_transfer(self._communicator.gpu_share * (self._sms.computed_s - self._computed_before_s))


class Communicator:
    """Runs the kernels of both ends in the order of their launch, one pair at a time.

    Attributes:
        gpu_share: the fraction of a GPU's SMs that one kernel holds.
        kernels: by worker, the kernels that have not ended.
    """

    def __init__(self, engine: Engine, *, gpu_share: float) -> None:
        self._engine = engine
        self.gpu_share = gpu_share
        self.kernels = defaultdict[int, deque[TransferKernel]](deque)
        self._directions_under_way = 0

    def advance(self) -> None:
        """Start the first kernel of each end if it is ready, and their transfer if both have started."""
        pair = [kernels[0] for kernels in self.kernels.values() if kernels]
        for kernel in pair:
            kernel.start_if_ready()
        if self._directions_under_way or sum(kernel.has_started for kernel in pair) < 2:
            return
        self._directions_under_way = len(pair)
        for kernel in pair:
            self._engine.at(self._engine.now, partial(self._carry, kernel.parcels, 0))

    def _carry(self, parcels: Sequence[Parcel], carried: int) -> None:
        """Put a direction's next message on the link. After the last of both directions, all of them arrive."""
        if carried < len(parcels):
            self._engine.at(parcels[carried].due(), partial(self._carry, parcels, carried + 1))
            return
        self._directions_under_way -= 1
        if self._directions_under_way:
            return
        for kernels in self.kernels.values():
            kernel = kernels.popleft()
            kernel.end()
            for parcel in kernel.parcels:
                parcel.deliver(self._engine.now)
        self.advance()
