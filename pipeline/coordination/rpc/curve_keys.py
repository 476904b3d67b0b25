"""ZeroMQ CURVE keys of the coordinator and its clients, derived from the job key.

job key ──HMAC "coordinator server"──► server's secret ──► server's public key   (clients know both)
        ──HMAC "coordinator client"──► clients' secret ──► clients' public key   (the server admits no other)
"""

import hmac
from typing import NamedTuple

import zmq
from zmq.utils import z85


class CurveKeys(NamedTuple):
    """A key pair, each key as 40 Z85 characters."""

    public: bytes
    secret: bytes


def curve_keys(key: bytes, role: str) -> CurveKeys:
    """Derive the key pair of the role "server" or "client" from the job key."""
    secret = z85.encode(hmac.digest(key, f"coordinator {role}".encode(), "sha256"))
    return CurveKeys(zmq.curve_public(secret), secret)
