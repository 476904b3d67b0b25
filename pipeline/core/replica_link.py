"""A worker's emulated link to the other replicas and the parameter servers: `--hetero link:between=replicas`.

    outgoing    [ part for pipeline 1 ][ part for pipeline 2 ][ push ]      bytes / bandwidth each, in turn
    incoming                                                        [ pull ]      only the servers' replies

The link only computes delays; TCP connections (`replicas/p2p/frames.py`) and `replicas/paced_mean.py` do the waiting.
"""

import threading
import time
from collections.abc import Callable

UNDELAYED_BYTES = 256  # headers and health checks, which TCP would pass between the packets of a large message


class LinkQueue:
    """One direction of the link. Thread-safe.

    Args:
        bandwidth: seconds since the first message -> bytes per second.
    """

    def __init__(self, bandwidth: Callable[[float], float], now: Callable[[], float] = time.monotonic) -> None:
        self._bandwidth = bandwidth
        self._now = now
        self._lock = threading.Lock()
        self._began: float | None = None
        self._free_at = 0.0

    def enqueue(self, nbytes: float) -> float:
        """Put a message behind the earlier ones, and return the seconds until its last byte arrives."""
        if nbytes <= UNDELAYED_BYTES:
            return 0.0
        with self._lock:
            now = self._now()
            if self._began is None:
                self._began = now
            start = max(now, self._free_at)
            self._free_at = start + nbytes / self._bandwidth(start - self._began)
            return self._free_at - now


class ReplicaLink:
    """Both directions of a worker's link; takes the same arguments as `LinkQueue`."""

    def __init__(self, bandwidth: Callable[[float], float], now: Callable[[], float] = time.monotonic) -> None:
        self.outgoing = LinkQueue(bandwidth, now)
        self.incoming = LinkQueue(bandwidth, now)
