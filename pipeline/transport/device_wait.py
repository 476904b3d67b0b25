"""Wait on the host for a CUDA event or stream, with a deadline.

`synchronize()` blocks for ever behind a kernel that never ends, such as an NCCL transfer whose peer is gone. These
waits poll instead, and raise an error that says who waited for what.
"""

import time
from dataclasses import dataclass
from math import inf
from typing import Any

from pipeline.core.nccl_kernels import DUPLEX_REMEDY
from pipeline.errors import PeerOverdue

MAX_POLL_S = 1e-3
POLL_FRACTION = 1 / 32  # sleep for this fraction of the time waited so far, which adds about 3 % at most


@dataclass(frozen=True)
class DeviceWaiter:
    """Waits for a GPU on behalf of one worker.

    Args:
        who: the worker's name in error messages, such as "stage 1 of pipeline 0".
        is_duplex: whether the worker's transfers have one NCCL communicator per direction.
    """

    who: str = "this worker"
    timeout_s: float = 300.0
    is_duplex: bool = False

    def wait_event(self, event: Any, what: str, *, at_most_s: float = inf) -> bool:
        """Block until the GPU has reached `event`; `what` names the work before it, such as "an update".

        Returns:
            False if `at_most_s` passed first.

        Raises:
            PeerOverdue: the deadline passed.
        """
        start = time.monotonic()
        while not event.query():
            waited_s = time.monotonic() - start
            if waited_s >= at_most_s:
                return False
            if waited_s > self.timeout_s:
                problem = (
                    f"{self.who} waited {self.timeout_s:g} s for its GPU to finish {what}; "
                    "a kernel is hanging, or an earlier NCCL operation is waiting for another worker"
                )
                raise PeerOverdue(f"{problem}; {DUPLEX_REMEDY}" if self.is_duplex else problem)
            time.sleep(min(MAX_POLL_S, waited_s * POLL_FRACTION))
        event.synchronize()  # returns at once; profilers and sanitisers see the wait only through this call
        return True

    def wait_stream(self, stream: Any, what: str) -> None:
        """Block until the work queued on `stream` so far is complete; raises as `wait_event`."""
        self.wait_event(stream.record_event(), what)


DEFAULT_WAITER = DeviceWaiter()
