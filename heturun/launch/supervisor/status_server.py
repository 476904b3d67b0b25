"""The launcher's status endpoint for `heturun top`.

    heturun top ── request ──► StatusServer ── request ──► every worker    (see `status_poll`)
                ◄─ view ──              ◄── status ───

It listens on the loopback interface with its own key, which grants nothing else. Address and key are in a file in the
job's private directory, readable only by its user; `heturun top` finds jobs by these files.
"""

import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from heturun.launch.process_plan import shown
from heturun.launch.supervisor.job_view import JobView
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.noise import PROTOCOL_NAME
from pipeline.cluster.secure.pending_connections import PendingConnections

FILE = "window.json"


class StatusServer:
    """Serves views of a job to local clients of the same user.

    Args:
        directory: private directory for the endpoint file.
        about: additional entries of that file.
        view: returns the current state as JSON values; called from several threads.
    """

    def __init__(self, directory: Path, about: Mapping[str, Any], view: Callable[[], dict[str, Any]]) -> None:
        self._key = secrets.token_bytes(32)
        self._view = view
        listener = wire.listen(local_only=True)
        address = wire.join_address("127.0.0.1", int(listener.getsockname()[1]))
        self._pending = PendingConnections(listener)
        threading.Thread(target=self._accept, name="status-server", daemon=True).start()
        self._endpoint = json.dumps({**about, "address": address, "key": self._key.hex(), "cipher": PROTOCOL_NAME})
        self.announce(directory)

    def announce(self, directory: Path) -> None:
        """Write the endpoint file into a private directory; each attempt may have its own directory."""
        file = os.open(directory / FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(file, "w", encoding="utf-8") as opened:
            opened.write(self._endpoint)

    def close(self) -> None:
        """Stop accepting clients."""
        self._pending.close()

    def _accept(self) -> None:
        for sock in self._pending.arrivals():
            try:
                threading.Thread(target=self._serve, args=(sock,), daemon=True).start()
            except RuntimeError:  # out of threads
                self._pending.reject(sock)

    def _serve(self, sock: socket.socket) -> None:
        keys = self._pending.admit(sock, self._key)
        if keys is None:
            return
        channel = wire.accepted(sock, keys)
        with suppress(OSError):  # the client has disconnected
            while channel.receive() is not None:
                channel.send(self._view())
        channel.close()


def serve_status(directory: Path, command: Sequence[str], view: Callable[[float], JobView]) -> StatusServer | None:
    """Answer `heturun top` until the result is closed. The job also runs if the status server cannot start."""
    about = {"pid": os.getpid(), "command": shown(command)}
    started_at = time.monotonic()
    with suppress(OSError):
        return StatusServer(directory, about, lambda: view(time.monotonic() - started_at).to_values())
    return None
