"""What the doctor starts on every host: answers its questions, a line of JSON each, until it has no more."""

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

MARK = "heturun-probe "  # before every answer: a shell's start-up files may print, too


def main() -> None:
    """Reads questions from stdin and answers on stdout; the first line is the token of the links."""
    token = bytes.fromhex(sys.stdin.readline().strip())
    responder = Responder(token)
    for line in sys.stdin:
        question = json.loads(line)
        print(MARK + json.dumps(_answer(question, responder, token)), flush=True)


def _answer(question: dict[str, Any], responder: Responder, token: bytes) -> dict[str, Any]:
    kind = question.pop("type")
    if kind == "clock":
        return {"time": time.time()}
    if kind == "port":
        with socket.create_server(("", 0)) as free:
            return {"port": free.getsockname()[1]}
    if kind == "nccl":
        return {"error": run_ranks(**question)}
    if kind == "link":
        try:
            return measure(question["address"], question["port"], token)._asdict()
        except OSError as error:
            return {"why": error.strerror or str(error)}
    connected = question.pop("connected") or _connected_by_ssh()
    return {"port": responder.port, "facts": asdict(look(connected=connected, **question))}


def _connected_by_ssh() -> str:
    """This host's address, as the launcher's ssh has reached it."""
    words = os.environ.get("SSH_CONNECTION", "").split()  # their address and port, ours
    return words[2] if len(words) == 4 else "127.0.0.1"
