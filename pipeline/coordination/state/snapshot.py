"""Serialise the coordinator's state, for the snapshot at the head of its journal.

A snapshot never leaves its host: it is written to, and read from, a directory that only the job's user can access. Even
so, the loader builds nothing but containers and the coordinator's own state classes.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Sequence
from typing import Any

from pipeline.coordination.groups.scheduler import GroupScheduler

_STATE_MODULES = (
    "pipeline.coordination.groups.",
    "pipeline.coordination.state.",
    "pipeline.coordination.rpc.messages",
    "pipeline.core.server_ring",
    "pipeline.core.topologies.",
)
_CONTAINERS = {
    "array": ("array", "_array_reconstructor"),
    "builtins": ("dict", "int", "list", "range", "set"),
    "collections": ("Counter", "defaultdict", "deque"),
}


def dump_state(state: object, external: Sequence[object]) -> bytes:
    """Serialise `state`. The objects in `external` are stored as references; `load_state` needs their equivalents."""
    indices, file = {id(each): index for index, each in enumerate(external)}, io.BytesIO()

    class Writer(pickle.Pickler):
        def persistent_id(self, value: Any) -> int | None:
            return indices.get(id(value))

    Writer(file, pickle.HIGHEST_PROTOCOL).dump(state)
    return file.getvalue()


def load_state(data: bytes, external: Sequence[object]) -> Any:
    """Rebuild what `dump_state` serialised.

    Raises:
        ValueError: the data is damaged, or names anything but a state class.
    """

    class Reader(pickle.Unpickler):
        def persistent_load(self, index: Any) -> object:
            return external[index]

        def find_class(self, module: str, name: str) -> Any:
            return _state_class(module, name)

    try:
        return Reader(io.BytesIO(data)).load()
    except (pickle.UnpicklingError, EOFError) as error:
        raise ValueError(f"a damaged snapshot: {error}") from error


def _state_class(module: str, name: str) -> Any:
    found = getattr(sys.modules.get(module), name, None)
    if name in _CONTAINERS.get(module, ()):
        return found
    if isinstance(found, type) and (found.__module__.startswith(_STATE_MODULES) or issubclass(found, GroupScheduler)):
        return found
    raise ValueError(f"a snapshot names {module}.{name}, which is no part of the coordinator's state")
