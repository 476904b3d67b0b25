"""Convert the snapshots that release 0.2.0 has left on this host's disk, whose files hold pickles.

The host's service has no torch, so it runs this module as a program before it tells the launcher what it holds. Other
parts may be on other hosts, so each part is converted separately, and to the same bytes on every host that has it.
A part's old files stay until its new record has replaced the old record, so an interrupted conversion loses nothing.
"""

import sys
from base64 import b64decode
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import torch

from pipeline.checkpointing import dcp_metadata
from pipeline.checkpointing.manifest import Manifest, from_text
from pipeline.cluster.snapshots import frozen
from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.cluster.snapshots.records import PICKLED_FORMAT, record_name
from pipeline.cluster.snapshots.store import SnapshotStore, locked
from pipeline.core.io.atomic_write import describe_write_error, file_checksum
from pipeline.replan.snapshot_parts import convert_part
from pipeline.stage import json_state

_VALUES = "part-0.values"
_TRAINER_FILES = {"trainer_state.json", "scheduler.pt", "rng_state.pth"}  # stored in base64 among the values


def migrate(store: SnapshotStore) -> None:
    """Convert all old parts in a store, beginning with the newest snapshot."""
    for snapshot, part in store.pickled_parts():
        with locked(store.folder(snapshot) / record_name(part)):
            _migrate_part(store, snapshot, part)


def _migrate_part(store: SnapshotStore, snapshot: SnapshotId, part: int) -> None:
    folder = store.folder(snapshot)
    old_files = store.record(snapshot, part, version=PICKLED_FORMAT)
    if not old_files:  # another process has converted the part meanwhile
        return
    for name, checksum in old_files.items():
        if file_checksum(folder / name) != checksum:
            (folder / name).unlink()  # as `verify` does: this host no longer holds the part
            return

    manifest = None
    if part == 0:
        manifest = _read_manifest(folder / _VALUES)
    left_out = None
    if frozen.index_name(part) in old_files:
        left_out = frozen.read_index(folder / frozen.index_name(part))
    metadata = dcp_metadata.read_metadata_file(folder / f"part-{part}.metadata")
    convert_part(store, snapshot, part, source=folder, metadata=metadata, manifest=manifest, left_out=left_out)
    for name in old_files.keys() - store.record(snapshot, part).keys():
        (folder / name).unlink()


def _read_manifest(path: Path) -> Manifest:
    manifest = from_text(path.read_bytes())
    states = manifest.values.get("states", {})
    if states.get("loop", {}).keys() >= _TRAINER_FILES:
        states["loop"] = _trainer_values(states["loop"])
    return manifest


def _trainer_values(files: Mapping[str, Any]) -> dict[str, Any]:
    """Return the small files of a Trainer's checkpoint as the values that `hf_trainer/snapshots.py` reads."""
    with torch.serialization.safe_globals(_numpy_globals()):
        return {
            **{name: value for name, value in files.items() if name not in _TRAINER_FILES},
            "trainer_state": b64decode(files["trainer_state.json"]).decode(),
            "scheduler": _as_json(b64decode(files["scheduler.pt"])),
            "random_state": _as_json(b64decode(files["rng_state.pth"])),
        }


def _numpy_globals() -> list[Any]:
    """Return the globals that unpickle NumPy's random state, whether the host that wrote it had NumPy 1 or 2."""
    state = np.empty(0, np.uint32)
    reconstruct = state.__reduce__()[0]
    aliases = [(reconstruct, f"numpy.{core}.multiarray._reconstruct") for core in ("core", "_core")]
    return [*aliases, np.ndarray, np.dtype, type(state.dtype)]


class _StandIn:
    """Stands in for a class of the script; holds an object's attributes, or a pickled enum member's value."""

    def __init__(self, value: Any) -> None:
        self._value_ = value


def _as_json(saved: bytes) -> Any:
    """Encode what `torch.save` has written. The script does not run here, so empty classes replace its classes."""
    stand_ins: list[Any] = []
    for path in torch.serialization.get_unsafe_globals_in_checkpoint(BytesIO(saved)):
        module, _, name = path.rpartition(".")
        stand_ins.append(type(name, (_StandIn,), {"__module__": module}))
    with torch.serialization.safe_globals(stand_ins):
        state = torch.load(BytesIO(saved), map_location="cpu", weights_only=True)
        return json_state.encode(state, registered=True)


def main(directory: Path) -> None:
    """Convert the store in `directory`; on a failure, exit with one line for the launcher."""
    try:
        migrate(SnapshotStore(directory))
    except Exception as error:  # unpickling can raise anything
        sys.exit(describe_write_error(error, directory))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
