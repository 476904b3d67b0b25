"""Run programs plainly and in stages, in forked processes, and compare the results.

A process runs its part of a whole batch of programs, one after another, since forking it costs more than a program.
Each program has connections and patches of its own, and starts from the same state of torch.
"""

import faulthandler
import gc
import os
import random
import signal
import sys
import traceback
import warnings
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.hooks import RemovableHandle
from transformers import GenerationMixin

from pipeline.cluster.secure import channel
from pipeline.core import patches
from pipeline.errors import PeerLost, UserError
from pipeline.split import refusal
from pipeline.split.lines import accept_stages, dial_program
from pipeline.split.link import Link
from pipeline.split.program import Program, receive_and_serve
from pipeline.transport.protocol import WorkerId
from pipeline.transport.torch_dist import TorchTransport
from pipeline.unchanged.mapped_loading import moves
from tests.simulated_gpu import Machine, counters

TIMEOUT_S = int(os.environ.get("SPLIT_TIMEOUT", "300"))
BATCH = 20  # programs
OLDER_KERNELS = {"ATEN_CPU_CAPABILITY": "avx2", "ONEDNN_MAX_CPU_ISA": "AVX2", "MKL_ENABLE_INSTRUCTIONS": "AVX2"}
KEY = os.urandom(32)
AT_ONCE = len(os.sched_getaffinity(0)) + 1  # batches; the stages of one mostly take turns


class _Served(BaseException):
    """Ends a serving stage's run of a program."""


def verdicts(programs: dict, folder: Path) -> Iterator[tuple[str, str]]:
    """Yield each program's name, with "" if it does in stages what it does in one process or is rightly refused."""
    waiting = deque(_batches(programs))
    running = deque()
    while waiting or running:
        while waiting and len(running) < AT_ONCE:
            batch = waiting.popleft()
            running.append((batch, _start({folder / name: program for name, program in batch.items()})))
        batch, processes = running.popleft()
        for process in processes:
            os.waitpid(process, 0)
        for name, program in batch.items():
            yield name, _verdict(program, folder / name)


def _stages(program) -> int:
    return 2 if program.partition is None else program.partition.count(",") + 1


def _batches(programs: dict) -> list[dict]:
    kinds = defaultdict(list)
    for name, program in programs.items():
        kinds[name if program.alone else (program.gpu, _stages(program))].append((name, program))
    batches = [dict(items[start : start + BATCH]) for items in kinds.values() for start in range(0, len(items), BATCH)]
    return sorted(batches, key=len, reverse=True)


def _start(batch: dict[Path, object]) -> list[int]:
    """Start the processes that run these programs, each in its folder."""
    first = next(iter(batch.values()))
    stages = _stages(first)
    earlier = {
        folder: program.before_resuming() for folder, program in batch.items() if program.resume == "at the start"
    }
    if earlier:
        os.waitpid(_fork(earlier, "before", _run_plainly, gpu=first.gpu), 0)
    processes = [
        _fork(batch, f"stage {stage}", partial(_run_stage, stage, stages), gpu=first.gpu, seed=stages - 1 - stage)
        for stage in range(stages)
    ]
    compared = {folder: program for folder, program in batch.items() if program.refusal is None}
    if compared:
        processes.append(_fork(compared, "plain", _run_plainly, gpu=first.gpu))
    return processes


def _verdict(program, folder: Path) -> str:
    actual = _outcome(folder / f"stage {_stages(program) - 1}")
    if program.refusal is not None:
        is_refused = program.refusal in actual.get("refusal", "")
        return "" if is_refused else f"expected the refusal {program.refusal!r}, got {actual!r:.3000}"
    expected = _outcome(folder / "plain")
    if "result" not in expected:
        return f"the plain program fails: {expected['error']}"
    if "result" not in actual:
        return actual["error"]
    return _difference(expected["result"], actual["result"], program.tolerance, "result")


def _run_plainly(program, folder: Path):
    return program(folder)


class _Peers:
    """The stages of one program, which meet through a file."""

    host = "here"

    def __init__(self, stage: int, stages: int, folder: Path):
        self._stage = stage
        self._stages = stages
        self.store = dist.FileStore(str(folder / "store"), stages)
        self.store.set_timeout(timedelta(seconds=TIMEOUT_S))
        self.is_program = stage == stages - 1
        self.has_lines = self.has_repeated = False

    def open_lines(self):
        self.has_lines = True
        listener = channel.listen(local_only=True)
        self.store.set("program", channel.join_address(*listener.getsockname()))
        return accept_stages(listener, KEY, self._stages - 1, timeout_s=TIMEOUT_S)

    def typed_answers(self):
        self.has_repeated = True
        return []

    def connect(self) -> Link:
        stage = self._stage
        group = dist.ProcessGroupGloo(self.store, stage, self._stages, timedelta(seconds=TIMEOUT_S))
        return Link(TorchTransport(group, who=WorkerId(stage), timeout_s=TIMEOUT_S), stage, ["here"] * self._stages)


def _run_stage(stage: int, stages: int, program, folder: Path):
    peers = _Peers(stage, stages, folder.parent)

    def leave(link: Link):
        link.flush()
        link.close()
        raise _Served

    if stage < stages - 1:
        os.environ["SERVING"] = "1"
        if "SPLIT_OLDER_KERNELS" in os.environ:
            os.environ.update(OLDER_KERNELS)
        address = peers.store.get("program").decode()
        if not address:
            raise _Served
        with closing(dial_program(address, KEY, stage, "here", timeout_s=TIMEOUT_S)) as line:
            receive_and_serve(line, peers, leave)
        _reset(stages - 1 - stage)  # as a new process would start
    else:
        # Half of the programs count as scripts, whose code is sent; the others' is imported.
        sys.modules[__package__].__spec__._initializing = zlib.crc32(folder.parent.name.encode()) % 2 == 1
    if program.gpu:
        moves.LARGE_MODULE_BYTES = 4000
        moves.defer_moves_for_split()
    running = Program(peers, leave, program.partition)
    generate = running.without_cache(GenerationMixin.generate)
    try:
        with patches.GENERATION_WITHOUT_CACHE.applied(GenerationMixin, generate=generate), running.patched():
            try:
                result = program(folder)
            except BaseException as error:
                running.explain(error)
                raise
            torch.save(result, folder / "result.pt")  # while the stages still serve
            running.finish()
    finally:
        if peers.is_program and not peers.has_lines:
            peers.store.set("program", "")
    output = "".join(path.read_text() for path in sorted(folder.parent.glob("stage */output.txt")))
    assert len(running.drivers) == program.models, f"{len(running.drivers)} models were cut: {output}"
    assert peers.has_repeated == program.repeats, f"repeated start: {peers.has_repeated}: {output}"
    assert ("runs in the script's process" in output) == program.calls_locally, output
    assert output.count("cannot always check the stages") == bool(program.says), output
    assert "may be rounding differences" not in output, output
    assert program.says in output, output
    return torch.load(folder / "result.pt", weights_only=False)


def _fork(batch: dict[Path, object], role: str, run: Callable, *, gpu: bool, seed: int = 0) -> int:
    """Start a process that runs each program with generators in this state, which stands for chance."""
    if process := os.fork():
        return process
    try:
        faulthandler.enable(2)
        faulthandler.register(signal.SIGALRM, 2, chain=True)
        warnings.simplefilter("ignore")
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        if gpu:
            Machine(gpus=1).install()
            torch.cuda._initialized = True  # or a checkpoint would recompute with other dropout masks
        for folder, program in batch.items():
            _reset(seed)
            _write_outcome(partial(run, program, folder / role), folder / role)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def _reset(seed: int) -> None:
    signal.alarm(TIMEOUT_S)
    refusal._failures.clear()
    counters.faults.clear()
    gc.collect()
    RemovableHandle.next_id = 1_000_000
    torch.set_default_dtype(torch.float32)
    torch.manual_seed(seed)
    random.seed(seed)


def _write_outcome(run: Callable, folder: Path) -> None:
    folder.mkdir(parents=True)
    with open(folder / "output.txt", "w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    try:
        outcome = {"result": run()}
        assert not counters.faults, counters.faults
    except _Served:
        return
    except (UserError, PeerLost) as error:
        outcome = {"refusal": str(error), "error": traceback.format_exc()}
    except Exception:
        outcome = {"error": traceback.format_exc()}
    torch.save(outcome, folder / "outcome.pt")


def _outcome(folder: Path) -> dict:
    if not folder.exists():
        return {"error": f"{folder.name} has crashed or hung in an earlier program"}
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
