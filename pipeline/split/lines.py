"""The encrypted connections over which the program hands a model to its stages. Does not import torch.

A `Line` exists only after both ends have proved that they hold their launcher's key. Nothing else may carry a pickle.
"""

import hmac
import socket
import threading
from collections.abc import Sequence
from contextlib import closing
from queue import Empty, SimpleQueue
from typing import Any

from pipeline.cluster.secure import channel
from pipeline.cluster.secure.pending_connections import PendingConnections
from pipeline.errors import PeerLost

CHUNK_BYTES = 4 << 20


class Line:
    """One end of a connection; `peer` names the other end in errors, and `host` is the stage's host."""

    def __init__(self, connection: channel.Channel, peer: str, host: str) -> None:
        connection.allow_pauses()  # the launcher notices a lost host
        self._connection = connection
        self._peer = peer
        self.host = host

    def send(self, content: Any, blobs: Sequence[Any] = ()) -> None:
        """Send a JSON value, and buffers of bytes."""
        views = [memoryview(blob) for blob in blobs]
        try:
            self._connection.send({"content": content, "sizes": [len(view) for view in views]})
            for view in views:
                for start in range(0, len(view), CHUNK_BYTES):
                    self._connection.send_bytes(bytes(view[start : start + CHUNK_BYTES]))
        except OSError as error:
            raise self._lost() from error

    def receive(self) -> tuple[Any, list[bytearray]]:
        """Return the next message, once all of it is authenticated.

        Raises:
            PeerLost: the connection has ended, or a byte was altered.
        """
        header = self._connection.receive()
        if header is None:
            raise self._lost()
        blobs = [bytearray(size) for size in header["sizes"]]
        for blob in blobs:
            for start in range(0, len(blob), CHUNK_BYTES):
                chunk = self._connection.receive_bytes()
                if chunk is None:
                    raise self._lost()
                blob[start : start + len(chunk)] = chunk
        return header["content"], blobs

    def close(self) -> None:
        self._connection.close()

    def _lost(self) -> PeerLost:
        self.close()
        return PeerLost(f"--split: {self._peer} has disconnected, or has not answered within --timeout")


def _line_key(job_key: bytes) -> bytes:
    if not job_key:
        raise PermissionError("sending a model requires the job key that heturun's launcher provides")
    return hmac.digest(job_key, b"split model", "sha256")  # no other server of the job can pose as the program


def accept_stages(listener: socket.socket, job_key: bytes, count: int, *, timeout_s: float) -> list[Line]:
    """Return the lines to all serving stages, and close the listener."""
    arrivals = SimpleQueue[tuple[int, Line]]()

    def greet(connection: channel.Channel) -> None:
        connection.set_timeout(timeout_s)
        hello = connection.receive()
        if hello is not None:
            arrivals.put(
                (hello["stage"], Line(connection, f"stage {hello['stage']} on {hello['host']}", hello["host"]))
            )

    lines: dict[int, Line] = {}
    with closing(PendingConnections(listener)) as pending:
        arguments = (_line_key(job_key), greet)
        threading.Thread(target=pending.serve, args=arguments, kwargs={"lost_s": channel.LOST_S}, daemon=True).start()
        while missing := set(range(count)) - lines.keys():
            try:
                stage, line = arrivals.get(timeout=timeout_s)
            except Empty:
                raise PeerLost(
                    f"--split: stage {min(missing)} did not connect to the last stage within {timeout_s:g} s; "
                    "check the firewall between the hosts"
                ) from None
            lines[stage] = line
    return [lines[stage] for stage in range(count)]


def dial_program(address: str, job_key: bytes, stage: int, host: str, *, timeout_s: float) -> Line:
    """Return a serving stage's line; raises `PermissionError` if the peer lacks the key."""
    connection = channel.connect(address, _line_key(job_key), timeout_s=timeout_s)
    connection.send({"stage": stage, "host": host})
    return Line(connection, "the program", host)
