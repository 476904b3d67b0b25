"""Run a program plainly and in stages, each time in forked processes, and compare the results."""

from __future__ import annotations

import faulthandler
import os
import random
import signal
import sys
import traceback
import warnings
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from pipeline.api.mapped_loading import moves
from pipeline.errors import PeerLost, UserError
from pipeline.split.link import Link
from pipeline.split.program import Program
from pipeline.transport.protocol import WorkerId
from pipeline.transport.torch_dist import TorchTransport
from tests.simulated_gpu import Machine, counters

TIMEOUT_S = int(os.environ.get("SPLIT_TIMEOUT", "120"))


def verdict(program, folder: Path) -> str:
    """Return "" if a program does in stages what it does in one process, or is refused as it should be."""
    refusal = getattr(program, "refusal", None)
    if program.resume == "at the start":
        _wait(_fork(program, folder / "before", partial(program.before_resuming(), folder / "before")))
    stages = 2 if program.partition is None else program.partition.count(",") + 1
    processes = [
        _fork(
            program, folder / f"stage {stage}", partial(_run_stage, program, folder, stage, stages), stages - 1 - stage
        )
        for stage in range(stages)
    ]
    if refusal is None:
        processes.append(_fork(program, folder / "plain", partial(program, folder / "plain")))
    _wait(*processes)
    actual = _outcome(folder / f"stage {stages - 1}")
    if refusal is not None:
        return "" if refusal in actual.get("refusal", "") else f"expected the refusal {refusal!r}, got {actual!r:.3000}"
    expected = _outcome(folder / "plain")
    if "result" not in expected:
        return f"the plain program fails: {expected['error']}"
    if "result" not in actual:
        return actual.get("refusal") or actual["error"]
    return _difference(expected["result"], actual["result"], program.tolerance, "result")


def _run_stage(program, folder: Path, stage: int, stages: int):
    def connect() -> Link:
        store = dist.FileStore(str(folder / "store"), stages)
        group = dist.ProcessGroupGloo(store, stage, stages, timedelta(seconds=TIMEOUT_S))
        return Link(TorchTransport(group, who=WorkerId(stage), timeout_s=TIMEOUT_S), stage, ["here"] * stages)

    def leave(link: Link):
        link.flush()
        os._exit(0)

    if stage < stages - 1:
        os.environ["SERVING"] = "1"
    if program.gpu:
        moves.LARGE_MODULE_BYTES = 4000
        moves.defer_moves_for_split()
    running = Program(connect, leave, program.partition)
    if (generation := sys.modules.get("transformers.generation.utils")) is not None:
        generation.GenerationMixin.generate = running.without_cache(generation.GenerationMixin.generate)
    with running.patched():
        result = program(folder / f"stage {stage}")
        torch.save(result, folder / "result.pt")  # while the stages still serve
        running.finish()
    assert running.model is not None, "nothing was split"
    return torch.load(folder / "result.pt", weights_only=False)


def _fork(program, folder: Path, run: Callable, seed: int = 0) -> int:
    """Start a process with generators in this state, which stands for chance, and write its outcome to `folder`."""
    folder.mkdir(parents=True)
    if process := os.fork():
        return process
    try:
        with open(folder / "output.txt", "w") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        faulthandler.enable(2)
        faulthandler.register(signal.SIGALRM, 2, chain=True)
        signal.alarm(TIMEOUT_S)
        warnings.simplefilter("ignore")
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        if program.gpu:
            Machine(gpus=1).install()
            torch.cuda._initialized = True  # or a checkpoint would recompute with other dropout masks
        torch.manual_seed(seed)
        random.seed(seed)
        try:
            outcome = {"result": run()}
            assert not counters.faults, counters.faults
        except (UserError, PeerLost) as error:
            outcome = {"refusal": str(error), "error": traceback.format_exc()}
        except Exception:
            outcome = {"error": traceback.format_exc()}
        torch.save(outcome, folder / "outcome.pt")
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def _wait(*processes: int) -> None:
    for process in processes:
        os.waitpid(process, 0)


def _outcome(folder: Path) -> dict:
    if not (folder / "outcome.pt").exists():
        return {"error": f"{folder.name} has crashed or hung: {(folder / 'output.txt').read_text()[-3000:]}"}
    return torch.load(folder / "outcome.pt", weights_only=False)


def _difference(expected, actual, tolerance: float, where: str) -> str:
    if isinstance(expected, dict | list | tuple):
        if not isinstance(expected, dict):
            expected = dict(enumerate(expected))
            actual = dict(enumerate(actual))
        if expected.keys() != actual.keys():
            return f"{where} has the keys {list(actual)}, not {list(expected)}"
        differences = (_difference(expected[key], actual[key], tolerance, f"{where}[{key!r}]") for key in expected)
        return next(filter(None, differences), "")
    if not isinstance(expected, torch.Tensor | float):
        return "" if expected == actual else f"{where} is {actual!r}, not {expected!r}"
    try:
        torch.testing.assert_close(actual, expected, rtol=tolerance, atol=tolerance, equal_nan=True)
    except AssertionError as error:
        return f"{where}: {' '.join(str(error).split())}"
    return ""
