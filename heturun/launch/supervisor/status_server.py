"""Where others on this machine, of the same user, look at a running job: `heturun top`.

    heturun top ── "look" ──► StatusServer ── "look" ──► every worker        (`heturun.launch.supervisor.status_poll`)
                ◄── the job ──          ◄── "seen" ──

The window is a port of the loopback with a key of its own, which opens nothing else. Both stand in a file of the job's
private folder, which only its user can read: that is how `heturun top` finds the jobs of a machine.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pipeline.cluster import channel as wire
from pipeline.cluster.cipher import CIPHER_NAME
from pipeline.cluster.pending_connections import PendingConnections

FILE = "window.json"


class StatusServer:
    """Where others on this machine, of the same user, can look at a job.

    Args:
        folder: private; the file with address and key is written there.
        about: what stands in that file besides.
        picture: of the job as it is now, as JSON-able values; is called by several threads.
    """

    def __init__(self, folder: Path, about: Mapping[str, Any], picture: Callable[[], dict[str, Any]]) -> None:
        self._key, self._picture = secrets.token_bytes(32), picture
        listener = wire.listen(local_only=True)
        address = wire.join_address("127.0.0.1", int(listener.getsockname()[1]))
        self._pending = PendingConnections(listener)
        threading.Thread(target=self._accept, name="window", daemon=True).start()
        text = json.dumps({**about, "address": address, "key": self._key.hex(), "cipher": CIPHER_NAME})
        file = os.open(folder / FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(file, "w", encoding="utf-8") as opened:
            opened.write(text)

    def close(self) -> None:
        """Nobody looks any more."""
        self._pending.close()

    def _accept(self) -> None:
        for sock in self._pending.arrivals():
            try:
                threading.Thread(target=self._serve, args=(sock,), daemon=True).start()
            except RuntimeError:  # no more threads for now
                self._pending.reject(sock)

    def _serve(self, sock: socket.socket) -> None:
        nonces = self._pending.admit(sock, self._key)
        if nonces is None:
            return
        channel = wire.accepted(sock, self._key, nonces)
        with suppress(OSError):  # whoever looked has gone
            while channel.receive() is not None:
                channel.send(self._picture())
        channel.close()
