"""Running a function in fresh processes that have the simulated GPU."""

import atexit
import contextlib
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.plugins.integration_marker import record_launch
from tests.helpers.ports import free_port
from tests.simulated_gpu.faults import ROOT, Counters
from tests.simulated_gpu.fork_server import Request
from tests.simulated_gpu.machine import DEFAULT, Machine
from tests.simulated_gpu.support import require_support

# What most ranks import, some of it only while they train. These imports take longer than the jobs.
PRELOAD = (
    "pipeline.api.fit",
    "pipeline.checkpointing.dcp",
    "pipeline.datasets.synthetic",
    "torch.utils.tensorboard",
    "torch._dynamo",
    "torchvision",
    "train_resnet",
)
_servers: dict[str, subprocess.Popen[bytes]] = {}  # by `server_env`; shared by the tests of this process


class RankFailed(AssertionError):
    """A rank raised, exited with an error, hung or left a fault behind."""


@dataclass(frozen=True)
class Outcome:
    """How one rank ended.

    Attributes:
        status: its exit status; None if it was still running and was killed.
        value: what the function returned. error: "Type: message" of what it raised.
    """

    status: int | None
    value: Any
    error: str | None
    output: str
    counters: Counters

    @property
    def ok(self) -> bool:
        return self.status == 0 and not self.counters.faults


def run(function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """`function(*args)` from one fresh process; the options are those of `launch`. Raises `RankFailed`."""
    return run_ranks(1, function, *args, **options)[0]


def run_ranks(ranks: int, function: Callable[..., Any], *args: Any, **options: Any) -> list[Any]:
    """`function(*args)` from each rank; the options are those of `launch`. Raises `RankFailed`."""
    outcomes = launch(ranks, function, *args, stop_on_failure=True, **options)
    if not all(outcome.ok for outcome in outcomes):
        raise RankFailed(
            "\n".join(
                f"--- rank {rank}, status {each.status}\n{each.output}" + "\n".join(each.counters.faults)
                for rank, each in enumerate(outcomes)
            )
        )
    return [outcome.value for outcome in outcomes]


def launch(
    ranks: int,
    function: Callable[..., Any],
    *args: Any,
    machine: Machine | None = DEFAULT,
    env: Mapping[str, str] | None = None,
    timeout_s: float = 120.0,
    stop_on_failure: bool = False,
    preload: tuple[str, ...] = (),
    server_env: Mapping[str, str] | None = None,
) -> list[Outcome]:
    """Call a module-level function on `ranks` fresh processes with torchrun's variables, and report how each ended.

    Args:
        machine: None runs without the simulated GPU.
        stop_on_failure: kill the other ranks soon after one has failed.
        preload: modules to import once before forking, and not in every rank; so are `PRELOAD` and the function's.
        server_env: variables that must be set before those imports.
    """
    require_support()
    record_launch("forked ranks with the simulated GPU")
    shared = clean_environment(WORLD_SIZE=str(ranks), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
    environments = [{**shared, "RANK": str(rank), **(env or {})} for rank in range(ranks)]
    call = pickle.dumps((function, args))
    preload = (*PRELOAD, *preload, function.__module__)
    with tempfile.TemporaryDirectory() as name:
        request = Request(call, environments, machine, Path(name), sys.path, timeout_s, stop_on_failure, preload)
        statuses = _ask_server(request, server_env or {})
        return [_outcome(request.folder, rank, status) for rank, status in enumerate(statuses)]


def _outcome(folder: Path, rank: int, status: int | None) -> Outcome:
    result = folder / f"{rank}.result"
    value, error, counters = pickle.loads(result.read_bytes()) if result.exists() else (None, None, Counters())
    output = (folder / f"{rank}.log").read_text(errors="replace")
    return Outcome(status, value and pickle.loads(value), error, output, counters)


def _ask_server(request: Request, server_env: Mapping[str, str]) -> list[int | None]:
    key = repr(server_env)
    if key not in _servers:
        command = [sys.executable, "-u", "-c", "from tests.simulated_gpu.fork_server import serve; serve()"]
        environment = clean_environment(OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")  # real GPUs stay untouched
        pipe = subprocess.PIPE
        _servers[key] = subprocess.Popen(command, stdin=pipe, stdout=pipe, cwd=ROOT, env={**environment, **server_env})
    server = _servers[key]
    try:
        pickle.dump(request, server.stdin)
        server.stdin.flush()
        return pickle.load(server.stdout)
    except BaseException:  # its answer must not reach the next test
        stop_server()
        raise


@atexit.register
def stop_server() -> None:
    """End each server's input; it exits once it has ended the ranks of its last request."""
    while _servers:
        _, server = _servers.popitem()
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            server.stdin.close()
            server.wait(5)
