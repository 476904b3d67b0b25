"""The snapshot requests that a host service answers, from the launcher and from other hosts."""

import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path

from pipeline.cluster.secure.channel import Channel, ControlMessage
from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.cluster.snapshots.store import FINISHED, READ, READ_FROZEN, WAS_SAFE, Peers, SnapshotOrders, SnapshotStore

INVENTORY = "snapshot inventory"
BEGIN = "snapshot begin"
FETCH = "snapshot fetch"
VERIFY = "snapshot verify"
DELETE = "snapshot delete"
FROZEN_INVENTORY = "frozen inventory"
MIGRATION = "pipeline.replan.snapshot_migration"  # run as a program, since it needs torch
MIGRATION_S = 3000.0  # less than the launcher waits for a busy host
BUSY_S = 2.0  # after this long the answer is {"busy": true}, and the launcher repeats its request

Handler = Callable[[ControlMessage, Channel], ControlMessage]


def snapshot_handlers(directory: Path, peers_of: Callable[[ControlMessage], Peers]) -> dict[str, Handler]:
    """Return the handlers by request type. They raise `OSError`, and `ValueError` or `KeyError` for a bad request.

    Args:
        peers_of: returns the addresses of the hosts that a request names as its "peers".
    """
    host = _Host(SnapshotStore(directory), peers_of)
    return {
        INVENTORY: host.inventory,
        BEGIN: host.begin,
        FETCH: host.fetch,
        VERIFY: host.verify,
        DELETE: host.delete,
        READ: host.read,
        FROZEN_INVENTORY: host.frozen_inventory,
        READ_FROZEN: host.read_frozen,
    }


class _Host:
    def __init__(self, store: SnapshotStore, peers_of: Callable[[ControlMessage], Peers]) -> None:
        self._store = store
        self._peers_of = peers_of
        self._running: dict[tuple[object, ...], Future[None]] = {}
        self._migration_failure = ""

    def inventory(self, message: ControlMessage, _: Channel) -> ControlMessage:
        store = self._store
        if message.get(WAS_SAFE):
            store.mark(WAS_SAFE)
        if not self._migration_failure and store.pickled_parts():
            self._in_background((MIGRATION,), self._migrate)
            return {"busy": True}
        unconverted = set()
        if self._migration_failure:  # the launcher would take unconverted snapshots for incomplete, and delete them
            unconverted = {snapshot for snapshot, _ in store.pickled_parts()}
        parts_by_snapshot = {
            str(snapshot): sorted(parts) for snapshot, parts in store.inventory().items() if snapshot not in unconverted
        }
        marks = {name: store.is_marked(name) for name in (FINISHED, WAS_SAFE)}
        return {"held": parts_by_snapshot, "migration_failure": self._migration_failure, **marks}

    def _migrate(self) -> None:
        """Convert the parts that release 0.2.0 has left on this host, or record why that fails."""
        try:
            subprocess.run(
                [sys.executable, "-m", MIGRATION, str(self._store.directory.absolute())],
                cwd=Path(__file__).resolve().parents[3],  # where this package is
                env={**os.environ, "PYTHONHASHSEED": "0"},  # so that all hosts write sets in one order
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=MIGRATION_S,
                check=True,
            )
        except subprocess.CalledProcessError as error:
            lines = error.stderr.decode(errors="replace").strip().splitlines()
            self._migration_failure = lines[-1] if lines else f"exit status {error.returncode}"
        except (OSError, subprocess.TimeoutExpired) as error:
            self._migration_failure = str(error)

    def begin(self, message: ControlMessage, _: Channel) -> ControlMessage:
        resumes = None if message["snapshot"] is None else SnapshotId.parse(message["snapshot"])
        self._store.begin(SnapshotOrders(int(message["begins"]), resumes, self._peers_of(message)))
        return {}

    def fetch(self, message: ControlMessage, _: Channel) -> ControlMessage:
        snapshot = SnapshotId.parse(message["snapshot"])
        part = int(message["part"])
        peers = self._peers_of(message)
        if not 0 <= part < snapshot.parts:
            raise ValueError(f"{snapshot} has no part {part}")
        return self._in_background((FETCH, snapshot, part), lambda: self._store.fetch_part(snapshot, part, peers))

    def verify(self, message: ControlMessage, _: Channel) -> ControlMessage:
        snapshot = SnapshotId.parse(message["snapshot"])
        return self._in_background((VERIFY, snapshot), lambda: self._store.verify(snapshot))

    def delete(self, message: ControlMessage, _: Channel) -> ControlMessage:
        self._store.delete(SnapshotId.parse(message["snapshot"]))
        return {}

    def read(self, message: ControlMessage, peer: Channel) -> ControlMessage:
        self._store.send(SnapshotId.parse(message["snapshot"]), message["file"], peer)
        return {}

    def frozen_inventory(self, message: ControlMessage, _: Channel) -> ControlMessage:
        built = self._store.built()
        return {"built": None if built is None else sorted(built), "stored": sorted(self._store.stored_frozen())}

    def read_frozen(self, message: ControlMessage, peer: Channel) -> ControlMessage:
        self._store.send_frozen(str(message["file"]), peer)
        return {}

    def _in_background(self, name: tuple[object, ...], act: Callable[[], None]) -> ControlMessage:
        """Start `act` unless it is under way, and wait a moment; so no request takes long, whatever a part's size."""

        def run() -> None:
            try:
                act()
                new_future.set_result(None)
            except Exception as error:  # raised below
                new_future.set_exception(error)

        new_future = Future[None]()
        if (running := self._running.setdefault(name, new_future)) is new_future:
            threading.Thread(target=run, name="snapshots", daemon=True).start()
        if not wait([running], BUSY_S).done:
            return {"busy": True}
        self._running.pop(name, None)
        running.result()
        return {}
