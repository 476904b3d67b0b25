"""The time that an elastic replica's host spends on an average: copying, summing, encrypting and the kernel's TCP."""

from __future__ import annotations

from typing import NamedTuple


class HostPath(NamedTuple):
    """The rates at which one elastic replica works through an average, however fast the links are.

    The defaults are those that `bench/host_work.py` measures with one core per replica.

    Attributes:
        remote_bytes_per_s: of the bytes that it sends to other hosts; it receives and adds as many meanwhile.
        local_bytes_per_s: of a vector that it combines with other replicas of its host.
    """

    remote_bytes_per_s: float = 0.78e9
    local_bytes_per_s: float = 2.1e9

    def seconds(self, nbytes: float, *, sent_bytes: float, members: int) -> float:
        """Return the time for a vector of `nbytes`, on a host whose `members` share the sending of `sent_bytes`."""
        combining_s = nbytes / self.local_bytes_per_s if members > 1 else 0.0
        return combining_s + sent_bytes / members / self.remote_bytes_per_s


MEASURED_HOST_PATH = HostPath()
