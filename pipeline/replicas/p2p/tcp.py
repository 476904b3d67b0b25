"""Replicas of one stage, and servers, talk over TCP: a connection per direction and purpose, made when first used.

Every incoming connection has a thread, so that whoever sends is always listened to. A connection that ends without a
goodbye, a lost pipeline or a deadline ends every wait for it.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures
from functools import partial

from pipeline.cluster.channel import join_address
from pipeline.cluster.pending_connections import PendingConnections
from pipeline.core.peers import Peer, named
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.communicator import Communicator, RpcConnection
from pipeline.replicas.p2p.connections import IncomingConnection, OutgoingConnection, end_all
from pipeline.replicas.p2p.frames import FrameKind, Header, SentBytes
from pipeline.replicas.p2p.host_copies import PinnedPool
from pipeline.replicas.p2p.mailbox import Mailbox, PartKey
from pipeline.replicas.p2p.rpc_connection import SocketRpcConnection
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter
from pipeline.transport.sender_thread import SenderThread

MIN_PARALLEL_BYTES = 1 << 20  # a smaller frame is sent about as fast as a thread wakes up
CONNECTED = 16  # connections made before they are needed


class TcpCommunicator(Communicator):
    """One replica's connections to the others of its stage; every method may be called by any thread.

    Args:
        pipeline: who this is.
        key: the job's secret; whoever does not hold it is turned away.
        address: of the interface to listen on; the others reach this replica there.
        timeout_s: the deadline of everything.
        on_broken: called, on a thread, with a pipeline whose connection broke.
    """

    def __init__(
        self,
        pipeline: int,
        key: bytes,
        *,
        address: str = "127.0.0.1",
        timeout_s: float,
        on_broken: Callable[[int], object] = lambda pipeline: None,
        pin_memory: bool = False,
        waiter: DeviceWaiter = DEFAULT_WAITER,
    ) -> None:
        super().__init__(pipeline, Mailbox(pipeline), timeout_s=timeout_s, waiter=waiter)
        if pin_memory:
            self.memory = PinnedPool()
        self._senders: dict[Peer, SenderThread] = {}
        self.on_broken = on_broken
        self._key = frames.p2p_key(key)
        self._lock = threading.Lock()
        self._peers: dict[int, str] = {}
        self._links: dict[tuple[int, str], OutgoingConnection] = {}
        self._callers: dict[socket.socket, IncomingConnection] = {}
        self._closed = False
        listener = frames.listen(address)
        self.address = join_address(address, listener.getsockname()[1])
        self._porch = PendingConnections(listener)
        self._threads = [threading.Thread(target=self._accept, name="mesh", daemon=True)]
        self._threads[0].start()

    # who is there

    def set_peers(self, peers: Mapping[int, str], generations: Mapping[int, int], own_generation: int) -> None:
        """Replaces who lives, where they listen, and the generations below which nothing counts any more."""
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
        """Ends every wait for this pipeline (its own: every wait at all), until `set_peers` names it again.

        Args:
            generation: its new generation, if known; then the order of this call and `set_peers` does not matter.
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
        """Makes the connections on which parts will go to the others, those to many others when they are first used."""
        with self._lock:
            peers = [peer for peer in self._peers if peer != self.pipeline]
        for peer in peers[:CONNECTED]:
            with contextlib.suppress(GroupBroken, OSError), self._link(peer, "parts").use():
                pass  # whoever cannot be reached will be found out when it is needed

    @contextlib.contextmanager
    def _rpc_at(self, peer: Peer, address: str) -> Iterator[RpcConnection]:
        with self._lock:
            if self._closed:
                raise GroupBroken(self.pipeline)
            old = self._links.pop((peer, "state"), None)
            self._links[peer, "state"] = link = self._new_link(peer, address, once=True)
        end_all([old] if old else [], [])
        try:
            with self._rpc(peer, "state", link=link) as line:
                yield line
        finally:
            self._drop(peer, "state", link)

    @contextlib.contextmanager
    def _rpc(
        self, peer: Peer, purpose: str, within_s: float | None = None, *, link: OutgoingConnection | None = None
    ) -> Iterator[RpcConnection]:
        if link is None:
            link = self._link(peer, purpose, within_s)
        blaming = partial(self._blaming, peer, link, self._mailbox.generation)
        try:
            with contextlib.ExitStack() as using:
                with blaming():
                    sock = using.enter_context(link.use())
                yield using.enter_context(contextlib.closing(SocketRpcConnection(sock, blaming, self._count)))
        except Exception:  # an answer was not read to its end, and the next one begins behind it
            self._drop(peer, purpose, link)
            raise

    @contextlib.contextmanager
    def _blaming(self, peer: Peer, link: OutgoingConnection, own: int) -> Iterator[None]:
        """A connection that fails inside is this peer's."""
        try:
            yield
        except TimeoutError as error:
            raise PeerLost(f"{named(self.pipeline)} waited {link.timeout_s:g} s for {named(peer)}") from error
        except (OSError, EOFError) as error:
            self._mailbox.cut(peer, link.generation, own)
            raise GroupBroken(peer) from error

    # outgoing connections

    def send(self, peer: Peer, header: Header, *payload: frames.View | bytes) -> None:
        own = self._mailbox.generation
        try:
            link = self._link(peer, "parts")
        except GroupBroken:
            return
        try:
            with link.use() as sock:
                self._count(frames.send_frame(sock, header, *payload))
        except TimeoutError as error:
            self._drop(peer, "parts", link)
            raise PeerLost(
                f"pipeline {self.pipeline} waited {self.timeout_s:g} s for pipeline {peer} to take its part "
                f"of round {header.round}"
            ) from error
        except OSError:
            self._drop(peer, "parts", link)
            self._mailbox.cut(peer, link.generation, own)

    def send_all(self, header: Header, payloads: Mapping[Peer, Sequence[frames.View | bytes]]) -> None:
        """Send large frames in parallel, from one thread per peer, so that a slow link delays no other peer."""
        large = [peer for peer, payload in payloads.items() if sum(map(len, payload)) >= MIN_PARALLEL_BYTES]
        if len(large) < 2:
            super().send_all(header, payloads)
            return
        with self._lock:
            if self._closed:
                return
            for peer in set(large[1:]) - self._senders.keys():
                self._senders[peer] = SenderThread("p2p-sender")
            sends = {
                peer: self._senders[peer].submit(partial(self.send, peer, header, *payloads[peer]))
                for peer in large[1:]
            }
        try:
            for peer in [*(peer for peer in payloads if peer not in large), large[0]]:
                self.send(peer, header, *payloads[peer])
        finally:
            futures.wait(sends.values())  # they read the caller's memory; their sockets have the deadline
        for send in sends.values():
            send.result()

    def is_disconnected(self, peer: int) -> bool:
        with self._lock:
            link = self._links.get((peer, "parts"))
        return link is not None and link.is_disconnected

    def _link(self, peer: int, purpose: str, within_s: float | None = None) -> OutgoingConnection:
        with self._lock:  # so that whoever is lost from now on finds this link, and ends it
            if self._closed or self._mailbox.is_gone(peer) or peer not in self._peers:
                raise GroupBroken(peer)
            if (peer, purpose) not in self._links:
                self._links[peer, purpose] = self._new_link(peer, self._peers[peer], within_s=within_s)
            return self._links[peer, purpose]

    def _new_link(
        self, peer: int, address: str, *, once: bool = False, within_s: float | None = None
    ) -> OutgoingConnection:
        generation = self._mailbox.generation_of(peer)
        return OutgoingConnection(address, self._key, within_s or self.timeout_s, generation, once)

    def _drop(self, peer: int, purpose: str, link: OutgoingConnection) -> None:
        with self._lock:
            if self._links.get((peer, purpose)) is link:
                del self._links[peer, purpose]
        link.end()

    def _count(self, sent: SentBytes) -> None:
        with self._lock:
            self.sent = self.sent.plus(sent)

    # incoming connections

    def _accept(self) -> None:
        for sock in self._porch.arrivals():
            thread = threading.Thread(target=self._serve, args=(sock,), name="mesh-reader", daemon=True)
            try:
                thread.start()
            except RuntimeError as error:  # no more threads can be had
                sock.close()
                self._mailbox.fail(error)
                continue
            with self._lock:
                self._threads = [t for t in self._threads if t.is_alive()] + [thread]

    def _serve(self, sock: socket.socket) -> None:
        """Reads one connection to its end; an error that nobody foresaw is raised by whoever waits for what it read."""
        try:
            self._read(sock)
        except Exception as error:
            self._mailbox.fail(error)

    def _read(self, sock: socket.socket) -> None:
        """The first frame says whose the connection is."""
        caller = IncomingConnection(sock, own=self._mailbox.generation, count=self._count)
        with self._lock:
            if self._closed:
                self._porch.reject(sock)
                return
            self._callers[sock] = caller
        try:
            if self._porch.admit(sock, self._key) is not None:
                frames.set_deadline(sock, self.timeout_s, receiving=False)  # the next frame may be long in coming
                with caller.answers:
                    while (header := frames.receive_header(sock)).kind != FrameKind.BYE:
                        caller.heard(header)
                        self._take(caller, header)
                caller.in_order = True
        except (OSError, EOFError):
            pass  # told below
        finally:
            with self._lock:
                del self._callers[sock]
            sock.close()
        self._gone(caller)

    def _gone(self, caller: IncomingConnection) -> None:
        if caller.sender < 0 or caller.kind == FrameKind.STATE:
            return
        counted = self._mailbox.cut(caller.sender, caller.generation, caller.own)
        if counted and not caller.in_order and not self._closed:
            self.on_broken(caller.sender)

    def _take(self, caller: IncomingConnection, header: Header) -> None:
        if header.kind == FrameKind.PART:
            key = PartKey(header.sender, header.round, header.part, header.stream)
            memory = self._mailbox.posted(key, header.nbytes)
            if memory is None:
                memory = self.memory.take(header.nbytes)
            frames.receive_into(caller.sock, frames.view_of(memory))
            self._mailbox.put(key, memory, header.generation)
        elif header.kind == FrameKind.ABORT:
            self._mailbox.put_abort(header.sender, header.round, header.part, header.stream)
        elif header.kind == FrameKind.REQUEST:
            memory = self.memory.take(header.nbytes)
            frames.receive_into(caller.sock, frames.view_of(memory))
            send = caller.answers.send_beside if header.part else caller.answers.send
            send(*self._reply_to(header, memory))
        elif header.kind == FrameKind.STATE:
            caller.answers.send(*self._reply_to(header, None))
        else:
            raise ConnectionError(f"a frame of kind {header.kind}, which is no beginning")

    @property
    def is_used(self) -> bool:
        """Whether anybody is connected to this end."""
        return bool(self._callers)

    def wait_until_unused(self) -> None:
        """Returns when nobody is connected to this end any more."""
        while self._callers:
            with self._lock:
                readers = self._threads[1:]
            for thread in readers:
                thread.join()

    def close(self) -> None:
        """Ends every connection in good order, and every wait."""
        with self._lock:
            self._closed = True
            links, callers, threads = list(self._links.values()), list(self._callers.values()), list(self._threads)
            self._links.clear()
            while self._senders:
                self._senders.popitem()[1].close()
        self._mailbox.close()
        self._porch.close()
        end_all(links, callers)
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(timeout=1)
