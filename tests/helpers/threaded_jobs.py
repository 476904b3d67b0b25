"""Train jobs in this process, with workers, coordinator and one parameter server as threads."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import torch

from pipeline.api.task import make_task
from pipeline.cluster.rank_info import RankInfo
from pipeline.cluster.rendezvous import LauncherConnection
from pipeline.cluster.world import World
from pipeline.core.peers import server
from pipeline.placement import cpu, grid, of_depths
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.parameter_server.shard_store import ShardStore, serve
from pipeline.replicas.parameter_server.shared_slots import serve_slots
from pipeline.settings import Settings
from pipeline.train.plan import Task
from pipeline.train.run import train
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task
from tests.unit.coordination.test_coordinator import KEY, coordinator

WAIT_S = 60.0
SERVER = "server 0"


class FakeLauncher:
    """Fake launcher connection that answers address lookups and ignores every other call."""

    def __init__(self, addresses: dict[str, str]) -> None:
        self._addresses = addresses

    def lookup(self, key: str, *, timeout_s: float) -> str:
        if key not in self._addresses:  # such as the successor of a coordinator
            raise ConnectionError(f"no launcher publishes {key!r}")
        return self._addresses[key]

    def peek(self, keys: list[str]) -> list[str]:
        return [self._addresses.get(key, "") for key in keys]

    def __getattr__(self, name: str) -> Any:
        return lambda *values, **more: None


def train_here(folder: Path, *, pipelines: int, task: dict[str, Any], stages: int = 1, **values: Any) -> None:
    """Train the tiny task with `pipelines` replicas of `stages` stages."""
    settings = tiny_settings(folder, **{"pipeline": "dp", "microbatches": None, **values})
    train_in_threads(settings, tiny_task(**task), pipelines=pipelines, stages=stages)


def train_in_threads(
    settings: Settings, task: Task, *, pipelines: int = 1, stages: int = 1, depths: tuple[int, ...] = ()
) -> None:
    """Train any task with the given settings, as `heturun --launcher threads` would."""
    torch.set_num_threads(1)
    layout = of_depths(depths) if depths else grid(stages, pipelines, cpu)
    size = layout.size
    server_transport = TcpCommunicator(server(0), KEY, timeout_s=WAIT_S)
    store = ShardStore()
    serve(server_transport, store)
    serve_slots(server_transport, store)
    rank_info = RankInfo(
        launcher="heturun", rank=0, size=size, local_rank=0, local_size=size, host="localhost",
        placement=layout, threads=True, servers=((SERVER, "localhost"),),
    )  # fmt: skip
    with (
        coordinator() as serving,
        mock.patch.dict("os.environ", HETURUN_KEY=KEY.hex()),
    ):
        launcher = FakeLauncher({"coordinator": serving.address, SERVER: server_transport.address})
        train(settings, task, World(rank_info, layout, timeout_s=WAIT_S, control=cast(LauncherConnection, launcher)))
    server_transport.close()


def task_for_threads(model, data, settings, **arguments):
    """Return the task of `fit` for `train_in_threads`, on any number of stages."""
    identity = SimpleNamespace(threads=True)
    world = SimpleNamespace(
        placement=grid(2, 1), device=torch.device("cpu"), identity=identity, pipeline=0, timeout_s=WAIT_S
    )
    return make_task(model, data, settings, world, **arguments)
