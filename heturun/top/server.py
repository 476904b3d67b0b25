"""Serves the page of a running job to browsers that know its token; on the loopback, unless told otherwise."""

from __future__ import annotations

import hmac
import socket
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from urllib.parse import parse_qs, urlsplit

from heturun.launch.supervisor.snapshot import JobSnapshot
from heturun.top.discovery import StatusClient
from heturun.top.html_view import page, render_body
from pipeline.cluster.channel import join_address, split_address
from pipeline.errors import UserError

LOOPBACK = "127.0.0.1"
FRESH_S = 0.5  # for so long all browsers get the same picture
FAREWELL_S = 3.0  # after the job's end, for pages to hear of it
REQUEST_S = 10.0
HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


def page_token(key: bytes) -> str:
    """What opens the page of a job: the same as long as the job runs, and no way back to the key."""
    return hmac.digest(key, b"page", "sha256").hex()[:32]


def parse_listen_address(text: str) -> tuple[str, int]:
    """
    >>> parse_listen_address("8080"), parse_listen_address("0.0.0.0:8080")
    (('127.0.0.1', 8080), ('0.0.0.0', 8080))
    """
    try:
        host, port = split_address(text if ":" in text else f"{LOOPBACK}:{text}")
    except ValueError:
        port = -1
    if not 0 <= port < 1 << 16:
        raise UserError(f"--serve {text}: expected a port, as 8080, or an address of this machine, as 0.0.0.0:8080")
    return host, port


class CachedStatusClient:
    """One look for all who ask at about the same time; `over` is set when the job has ended."""

    def __init__(self, client: StatusClient) -> None:
        self._viewer, self._lock = client, threading.Lock()
        self._seen: JobSnapshot | None = None
        self._time = 0.0
        self.over = threading.Event()

    def poll(self) -> JobSnapshot | None:
        with self._lock:
            if not self.over.is_set() and (self._seen is None or time.monotonic() >= self._time + FRESH_S):
                self._seen, self._time = self._viewer.poll(), time.monotonic()
                if self._seen is None:
                    self.over.set()
            return self._seen


class PageServer(ThreadingHTTPServer):
    """Answers "/" with the page and "/now" with its middle, each with ?token=TOKEN."""

    daemon_threads = True

    def __init__(self, client: StatusClient, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.shared, self.token = CachedStatusClient(client), page_token(client.job.key)
        super().__init__((host, port), PageRequest)

    @property
    def url(self) -> str:
        host, port = str(self.server_address[0]), int(self.server_address[1])
        reached = socket.gethostname() if ip_address(host).is_unspecified else host  # it listens at all addresses
        return f"http://{join_address(reached, port)}/?token={self.token}"


class PageRequest(BaseHTTPRequestHandler):
    """One request; nothing of it is printed, for it holds the token."""

    server: PageServer
    timeout = REQUEST_S

    def do_GET(self) -> None:
        """Answers it."""
        asked = urlsplit(self.path)
        (token, *_) = parse_qs(asked.query).get("token", [""])
        if not hmac.compare_digest(token.encode(), self.server.token.encode()):
            self._answer(HTTPStatus.FORBIDDEN, "Open the address that heturun top has printed: its token is missing.")
        elif asked.path not in ("/", "/now"):
            self._answer(HTTPStatus.NOT_FOUND, "There is only one page.")
        elif (snapshot := self.server.shared.poll()) is None:
            self._answer(HTTPStatus.GONE, "The job has ended.")
        else:
            self._answer(HTTPStatus.OK, page(snapshot) if asked.path == "/" else render_body(snapshot))

    def _answer(self, status: HTTPStatus, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        for name, value in {**HEADERS, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        return None


def serve(client: StatusClient, where: str) -> None:
    """Until the job has ended.

    Raises:
        UserError: nobody can listen there.
    """
    host, port = parse_listen_address(where)
    try:
        server = PageServer(client, host, port)
    except OSError as error:
        raise UserError(
            f"--serve {where}: {error.strerror or error}; give another port, as 0 for a free one"
        ) from error
    threading.Thread(target=server.serve_forever, name="page", daemon=True).start()
    print(f"heturun: the job is at {server.url}", flush=True)
    try:
        while not server.shared.over.wait(1.0):
            server.shared.poll()  # nobody may have the page open when the job ends
        time.sleep(FAREWELL_S)
    finally:
        server.shutdown()
        server.server_close()
