"""Delay the frames between emulated hosts in user space, since a kernel may lack netem."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from queue import SimpleQueue

from tests.helpers.netns import PREFIX, SO_RCVBUFFORCE, TwoHosts, shell

ALL_PROTOCOLS = 3
SOL_PACKET = 263
PACKET_VNET_HDR = 15  # frames keep their offloaded checksums and segmentation


@contextlib.contextmanager
def delayed(net: TwoHosts, one_way_s: float) -> Iterator[None]:
    """Hold every frame from and to the first host for `one_way_s`."""
    name = f"{PREFIX}{net.tag}"
    bridge = f"{name}b"
    host_link = f"{name}0"
    bridge_link = f"{name}d"
    bridge_port = f"{name}e"
    stop = threading.Event()
    with contextlib.ExitStack() as stack:
        shell("ip", "link", "add", bridge_link, "up", "type", "veth", "peer", "name", bridge_port)
        stack.callback(shell, "ip", "link", "del", bridge_link)
        shell("ip", "link", "set", bridge_port, "master", bridge, "up")
        shell("ip", "link", "set", host_link, "nomaster")
        stack.callback(shell, "ip", "link", "set", host_link, "master", bridge)
        ends = [stack.enter_context(_open(link)) for link in (host_link, bridge_link)]
        threads = []
        for source, target in (ends, ends[::-1]):
            frames: SimpleQueue[tuple[float, bytes] | None] = SimpleQueue()
            threads += [threading.Thread(target=_receive, args=(source, frames, one_way_s, stop))]
            threads += [threading.Thread(target=_send, args=(target, frames))]
        for thread in threads:
            thread.start()
            stack.callback(thread.join)
        stack.callback(stop.set)
        yield


def _open(link: str) -> socket.socket:
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)  # receives nothing until it is bound
    end.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    end.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
    end.bind((link, ALL_PROTOCOLS))
    end.settimeout(0.2)
    return end


def _receive(
    end: socket.socket, frames: SimpleQueue[tuple[float, bytes] | None], delay_s: float, stop: threading.Event
) -> None:
    while not stop.is_set():
        with contextlib.suppress(TimeoutError):
            frame, (_, _, kind, *_) = end.recvfrom(1 << 17)
            if kind != socket.PACKET_OUTGOING:
                frames.put((time.monotonic() + delay_s, frame))
    frames.put(None)


def _send(end: socket.socket, frames: SimpleQueue[tuple[float, bytes] | None]) -> None:
    for due, frame in iter(frames.get, None):
        if (wait_s := due - time.monotonic()) > 0:
            time.sleep(wait_s)
        with contextlib.suppress(OSError):  # as a link drops a frame
            end.send(frame)
