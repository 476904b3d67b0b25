"""Authenticated encryption of connections: ChaCha20-Poly1305 for the control channel, AES-GCM for tensors.

    key   = HKDF-SHA256(job key, salt = both handshake nonces, info = label + direction)
    nonce = the message's sequence number, as 96 bits

Each direction of each connection has its own key, so no (key, nonce) pair is used twice. The sequence number is not
sent: both ends count, so a message that is replayed, reordered, reflected or follows a dropped one fails to decrypt.
"""

from __future__ import annotations

from itertools import count

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

CIPHER_NAME = "chacha20-poly1305"
TAG_BYTES = 16
_KEY_BYTES = 32
_NONCE_BYTES = 12


class Cipher:
    """Cipher state for one direction of one connection. The sender only encrypts, the receiver only decrypts.

    Not thread-safe: messages must be sent in the order in which they were encrypted.

    Args:
        key: the job's key, or one derived from it for another protocol.
        direction: b"c" for messages from the client, b"s" for messages from the server.
        nonces: the random handshake nonces of both ends.
    """

    def __init__(
        self,
        key: bytes,
        direction: bytes,
        nonces: bytes,
        *,
        algorithm: type[AESGCM | ChaCha20Poly1305] = ChaCha20Poly1305,
    ) -> None:
        kdf = HKDF(algorithm=SHA256(), length=_KEY_BYTES, salt=nonces, info=b"heturun control channel " + direction)
        self._aead = algorithm(kdf.derive(key))
        self._sequence = count()

    def encrypt(self, plaintext: bytes | memoryview) -> bytes:
        """Encrypt the next message and append its authentication tag of `TAG_BYTES`."""
        return self._aead.encrypt(self._next_nonce(), plaintext, None)

    def decrypt(self, ciphertext: bytes | memoryview) -> bytes:
        """Verify and decrypt the next message.

        Raises:
            ValueError: this is not the peer's next message. The connection must then be closed.
        """
        try:
            return self._aead.decrypt(self._next_nonce(), ciphertext, None)
        except InvalidTag:
            raise ValueError("a message was changed, replayed or reordered in transit") from None

    def _next_nonce(self) -> bytes:
        return next(self._sequence).to_bytes(_NONCE_BYTES, "big")
