"""Hosts that answer snapshot requests on loopback ports, in threads of the test, as a `SnapshotKeeper` sees them."""

import threading
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from heturun.replan.snapshot_keeper import SnapshotKeeper
from pipeline.cluster.secure import channel
from pipeline.cluster.secure.pending_connections import PendingConnections
from pipeline.cluster.snapshots.handlers import snapshot_handlers
from pipeline.cluster.snapshots.store import FOLDER, Peers, SnapshotStore

KEY = bytes(range(32))


@dataclass
class Host:
    name: str
    directory: Path
    leaving: bool = False

    def __post_init__(self):
        self.store = SnapshotStore(self.directory / FOLDER)
        listener = channel.listen(local_only=True)
        self.handlers = snapshot_handlers(self.store.directory, lambda request: Peers(request["peers"], KEY.hex()))
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.pending = PendingConnections(listener)
        self.id = self.address  # so these hosts need no roster
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        for sock in self.pending.arrivals():
            threading.Thread(target=self._answer, args=(sock,), daemon=True).start()

    def _answer(self, sock):
        with closing(channel.accepted(sock, self.pending.admit(sock, KEY))) as peer, suppress(OSError):
            message = peer.receive()
            try:
                peer.send(self.handlers[message["type"]](message, peer))
            except (OSError, ValueError) as error:
                peer.send({"error": str(error)})


class Hosts(dict):
    """The hosts by name. Those in `lost` are no members, but keep their disks."""

    def __init__(self, root, names):
        super().__init__({name: Host(name, root / name) for name in names})
        self.lost = set()
        self.notes = []
        self.keeper = SnapshotKeeper(self, self.notes.append)

    def alive(self):
        return [host for host in self.values() if host.name not in self.lost]

    def ask(self, name, message, *, timeout_s):
        with closing(channel.connect(self[name].address, KEY, timeout_s=timeout_s)) as peer:
            peer.send(message)
            reply = peer.receive()
        if "error" in reply:
            raise OSError(reply["error"])
        return reply

    def close(self):
        for host in self.values():
            host.pending.close()
