"""The probe that `heturun doctor` runs on every host: it replies to requests, one line of JSON each."""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from dataclasses import asdict
from typing import Any

from heturun.doctor.host_info import look
from heturun.doctor.link_benchmark import Responder, measure
from heturun.doctor.nccl_ranks import run_ranks

MARK = "heturun-probe "  # prefixes every reply, since a shell's start-up files may print too


def main() -> None:
    """Serve requests from stdin until it closes; the first line is the token for link tests."""
    token = bytes.fromhex(sys.stdin.readline().strip())
    responder = Responder(token)
    for line in sys.stdin:
        request = json.loads(line)
        print(MARK + json.dumps(_reply(request, responder, token)), flush=True)


def _reply(request: dict[str, Any], responder: Responder, token: bytes) -> dict[str, Any]:
    kind = request.pop("type")
    if kind == "clock":
        return {"time": time.time()}
    if kind == "port":
        with socket.create_server(("", 0)) as free:
            return {"port": free.getsockname()[1]}
    if kind == "nccl":
        return {"error": run_ranks(**request)}
    if kind == "link":
        try:
            return measure(request["address"], request["port"], token)._asdict()
        except OSError as error:
            return {"why": error.strerror or str(error)}
    connected = request.pop("connected") or _connected_by_ssh()
    return {"port": responder.port, "facts": asdict(look(connected=connected, **request))}


def _connected_by_ssh() -> str:
    """Return the address by which ssh reached this host."""
    fields = os.environ.get("SSH_CONNECTION", "").split()  # their address and port, ours
    return fields[2] if len(fields) == 4 else "127.0.0.1"
