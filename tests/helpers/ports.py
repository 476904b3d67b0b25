"""Ports that stay free until a test's job listens on them, which may be a minute later.

A port from `bind(0)` does not: once it is released, the kernel may give it to any socket of another test.
"""

import random
import socket
from collections import deque

PORTS = range(10_000, 15_000)  # below the kernel's ephemeral ports, and those that jobs derive from Slurm's ids
MAX_CLAIMS = 64  # of one process; older ones belong to tests that have ended

_claims: deque[socket.socket] = deque()


def free_port() -> int:
    """Return an unused TCP port. This process holds the UDP port of that number, so that no other test chooses it."""
    for port in random.Random().sample(PORTS, len(PORTS)):  # tests seed the global generator
        claim = socket.socket(type=socket.SOCK_DGRAM)
        try:
            claim.bind(("127.0.0.1", port))
            with socket.socket() as probe:
                probe.bind(("", port))
        except OSError:
            claim.close()
            continue
        _claims.append(claim)
        if len(_claims) > MAX_CLAIMS:
            _claims.popleft().close()
        return port
    raise OSError(f"all ports from {PORTS[0]} to {PORTS[-1]} are in use")
