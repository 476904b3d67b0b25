"""The time that an elastic replica's host spends on an average: copying, summing, encrypting and the kernel's TCP."""

from typing import NamedTuple


class HostPath(NamedTuple):
    """The rates at which one elastic replica works through an average, however fast the links are.

    The defaults are measured by `bench/host_work.py` with one core per replica. The rate of rounding was measured on a
    slower machine, and is scaled by the same factor as the rate of sending.

    Attributes:
        remote_bytes_per_s: rate of sending to other hosts; the replica receives and adds as many bytes meanwhile.
        local_bytes_per_s: rate of combining a vector with the other replicas of the same host.
        rounding_bytes_per_s: rate of rounding weights for other hosts, and correcting them by what those hosts sent.
    """

    remote_bytes_per_s: float = 0.78e9
    local_bytes_per_s: float = 2.1e9
    rounding_bytes_per_s: float = 1.8e9

    def seconds(self, nbytes: float, *, sent_bytes: float, members: int, rounded_bytes: float = 0.0) -> float:
        """Return the time for a vector of `nbytes`, on a host whose `members` share the sending of `sent_bytes`.

        Args:
            rounded_bytes: the bytes of the vector that a codec rounds; the members share this work too.
        """
        combining_s = nbytes / self.local_bytes_per_s if members > 1 else 0.0
        shared_s = sent_bytes / self.remote_bytes_per_s + rounded_bytes / self.rounding_bytes_per_s
        return combining_s + shared_s / members


MEASURED_HOST_PATH = HostPath()
