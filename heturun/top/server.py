"""HTTP server of `heturun top --serve`. It requires a token and listens on the loopback interface by default."""

import hmac
import socket
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from typing import override
from urllib.parse import parse_qs, urlsplit

from heturun.launch.supervisor.job_view import JobView
from heturun.top.discovery import StatusClient
from heturun.top.html_view import page, render_body
from pipeline.cluster.secure.channel import join_address, split_address
from pipeline.errors import UserError

LOOPBACK = "127.0.0.1"
FRESH_S = 0.5  # all browsers share a view for this long
LINGER_S = 3.0  # keep serving after the job ends, so that open pages notice
REQUEST_S = 10.0
HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


def page_token(key: bytes) -> str:
    """Derive the page's access token from the status key; it is stable for the job and does not reveal the key."""
    return hmac.digest(key, b"page", "sha256").hex()[:32]


def parse_listen_address(text: str) -> tuple[str, int]:
    """Parse "[ADDRESS:]PORT".

    >>> parse_listen_address("8080"), parse_listen_address("0.0.0.0:8080")
    (('127.0.0.1', 8080), ('0.0.0.0', 8080))
    """
    try:
        host, port = split_address(text if ":" in text else f"{LOOPBACK}:{text}")
    except ValueError:
        port = -1
    if not 0 <= port < 1 << 16:
        raise UserError(
            f"--serve {text}: expected a port, such as 8080, or an address of this machine, such as 0.0.0.0:8080"
        )
    return host, port


class CachedStatusClient:
    """Shares one poll among concurrent requests. `over` is set once the job has ended."""

    def __init__(self, client: StatusClient) -> None:
        self._client = client
        self._lock = threading.Lock()
        self._view: JobView | None = None
        self._time = 0.0
        self.over = threading.Event()

    def poll(self) -> JobView | None:
        with self._lock:
            if not self.over.is_set() and (self._view is None or time.monotonic() >= self._time + FRESH_S):
                self._view = self._client.poll()
                self._time = time.monotonic()
                if self._view is None:
                    self.over.set()
            return self._view


class PageServer(ThreadingHTTPServer):
    """Serves the page at "/" and its refreshed body at "/now"; both need ?token=TOKEN."""

    daemon_threads = True

    def __init__(self, client: StatusClient, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.shared = CachedStatusClient(client)
        self.token = page_token(client.job.key)
        super().__init__((host, port), PageRequest)

    @property
    def url(self) -> str:
        host = str(self.server_address[0])
        port = int(self.server_address[1])
        reached = socket.gethostname() if ip_address(host).is_unspecified else host  # a browser cannot open 0.0.0.0
        return f"http://{join_address(reached, port)}/?token={self.token}"


class PageRequest(BaseHTTPRequestHandler):
    """Handles one request without logging it, because the URL contains the token."""

    server: PageServer
    timeout = REQUEST_S

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        (token, *_) = parse_qs(url.query).get("token", [""])
        if not hmac.compare_digest(token.encode(), self.server.token.encode()):
            self._respond(HTTPStatus.FORBIDDEN, "Missing or wrong token. Open the URL that heturun top printed.")
        elif url.path not in ("/", "/now"):
            self._respond(HTTPStatus.NOT_FOUND, "Not found.")
        elif (view := self.server.shared.poll()) is None:
            self._respond(HTTPStatus.GONE, "The job has ended.")
        else:
            self._respond(HTTPStatus.OK, page(view) if url.path == "/" else render_body(view))

    def _respond(self, status: HTTPStatus, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        for name, value in {**HEADERS, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    @override
    def log_message(self, format: str, *args: object) -> None:
        return None


def serve(client: StatusClient, where: str) -> None:
    """Serve the page until the job ends.

    Raises:
        UserError: the address is invalid or cannot be bound.
    """
    host, port = parse_listen_address(where)
    try:
        server = PageServer(client, host, port)
    except OSError as error:
        raise UserError(f"--serve {where}: {error.strerror or error}; use another port, or 0 for a free one") from error
    threading.Thread(target=server.serve_forever, name="page", daemon=True).start()
    print(f"heturun: the job's status page is at {server.url}", flush=True)
    try:
        while not server.shared.over.wait(1.0):
            server.shared.poll()  # detect the job's end even if no page is open
        time.sleep(LINGER_S)
    finally:
        server.shutdown()
        server.server_close()
