"""Run a function on the ranks of a job: forks of this process, with torchrun's variables for the loopback address."""

import atexit
import contextlib
import faulthandler
import gc
import importlib
import multiprocessing
import os
import secrets
import sys
import time
import traceback
from multiprocessing.connection import wait
from pathlib import Path

import torch

from pipeline.cluster.exit_handler import is_secondary
from pipeline.errors import UserError
from tests.helpers.ports import free_port

FORK = multiprocessing.get_context("fork")
TIME_LIMIT_S = 300
AFTER_FAILURE_S = 2  # for the other ranks to report their errors


class Failure(Exception):
    """A job has no results."""

    def __init__(self, verdict, detail):
        super().__init__(verdict, detail)
        self.verdict = verdict
        self.detail = detail


def launch(name, function, size=1):
    """Return what `function` returns on each of `size` ranks. Their output goes to NAME-RANK.log.

    Raises:
        Failure: a rank has raised an error, died or hung.
    """
    gc.freeze()  # a rank's collections would otherwise copy all memory
    processes = []
    for rank, environment in enumerate(_environments(size, port=free_port())):
        process = FORK.Process(target=_run_rank, args=(f"{name}-{rank}", function, environment))
        process.start()
        processes.append(process)
    statuses = _join(processes)

    reports = [torch.load(path, weights_only=False) for path in sorted(Path().glob(f"{name}-*.pt"))]
    for report in reports:
        _import_for_later_ranks(report["imported"])
    failed = [report for report in reports if "failure" in report]
    if failed:
        raise min(failed, key=lambda report: report["is secondary"])["failure"]
    if any(statuses):
        raise Failure("crashed", f"{name}: the ranks' exit statuses are {statuses}")
    if None in statuses:
        raise Failure("hung", f"{name}: the logs have the ranks' stacks")
    return [report["result"] for report in reports]


def _environments(size, port):
    if size == 1:
        return [{}]
    shared = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "WORLD_SIZE": str(size),
        "LOCAL_WORLD_SIZE": str(size),
        "HETURUN_KEY": secrets.token_hex(32),
    }
    return [shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(size)]


def _join(processes):
    """Return the exit statuses, with None for a process that had to be killed."""
    deadline = time.monotonic() + TIME_LIMIT_S
    running = {process.sentinel: process for process in processes}
    try:
        while running and time.monotonic() < deadline:
            for sentinel in wait(list(running), deadline - time.monotonic()):
                process = running.pop(sentinel)
                process.join()
                if process.exitcode:
                    deadline = min(deadline, time.monotonic() + AFTER_FAILURE_S)
        return [process.exitcode for process in processes]
    finally:
        for process in running.values():
            process.kill()
            process.join()


def _run_rank(name, function, environment):
    """Run in the forked process, and leave a report in NAME.pt."""
    os.setsid()  # for a worker's share of a busy machine; see tests/helpers/plugins/cpu_shares.py
    inherited_modules = set(sys.modules)
    with open(f"{name}.log", "w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    faulthandler.enable()
    faulthandler.dump_traceback_later(TIME_LIMIT_S - 5)
    os.environ.update(environment)
    atexit._clear()  # the parent's
    os.environ["HETURUN_NO_PLOTS"] = "1"  # they would take a third of the time
    try:
        report = {"result": function()}
        atexit._run_exitfuncs()
    except BaseException as error:
        traceback.print_exc()
        verdict = "refused" if isinstance(error, UserError) else "crashed"
        detail = f"{type(error).__name__}: {' '.join(str(error).split()):.400} ({name}.log)"
        report = {"failure": Failure(verdict, detail), "is secondary": is_secondary(error)}
    report["imported"] = [module for module in list(sys.modules) if module not in inherited_modules]
    torch.save(report, f"{name}.part")
    os.rename(f"{name}.part", f"{name}.pt")
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(int("failure" in report))


def _import_for_later_ranks(modules):
    for module in modules:
        if module.startswith("mpi4py"):  # importing it starts MPI
            continue
        with contextlib.suppress(ImportError):  # some entries of sys.modules are made at run time
            importlib.import_module(module)
