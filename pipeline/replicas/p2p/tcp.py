"""Peer-to-peer TCP between the replicas of a stage and parameter servers.

There is one connection per direction and purpose, opened on first use. Every incoming connection has a reader thread,
so a sender never waits for the receiver's program. A wait for a peer ends when its connection closes without a BYE
frame, when it is declared lost, or at the deadline.
"""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from functools import partial
from typing import override

from pipeline.cluster.relay import client as relay
from pipeline.cluster.secure.channel import join_address
from pipeline.cluster.secure.pending_connections import PendingConnections
from pipeline.core.device_thread import DeviceThread
from pipeline.core.peers import Peer, is_server, peer_name
from pipeline.core.replica_link import ReplicaLink
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.communicator import Communicator, RpcConnection
from pipeline.replicas.p2p.connections import IncomingConnection, OutgoingConnection, ReplySender, end_all
from pipeline.replicas.p2p.frames import FrameKind, Header, SentBytes
from pipeline.replicas.p2p.host_copies import PinnedPool
from pipeline.replicas.p2p.mailbox import Mailbox, PartKey
from pipeline.replicas.p2p.round import Payloads
from pipeline.replicas.p2p.rpc_connection import SocketRpcConnection
from pipeline.replicas.p2p.wire import Hello, RecordRejected, Wire, server_wire
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter
from pipeline.transport.sender_thread import SenderThread

MIN_PARALLEL_BYTES = 1 << 20  # a smaller frame is sent about as fast as a thread wakes up
EAGER_CONNECTIONS = 16


class TcpCommunicator(Communicator):
    """A `Communicator` over authenticated TCP. Thread-safe.

    Args:
        pipeline: this replica's peer number.
        key: the job's secret; connections without it are rejected.
        address: the IP address of the interface to listen on.
        timeout_s: the deadline of every operation.
        encrypt: encrypt the connections that this endpoint opens to other hosts.
        pin_memory: receive into pinned buffers, for a replica on a GPU.
        parallel_sends: `send_all` uses a thread per peer. That needs idle cores, which a replica on CPUs lacks.
        waiter: waits for copies from and to a GPU.
        slow_link: the emulated link that this endpoint's frames and the servers' replies take.

    Attributes:
        on_broken: called on a reader thread with a pipeline whose connection broke.
    """

    def __init__(
        self,
        pipeline: int,
        key: bytes,
        *,
        address: str = "127.0.0.1",
        timeout_s: float,
        encrypt: bool = True,
        pin_memory: bool = False,
        parallel_sends: bool = False,
        waiter: DeviceWaiter = DEFAULT_WAITER,
        slow_link: ReplicaLink | None = None,
    ) -> None:
        super().__init__(pipeline, Mailbox(pipeline), timeout_s=timeout_s, waiter=waiter)
        if pin_memory:
            self.memory = PinnedPool()
        self._parallel_sends = parallel_sends
        self._senders: dict[Peer, SenderThread] = {}
        self.on_broken: Callable[[int], object] = lambda pipeline: None
        self._key = frames.p2p_key(key)
        self._encrypt = encrypt
        self._outgoing = None if slow_link is None else slow_link.outgoing
        self._from_servers = None if slow_link is None else slow_link.incoming
        self._lock = threading.Lock()
        self._peers: dict[int, str] = {}
        self._links: dict[tuple[int, str], OutgoingConnection] = {}
        self._callers: dict[socket.socket, IncomingConnection] = {}
        self._closed = False
        listener = frames.listen(address)
        self._exposed = relay.expose(join_address(address, listener.getsockname()[1]))
        self.address = self._exposed.address
        self._pending = PendingConnections(listener)
        self._threads = [DeviceThread(target=self._accept, name="p2p-listener")]
        self._threads[0].start()

    # membership

    def set_peers(self, peers: Mapping[int, str], generations: Mapping[int, int], own_generation: int) -> None:
        """Replace the live peers, their addresses and their generations; older generations are fenced off."""
        renewed = own_generation != self._mailbox.generation
        self._mailbox.update(peers.keys(), generations, own_generation)
        with self._lock:
            self._peers = dict(peers)
            stale = [
                name
                for name, link in self._links.items()
                if not link.once
                and (renewed or peers.get(name[0]) != link.address or generations.get(name[0], 0) > link.generation)
            ]
            links = [self._links.pop(name) for name in stale]
            callers = [c for c in self._callers.values() if c.generation < generations.get(c.sender, 0)]
        end_all(links, callers)

    def lost(self, pipeline: int, generation: int | None = None) -> None:
        """End all waits for this pipeline (all waits, if it is ours) until `set_peers` lists it again.

        Args:
            generation: the pipeline's new generation, if known; then this call and `set_peers` may come in any order.
        """
        self._mailbox.lose(pipeline, before=generation)
        with self._lock:
            links = [self._links.pop(name) for name in [n for n in self._links if n[0] == pipeline]]
            callers = [
                c
                for c in self._callers.values()
                if c.sender == pipeline and (generation is None or c.generation < generation)
            ]
        end_all(links, callers)

    def connect(self) -> None:
        """Open the connections for parts to the first `EAGER_CONNECTIONS` peers; the others open on first use."""
        with self._lock:
            peers = [peer for peer in self._peers if peer != self.pipeline]
        for peer in peers[:EAGER_CONNECTIONS]:
            with contextlib.suppress(GroupBroken, OSError), self._link(peer, "parts").use():
                pass  # an unreachable peer is reported when it is first needed

    @contextlib.contextmanager
    @override
    def _rpc_at(self, peer: Peer, address: str) -> Iterator[RpcConnection]:
        with self._lock:
            if self._closed:
                raise GroupBroken(self.pipeline)
            old = self._links.pop((peer, "state"), None)
            link = self._new_link(peer, address, once=True)
            self._links[peer, "state"] = link
        end_all([old] if old else [], [])
        try:
            with self._rpc(peer, "state", link=link) as line:
                yield line
        finally:
            self._drop(peer, "state", link)

    @contextlib.contextmanager
    @override
    def _rpc(
        self, peer: Peer, purpose: str, within_s: float | None = None, *, link: OutgoingConnection | None = None
    ) -> Iterator[RpcConnection]:
        if link is None:
            link = self._link(peer, purpose, within_s)
        blaming = partial(self._blaming, peer, link, self._mailbox.generation)
        try:
            with contextlib.ExitStack() as using:
                with blaming():
                    wire = using.enter_context(link.use())
                wire.slow_link = self._outgoing
                reply_link = self._from_servers if is_server(peer) else None
                connection = SocketRpcConnection(wire, blaming, partial(self._count_to, peer), reply_link)
                yield using.enter_context(contextlib.closing(connection))
        except Exception:  # the rest of an unread reply would be mistaken for the next reply
            self._drop(peer, purpose, link)
            raise

    @contextlib.contextmanager
    def _blaming(self, peer: Peer, link: OutgoingConnection, own_generation: int) -> Iterator[None]:
        """Turn socket errors into `PeerLost` or `GroupBroken` for this peer."""
        try:
            yield
        except TimeoutError as error:
            raise PeerLost(f"{peer_name(self.pipeline)} waited {link.timeout_s:g} s for {peer_name(peer)}") from error
        except (OSError, EOFError) as error:
            self._mailbox.cut(peer, link.generation, own_generation)
            raise GroupBroken(peer) from error

    # outgoing connections

    @override
    def send(self, peer: Peer, header: Header, *payload: frames.View | bytes) -> None:
        own_generation = self._mailbox.generation
        try:
            link = self._link(peer, "parts")
        except GroupBroken:
            return
        try:
            with link.use() as wire:
                wire.slow_link = self._outgoing
                self._count_to(peer, frames.send_frame(wire, header, *payload))
        except TimeoutError as error:
            self._drop(peer, "parts", link)
            raise PeerLost(
                f"pipeline {self.pipeline} waited {self.timeout_s:g} s for pipeline {peer} to receive its part of "
                f"round {header.round}"
            ) from error
        except OSError:
            self._drop(peer, "parts", link)
            self._mailbox.cut(peer, link.generation, own_generation)

    @override
    def send_all(self, header: Header, payloads: Payloads) -> None:
        """With `parallel_sends`, send large frames from a thread per peer, so that a slow link delays no other peer."""
        large = [peer for peer, payload in payloads.items() if sum(map(len, payload)) >= MIN_PARALLEL_BYTES]
        if len(large) < 2 or not self._parallel_sends:
            super().send_all(header, payloads)
            return
        sends = self.start_sending(header, {peer: payloads[peer] for peer in large[1:]})
        try:
            for peer in [*(peer for peer in payloads if peer not in large), large[0]]:
                self.send(peer, header, *payloads[peer])
        finally:
            futures.wait(sends)  # the sends read the caller's memory; their sockets have the deadline
        for send in sends:
            send.result()

    @override
    def start_sending(self, header: Header, payloads: Payloads) -> list[futures.Future[None]]:
        """Queue each frame for its peer's sender thread, which also encrypts it."""
        sends: list[futures.Future[None]] = []
        with self._lock:
            if self._closed:
                return sends
            for peer, payload in payloads.items():
                if peer not in self._senders:
                    self._senders[peer] = SenderThread("p2p-sender")
                sends.append(self._senders[peer].submit(partial(self.send, peer, header, *payload)))
        return sends

    @override
    def is_disconnected(self, peer: int) -> bool:
        with self._lock:
            link = self._links.get((peer, "parts"))
        return link is not None and link.is_disconnected

    def _link(self, peer: int, purpose: str, within_s: float | None = None) -> OutgoingConnection:
        with self._lock:  # the lock lets a concurrent `lost` find this link and end it
            if self._closed or self._mailbox.is_gone(peer) or peer not in self._peers:
                raise GroupBroken(peer)
            if (peer, purpose) not in self._links:
                self._links[peer, purpose] = self._new_link(peer, self._peers[peer], within_s=within_s)
            return self._links[peer, purpose]

    def _new_link(
        self, peer: int, address: str, *, once: bool = False, within_s: float | None = None
    ) -> OutgoingConnection:
        generation = self._mailbox.generation_of(peer)
        hello = Hello(self.pipeline, self._mailbox.generation, self._encrypt)
        return OutgoingConnection(address, self._key, within_s or self.timeout_s, generation, once=once, hello=hello)

    def _drop(self, peer: int, purpose: str, link: OutgoingConnection) -> None:
        with self._lock:
            if self._links.get((peer, purpose)) is link:
                del self._links[peer, purpose]
        link.end()

    @override
    def _count(self, sent: SentBytes) -> None:
        with self._lock:
            self.sent = self.sent.plus(sent)

    # incoming connections

    def _accept(self) -> None:
        for sock in self._pending.arrivals():
            thread = DeviceThread(target=self._serve, args=(sock,), name="p2p-reader")
            try:
                thread.start()
            except RuntimeError as error:  # the thread limit is reached
                sock.close()
                self._mailbox.fail(error)
                continue
            with self._lock:
                self._threads = [t for t in self._threads if t.is_alive()] + [thread]

    def _serve(self, sock: socket.socket) -> None:
        """Read one connection until it ends. An unexpected error is raised in the threads that wait on the mailbox."""
        try:
            self._read(sock)
        except Exception as error:
            self._mailbox.fail(error)

    def _read(self, sock: socket.socket) -> None:
        """Authenticate a connection and handle its frames; their headers identify the sender."""
        caller = IncomingConnection(sock, own_generation=self._mailbox.generation)
        with self._lock:
            if self._closed:
                self._pending.reject(sock)
                return
            self._callers[sock] = caller
        hello = None
        try:
            if (keys := self._pending.admit(sock, self._key)) is not None:
                frames.set_deadline(sock, self.timeout_s, receiving=False)  # an idle connection must not time out
                wire, hello = server_wire(sock, keys)
                wire.slow_link = self._outgoing
                with ReplySender(wire, partial(self._count_to, hello.sender)) as replies:
                    while (header := frames.receive_header(wire)).kind != FrameKind.BYE:
                        caller.record_header(header)
                        self._take(header, wire, replies)
                caller.closed_cleanly = True
        except RecordRejected:
            if hello is not None and caller.sender < 0:  # the first header was rejected, and a round may wait for it
                caller.sender = hello.sender
                caller.generation = hello.generation
        except OSError, EOFError:
            pass  # reported by `_on_closed`
        finally:
            with self._lock:
                del self._callers[sock]
            sock.close()
        self._on_closed(caller)

    def _on_closed(self, caller: IncomingConnection) -> None:
        if caller.sender < 0 or caller.kind == FrameKind.STATE:
            return
        counted = self._mailbox.cut(caller.sender, caller.generation, caller.own_generation)
        if counted and not caller.closed_cleanly and not self._closed:
            self.on_broken(caller.sender)

    def _take(self, header: Header, wire: Wire, replies: ReplySender) -> None:
        if header.kind == FrameKind.PART:
            key = PartKey(header.sender, header.round, header.part, header.stream)
            memory = self._mailbox.posted(key, header.nbytes)
            if memory is None:
                memory = self.memory.take(header.nbytes)
            wire.receive_into(frames.view_of(memory))
            self._mailbox.put(key, memory, header.generation)
        elif header.kind == FrameKind.ABORT:
            self._mailbox.put_abort(header.sender, header.round, header.part, header.stream)
        elif header.kind == FrameKind.REQUEST:
            memory = self.memory.take(header.nbytes)
            wire.receive_into(frames.view_of(memory))
            send = replies.send_in_background if header.part else replies.send
            send(*self._reply_to(header, memory))
        elif header.kind == FrameKind.STATE:
            replies.send(*self._reply_to(header, None))
        else:
            raise ConnectionError(f"unexpected frame of kind {header.kind} on an incoming connection")

    @property
    def is_used(self) -> bool:
        """Whether any peer is connected to this endpoint."""
        return bool(self._callers)

    def wait_until_unused(self) -> None:
        """Block until no peer is connected to this endpoint."""
        while self._callers:
            with self._lock:
                readers = self._threads[1:]
            for thread in readers:
                thread.join()

    def close(self) -> None:
        """Close all connections cleanly and end all waits."""
        with self._lock:
            self._closed = True
            links = list(self._links.values())
            callers = list(self._callers.values())
            threads = list(self._threads)
            self._links.clear()
            while self._senders:
                self._senders.popitem()[1].close()
        self._mailbox.close()
        self._exposed.close()
        self._pending.close()
        end_all(links, callers)
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(timeout=1)
