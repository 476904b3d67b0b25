"""The handshake Noise_NNpsk0_25519_ChaChaPoly_SHA256 (https://noiseprotocol.org/noise.html), without I/O.

    initiator ── psk, e ──► responder
              ◄── e, ee ───

Both ends prove a pre-shared key. The keys of the connection also depend on ephemeral X25519 keys, so the pre-shared key
cannot decrypt recorded traffic. The private methods are those of the specification's `SymmetricState`.
"""

import hashlib
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

PROTOCOL_NAME = "Noise_NNpsk0_25519_ChaChaPoly_SHA256"
KEY_BYTES = 32  # length of every key and hash
_FIRST_NONCE = bytes(12)  # each key of the handshake encrypts one payload


class SessionKeys(NamedTuple):
    """The keys for what the client sends, and for what the server sends. The client is the initiator."""

    client: bytes
    server: bytes


class Handshake:
    """One end's state. The initiator calls `write` and then `read`, the responder `read` and then `write`.

    Args:
        prologue: bytes that both ends must agree on.
        ephemeral: this end's private key, for test vectors; by default a new key.
    """

    def __init__(self, psk: bytes, prologue: bytes, *, ephemeral: X25519PrivateKey | None = None) -> None:
        self._ephemeral = ephemeral
        self._remote: X25519PublicKey | None = None
        self._has_written = False
        self._hash = hashlib.sha256(PROTOCOL_NAME.encode()).digest()
        self._chaining_key = self._hash
        self._mix_hash(prologue)
        self._chaining_key, hashed, self._key = self._derive(psk, 3)
        self._mix_hash(hashed)

    def write(self, payload: bytes = b"") -> bytes:
        """Return this end's message: its ephemeral public key, and the encrypted payload."""
        self._ephemeral = self._ephemeral or X25519PrivateKey.generate()
        public = self._ephemeral.public_key().public_bytes_raw()
        self._mix_hash(public)
        self._mix_key(public)
        if self._remote is not None:
            self._mix_key(self._ephemeral.exchange(self._remote))
        ciphertext = ChaCha20Poly1305(self._key).encrypt(_FIRST_NONCE, payload, self._hash)
        self._mix_hash(ciphertext)
        self._has_written = True
        return public + ciphertext

    def read(self, message: bytes) -> bytes:
        """Return the payload of the peer's message.

        Raises:
            ValueError: the peer has another key or prologue, or the message was changed.
        """
        public = message[:KEY_BYTES]
        ciphertext = message[KEY_BYTES:]
        self._remote = X25519PublicKey.from_public_bytes(public)
        self._mix_hash(public)
        self._mix_key(public)
        if self._has_written:
            assert self._ephemeral is not None
            self._mix_key(self._ephemeral.exchange(self._remote))
        try:
            payload = ChaCha20Poly1305(self._key).decrypt(_FIRST_NONCE, ciphertext, self._hash)
        except InvalidTag:
            raise ValueError("the peer has a different key") from None
        self._mix_hash(ciphertext)
        return payload

    def split(self) -> SessionKeys:
        """Return the keys of the connection, after both messages."""
        return SessionKeys(*self._derive(b"", 2))

    def _mix_hash(self, data: bytes) -> None:
        self._hash = hashlib.sha256(self._hash + data).digest()

    def _mix_key(self, material: bytes) -> None:
        self._chaining_key, self._key = self._derive(material, 2)

    def _derive(self, material: bytes, count: int) -> list[bytes]:
        output = HKDF(SHA256(), count * KEY_BYTES, salt=self._chaining_key, info=b"").derive(material)
        return [output[start : start + KEY_BYTES] for start in range(0, len(output), KEY_BYTES)]
