"""The time that an elastic replica's host spends on an average: copying, summing, encrypting and the kernel's TCP."""

from __future__ import annotations

from typing import NamedTuple


class HostPath(NamedTuple):
    """The rates at which one elastic replica works through an average, however fast the links are.

    The defaults are those that `bench/host_work.py` measures with one core per replica. The rate of rounding was
    measured on a slower machine, and is scaled like that of sending.

    Attributes:
        remote_bytes_per_s: of the bytes that it sends to other hosts; it receives and adds as many meanwhile.
        local_bytes_per_s: of a vector that it combines with other replicas of its host.
        rounding_bytes_per_s: of the weights that it rounds for other hosts, and corrects by what those have sent.
    """

    remote_bytes_per_s: float = 0.78e9
    local_bytes_per_s: float = 2.1e9
    rounding_bytes_per_s: float = 1.8e9

    def seconds(self, nbytes: float, *, sent_bytes: float, members: int, rounded_bytes: float = 0.0) -> float:
        """Return the time for a vector of `nbytes`, on a host whose `members` share the sending of `sent_bytes`.

        Args:
            rounded_bytes: those of the vector that a codec rounds, which the members share too.
        """
        combining_s = nbytes / self.local_bytes_per_s if members > 1 else 0.0
        shared_s = sent_bytes / self.remote_bytes_per_s + rounded_bytes / self.rounding_bytes_per_s
        return combining_s + shared_s / members


MEASURED_HOST_PATH = HostPath()
