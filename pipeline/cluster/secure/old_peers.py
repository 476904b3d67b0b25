"""Recognise a client of heturun 0.3.0 or older, and tell it why it is refused, in its own protocol.

    client ── nonce, HMAC(key, "c" greeting nonce) ──► server
           ◄─ HMAC(key, "s" nonce greeting), and one encrypted message

Nothing that such a client sends afterwards is read.
"""

from __future__ import annotations

import hmac
import json
import struct

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from pipeline.cluster.secure.cipher import Cipher
from pipeline.core.version import VERSION

_NONCE_BYTES = 32


def refusal(key: bytes, greeting: bytes, message: bytes) -> bytes | None:
    """Return the answer to a client's first message; None unless it is in the old protocol and proves the key."""
    nonce = message[:_NONCE_BYTES]
    if not hmac.compare_digest(message[_NONCE_BYTES:], hmac.digest(key, b"c" + greeting + nonce, "sha256")):
        return None
    reason = (
        f"it runs an older heturun, but the launcher runs {VERSION} with a new handshake; "
        "install the same version on every host"
    )
    server_key = HKDF(SHA256(), 32, salt=greeting + nonce, info=b"heturun control channel s").derive(key)
    frame = Cipher(server_key).encrypt(json.dumps({"type": "refused", "reason": reason}).encode())
    return hmac.digest(key, b"s" + nonce + greeting, "sha256") + struct.pack(">I", len(frame)) + frame
