"""A Gloo group of one pipeline's workers that stays connected after the job's own groups have been destroyed."""

import json
import weakref
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.cluster.secure.authenticated_store import AuthenticatedStore
from pipeline.cluster.world import World
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import PeerLost
from pipeline.torch_internals import allgather_options

CONNECTING = "connecting the stages"  # a barrier of all ranks


class StageLink:
    """Collectives on host memory. All workers of the pipeline construct it, and call each method in the same order.

    Raises:
        PeerLost: from any method, if a worker has gone away or has not come within the job's timeout.
    """

    def __init__(self, world: World) -> None:
        self.rank = world.stage
        self.size = world.num_stages
        self._where = f"pipeline {world.pipeline}"
        world.barrier(CONNECTING)
        store = AuthenticatedStore(world.store_of_pipeline("link"), world.job_key or b"")
        self._groups: list[Any] = [world.standalone_group(store, self.rank, self.size)]
        store.detach()  # the next run of this process may need the store's port
        weakref.finalize(self, self._groups.clear)  # also at exit, where MPI would wait for a peer that waits here

    def gather(self, numbers: Sequence[int], *, timeout_s: float | None = None) -> list[list[int]]:
        """Return every worker's integers; all must pass equally many. `timeout_s` replaces the job's timeout."""
        options = allgather_options()
        if timeout_s is not None:
            options.timeout = timedelta(seconds=timeout_s)
        rows = torch.empty(self.size, len(numbers), dtype=torch.int64, device="cpu")
        self._wait(self._groups[0].allgather([list(rows)], [rows.new_tensor(numbers)], options))
        return rows.tolist()

    def broadcast(self, data: Tensor | int, source: int) -> Tensor:
        """Return the flat uint8 tensor of worker `source`; the other workers pass its length as `data`."""
        data = torch.empty(data, dtype=torch.uint8, device="cpu") if isinstance(data, int) else data
        options = dist.BroadcastOptions()
        options.rootRank = source
        self._wait(self._groups[0].broadcast([data], options))
        return data

    def gather_values(self, value: Any) -> list[Any]:
        """Return every worker's JSON value."""
        mine = json_bytes(value)
        lengths = enumerate(self.gather([len(mine)]))
        return [json_value(self.broadcast(mine if n == self.rank else length, n)) for n, (length,) in lengths]

    def _wait(self, work: Any) -> None:
        try:
            work.wait()
        except RuntimeError as error:
            raise PeerLost(f"a stage of {self._where} has disconnected, or did not respond in time") from error


def json_bytes(value: Any) -> Tensor:
    """Return a value as JSON in a uint8 tensor."""
    return torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)


def json_value(data: Tensor) -> Any:
    """Invert `json_bytes`."""
    return parse_json(data.numpy().tobytes())
