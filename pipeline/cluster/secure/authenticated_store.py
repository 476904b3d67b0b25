"""A torch.distributed `Store` whose values are authenticated with the job's key (HMAC-SHA256).

    set("torch/0/rank0", v) ──► TCPStore: HMAC(key, "torch/0/rank0" v) v ──► get: verify, return v

TCPStore has no authentication: anyone who reaches its port can write to it. The MAC binds each value to its name, so
values can be neither forged nor swapped. Values are not encrypted, counters (`add`) are not authenticated, and an
attacker can still delete names and so keep a job from starting.

`PrefixStore`, Gloo and `new_group` work on top of it; NCCL needs only `set`, `get`, `wait` and `check`.
"""

import hmac
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, override

from torch.distributed import Store  # type: ignore[attr-defined]

from pipeline.errors import UntrustedMessage, UserError

DIGEST_BYTES = 32
MIN_KEY_BYTES = 16
KEY_VARIABLE = "HETURUN_KEY"


def job_key(environment: Mapping[str, str]) -> bytes | None:
    """Return the job's key from HETURUN_KEY, or None if it is not set. heturun sets it; other launchers may.

    Raises:
        UserError: the value is not hexadecimal or is too short.
    """
    text = environment.get(KEY_VARIABLE, "")
    if not text:
        return None
    try:
        key = bytes.fromhex(text)
    except ValueError:
        key = b""
    if len(key) < MIN_KEY_BYTES:
        raise UserError(
            f"{KEY_VARIABLE} must have at least {2 * MIN_KEY_BYTES} hexadecimal digits; "
            "use the same key in every process, e.g. from `openssl rand -hex 32`"
        )
    return key


def authenticated(store: Store, key: bytes | None) -> Store:
    """Wrap `store` in an `AuthenticatedStore`; without a key, return it unchanged."""
    if key is None:
        return store
    return AuthenticatedStore(store, hmac.digest(key, b"store", "sha256"))  # a key for the store only


def sign(key: bytes, name: str, value: bytes) -> bytes:
    """Prefix `value` with a MAC over its name and content."""
    return _digest(key, name, value) + value


def verify(key: bytes, name: str, signed: bytes) -> bytes:
    """Check and strip the MAC that `sign` added.

    Raises:
        UntrustedMessage: the value was not signed with this key under this name.
    """
    digest = signed[:DIGEST_BYTES]
    value = signed[DIGEST_BYTES:]
    if not hmac.compare_digest(digest, _digest(key, name, value)):
        raise UntrustedMessage(f"the store's {len(signed)}-byte value for {name!r} is not signed with this job's key")
    return value


def _digest(key: bytes, name: str, value: bytes) -> bytes:
    encoded = name.encode()
    return hmac.digest(key, len(encoded).to_bytes(8, "big") + encoded + value, "sha256")


class AuthenticatedStore(Store):
    """Store that signs values on write and verifies them on read. Keep a reference to it while torch uses it."""

    timeout: timedelta  # timeout of `get`, and the default for `wait`

    def __init__(self, inner: Any, key: bytes) -> None:  # Any: torch's stubs lack bytes and timeouts
        super().__init__()
        self._inner = inner
        self._key = key
        self._clones: list[AuthenticatedStore] = []  # C++ keeps no reference to Python objects
        self.set_timeout(inner.timeout)

    @override
    def set(self, name: str, value: str | bytes) -> None:
        self._inner.set(name, self._sign(name, value))

    @override
    def get(self, name: str) -> bytes:
        return verify(self._key, name, self._timed().get(name))

    @override
    def compare_set(self, name: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Set `name` to `desired` if it equals `expected` (empty: if it is unset); return the resulting value."""
        before = self._sign(name, expected) if expected else b""
        return verify(self._key, name, self._inner.compare_set(name, before, self._sign(name, desired)))

    @override
    def add(self, name: str, amount: int) -> int:
        return int(self._inner.add(name, amount))

    @override
    def check(self, names: Sequence[str]) -> bool:
        return bool(self._inner.check(list(names)))

    @override
    def wait(self, names: Sequence[str], timeout: timedelta | None = None) -> None:
        self._inner.wait(list(names), self.timeout if timeout is None else timeout)

    @override
    def delete_key(self, name: str) -> bool:
        return bool(self._inner.delete_key(name))

    @override
    def num_keys(self) -> int:
        return int(self._inner.num_keys())

    # The names that torch's C++ calls.
    deleteKey = delete_key
    getNumKeys = num_keys

    @override
    def multi_get(self, names: Sequence[str]) -> list[bytes]:
        return [self.get(name) for name in names]

    def multi_set(self, names: Sequence[str], values: Sequence[str | bytes]) -> None:
        for name, value in zip(names, values, strict=True):
            self.set(name, value)

    def has_extended_api(self) -> bool:
        """Return False: values built with `append` cannot be signed."""
        return False

    @override
    def clone(self) -> AuthenticatedStore:
        copy = AuthenticatedStore(self._timed().clone(), self._key)
        self._clones.append(copy)
        return copy

    def detach(self) -> None:
        """Release the inner store, which a connected Gloo group would otherwise keep open."""
        for store in (self, *self._clones):
            store._inner = None

    def _timed(self) -> Any:
        """Return the inner store with this store's timeout, which C++ sets without notifying Python."""
        if self._inner.timeout != self.timeout:
            self._inner.set_timeout(self.timeout)
        return self._inner

    def _sign(self, name: str, value: Any) -> bytes:
        return sign(self._key, name, value.encode() if isinstance(value, str) else bytes(value))
