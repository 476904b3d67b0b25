"""A process that imports torch and the product once, and forks a fresh child for every rank that a test asks for."""

import contextlib
import faulthandler
import gc
import importlib
import os
import pickle
import signal
import sys
import time
import traceback
from pathlib import Path
from typing import NamedTuple

from tests.simulated_gpu.faults import counters
from tests.simulated_gpu.machine import Machine

GRACE_S = 2.0  # for the other ranks to end by themselves after one has failed


class Request(NamedTuple):
    """Run the pickled `(function, args)` once per environment. Rank R leaves R.log and R.result in `folder`."""

    call: bytes
    environments: list[dict[str, str]]
    machine: Machine | None
    folder: Path
    path: list[str]
    timeout_s: float
    stop_on_failure: bool
    preload: tuple[str, ...]


def serve() -> None:
    """Answer each request on standard input with the exit statuses of its ranks."""
    importlib.import_module("tests.simulated_gpu.patches")
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    while sys.stdin.buffer.peek(1):
        request = pickle.load(sys.stdin.buffer)
        sys.path[:] = request.path
        for module in request.preload:
            importlib.import_module(module)
        gc.freeze()
        pids = []
        for rank in range(len(request.environments)):
            if (pid := os.fork()) == 0:
                try:
                    answers.close()
                    os._exit(_run_rank(request, rank))
                finally:
                    os._exit(1)
            pids.append(pid)
        pickle.dump(_wait(pids, request), answers)
        answers.flush()


def skip_reports() -> None:
    """Drawing the final report takes longer than these jobs train."""
    importlib.import_module("pipeline.train.run").write_reports = lambda *_, **__: None


def _run_rank(request: Request, rank: int) -> int:
    os.setsid()  # as a worker of heturun, and with the same share of the cores
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    log = os.open(request.folder / f"{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.environ.clear()
    os.environ.update(request.environments[rank])
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR2)
    status = 0
    value = None
    error = None
    try:
        if request.machine is not None:
            request.machine.install()
        skip_reports()
        function, args = pickle.loads(request.call)
        value = pickle.dumps(function(*args))
    except SystemExit as stop:
        status = stop.code if isinstance(stop.code, int) else int(stop.code is not None)
    except BaseException as raised:
        traceback.print_exc()
        status = 1
        error = f"{type(raised).__name__}: {raised}"
    (request.folder / f"{rank}.result").write_bytes(pickle.dumps((value, error, counters)))
    sys.stdout.flush()
    sys.stderr.flush()
    return status


def _wait(pids: list[int], request: Request) -> list[int | None]:
    """The exit status of each child; None for one that had to be killed, after it has logged its stacks."""
    statuses: dict[int, int] = {}
    deadline = time.monotonic() + request.timeout_s
    while len(statuses) < len(pids) and time.monotonic() < deadline:
        time.sleep(0.01)
        for pid in set(pids) - set(statuses):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                statuses[pid] = os.waitstatus_to_exitcode(status)
                if status and request.stop_on_failure:
                    deadline = min(deadline, time.monotonic() + GRACE_S)
    running = set(pids) - set(statuses)
    for pid in running:
        os.kill(pid, signal.SIGUSR2)
    time.sleep(0.3 if running else 0)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)  # with the coordinators and loaders that a rank has started
    for pid in running:
        os.waitpid(pid, 0)
    return [statuses.get(pid) for pid in pids]
