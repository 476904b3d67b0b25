"""How long a worker may send no heartbeat before its pipeline is dropped.

Heartbeats come from a Python thread, so a healthy worker is silent while a library holds the GIL, as h5py does when it
waits for a file server. Exits need no timeout: the launcher reports them.
"""

STARTUP_HEARTBEATS = 20  # start-up limit in heartbeat timeouts; imports and model building hold the GIL for seconds
STARTUP_SHARE = 0.5  # cap on that limit, as a fraction of the timeout, so the others can start without the worker


def silence_limit_s(*, heartbeat_timeout_s: float, timeout_s: float, is_needed: bool, is_starting: bool) -> float:
    """Return the seconds of silence after which a worker's pipeline is declared lost.

    Args:
        is_needed: dropping the pipeline gains nothing, since the job cannot continue without it, or all are silent.
        is_starting: training has not begun.

    >>> silence_limit_s(heartbeat_timeout_s=3, timeout_s=300, is_needed=True, is_starting=False)
    300
    """
    limit_s = 0.0
    if is_needed:
        limit_s = timeout_s
    elif is_starting:
        limit_s = min(STARTUP_HEARTBEATS * heartbeat_timeout_s, STARTUP_SHARE * timeout_s)
    return max(heartbeat_timeout_s, limit_s)
