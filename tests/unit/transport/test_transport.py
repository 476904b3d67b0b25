"""One contract for every transport, run over threads, MPI and Gloo; the scenarios are in `transport_worker.py`.

`NcclTransport` runs here over Gloo groups; its streams, and the pinned copies of `StagedTransport`, are tested on the
simulated GPU.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from pipeline.errors import UserError
from pipeline.hetero.throttled_transport import ThrottledTransport
from pipeline.transport import resolve_backend
from pipeline.transport.host_staging import StagedTransport
from pipeline.transport.local import local_transports
from pipeline.transport.protocol import (
    HOST_CHANNELS,
    Layout,
    WorkerId,
    decode_layouts,
    dense,
    encode_layouts,
    layout_of,
)
from tests.conftest import thorough
from tests.helpers.scripts.transport_worker import HOSTS, OF_ONE_BACKEND, STAGES, TOGETHER, World, run_scenarios

ROOT = Path(__file__).resolve().parents[3]
LIMIT_S = 200  # a world takes about 10 s, but the machine may be loaded


def run_world(backend: str, folder: Path, *names: str) -> tuple[int, str]:
    """Run scenarios with one process per stage; return the exit status and the output."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    if backend == "mpi":
        return _run_mpi(folder, names, environment)
    command = [sys.executable, str(ROOT / "tests/helpers/scripts/transport_worker.py"), backend, str(folder), *names]
    workers = []
    for stage in range(STAGES):
        place = {"RANK": str(stage), "WORLD_SIZE": str(STAGES)}
        with open(folder / f"{stage}.log", "wb") as log:
            workers.append(subprocess.Popen(command, env=environment | place, stdout=log, stderr=log))
    statuses = _wait(workers)
    logs = "".join((folder / f"{stage}.log").read_text() for stage in range(STAGES))
    return max(map(abs, statuses)), logs


def _wait(workers: list[subprocess.Popen[bytes]]) -> list[int]:
    """Return the exit statuses; kill the remaining workers soon after the first failure, or at the deadline."""
    deadline = time.monotonic() + LIMIT_S
    while any(worker.poll() is None for worker in workers) and time.monotonic() < deadline:
        if any(worker.poll() for worker in workers):
            deadline = min(deadline, time.monotonic() + 25)
        time.sleep(0.02)
    for worker in workers:
        worker.kill()
    return [worker.wait() for worker in workers]


def _run_mpi(folder: Path, names: tuple[str, ...], environment: dict[str, str]) -> tuple[int, str]:
    mpirun = Path(sys.executable).parent / "mpirun"
    found = str(mpirun) if mpirun.exists() else shutil.which("mpirun")
    if found is None:
        pytest.skip("no mpirun beside this python or on PATH")
    pytest.importorskip("mpi4py")
    options = ["--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-np", str(STAGES)]
    worker = [
        sys.executable,
        "-m",
        "mpi4py",
        str(ROOT / "tests/helpers/scripts/transport_worker.py"),
        "mpi",
        str(folder),
        *names,
    ]
    done = subprocess.run([found, *options, *worker], env=environment, capture_output=True, text=True, timeout=LIMIT_S)
    return done.returncode, done.stdout + done.stderr


def run_threads(backend: str) -> list[dict[str, str]]:
    """Run all scenarios with the stages as threads of this process."""
    barrier = threading.Barrier(STAGES)
    shared = {}
    results: list[dict[str, str]] = [{} for _ in range(STAGES)]

    def make(stage: int, *, timeout_s: float = 30.0, oversubscribed: bool = True, stages_per_worker: int = 1) -> Any:
        if barrier.wait(LIMIT_S) == 0:
            shared["ends"] = local_transports(
                STAGES, pipeline=4, hosts=HOSTS, stages_per_worker=stages_per_worker, timeout_s=timeout_s
            )
        barrier.wait(LIMIT_S)
        end = shared["ends"][stage]
        barrier.wait(LIMIT_S)
        return end if backend == "local" else StagedTransport(end, torch.device("cpu"))

    def run(stage: int) -> None:
        world = World(stage, lambda **options: make(stage, **options), lambda: barrier.wait(LIMIT_S), time.thread_time)
        results[stage] = run_scenarios(world, TOGETHER)
        if len(results[stage]) < len(TOGETHER):
            barrier.abort()

    threads = [threading.Thread(target=run, args=(stage,)) for stage in range(STAGES)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(LIMIT_S)
    return results


def read_results(path: Path) -> dict[str, str]:
    return json.loads(path.read_text()) if path.exists() else {}


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A function from a backend to each stage's scenario results; each world is started once."""
    known: dict[str, list[dict[str, str]]] = {}

    def outcome(backend: str) -> list[dict[str, str]]:
        if backend not in known and backend in ("local", "staged"):
            known[backend] = run_threads(backend)
        elif backend not in known:
            folder = tmp_path_factory.mktemp(backend)
            own = [scenario for scenario, of in OF_ONE_BACKEND.items() if of == backend]
            status, printed = run_world(backend, folder, *TOGETHER, *own)
            known[backend] = [read_results(folder / f"{stage}.json") for stage in range(STAGES)]
            assert status == 0 or any(set(results.values()) - {"passed"} for results in known[backend]), printed
        return known[backend]

    return outcome


@pytest.mark.integration
@pytest.mark.forkable
@pytest.mark.parametrize("scenario", TOGETHER)
@pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("local", "staged", "mpi", "gloo")]
)
def test_contract(outcomes: Any, backend: str, scenario: str) -> None:
    results = outcomes(backend)
    failures = [
        f"{name}, stage {s}: {what}"
        for s, all_ in enumerate(results)
        for name, what in all_.items()
        if what != "passed"
    ]
    assert all(each.get(scenario) == "passed" for each in results), "\n".join(failures)


@pytest.mark.integration
@pytest.mark.parametrize(
    "scenario", [pytest.param(name, marks=pytest.mark.xdist_group(of)) for name, of in OF_ONE_BACKEND.items()]
)
def test_contract_of_one_backend(outcomes: Any, scenario: str) -> None:
    test_contract(outcomes, OF_ONE_BACKEND[scenario], scenario)


@thorough
@pytest.mark.integration
def test_killed_peer_is_detected_immediately_over_gloo(tmp_path: Path) -> None:
    run_world("gloo", tmp_path, "a_killed_peer_is_missed")
    assert json.loads((tmp_path / "0.json").read_text()) == {"a_killed_peer_is_missed": "passed"}


@thorough
@pytest.mark.integration
def test_a_killed_peer_ends_an_mpi_world(tmp_path: Path) -> None:
    status, printed = run_world("mpi", tmp_path, "a_killed_peer_is_missed")
    assert status != 0, printed
    assert not (tmp_path / "0.json").exists(), "the other stage came to its own deadline"


@pytest.mark.integration
def test_importing_the_package_loads_no_mpi() -> None:
    code = "import sys, pipeline.transport; assert not [m for m in sys.modules if 'mpi4py' in m]"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, timeout=LIMIT_S)


# --- layouts and messages


def test_layout_encoding_round_trips() -> None:
    tensors = [
        torch.empty(()),
        torch.empty(0, 3, dtype=torch.bfloat16),
        torch.empty(2, 3, 4, 5, dtype=torch.bool).to(memory_format=torch.channels_last),
    ]
    layouts = tuple(layout_of(tensor) for tensor in tensors)
    assert decode_layouts(encode_layouts(layouts)) == layouts
    assert decode_layouts(encode_layouts(())) == ()


def test_unsupported_dtype_is_named_in_the_error() -> None:
    with pytest.raises(ValueError, match=r"cannot send a torch.complex64 tensor"):
        encode_layouts((Layout(torch.complex64, torch.Size([2]), (1,)),))


def test_dense_copies_only_non_dense_tensors() -> None:
    plain = torch.empty(2, 3, 4, 4)
    last = torch.empty(2, 3, 4, 4).to(memory_format=torch.channels_last)
    assert dense(plain) is plain and dense(last) is last
    assert dense(plain[:, :2]).is_contiguous()
    assert dense(torch.zeros(()).expand(5)).stride() == (1,)


def test_timeout_message_names_the_stage_without_hosts() -> None:
    assert str(WorkerId(1).lost(0, "A", 3, 5.0)) == "stage 1 of pipeline 0 waited 5 s for activation 3 from stage 0"


# --- backend selection


@pytest.mark.parametrize(
    ("backend", "device", "mpi", "uses_nccl", "chosen"),
    [
        ("auto", "cpu", True, False, "mpi"),
        ("auto", "cpu", False, False, "gloo"),
        ("auto", "cuda", True, True, "nccl"),
        ("auto", "cuda", True, False, "mpi"),
        ("auto", "cuda", False, False, "gloo"),
        ("gloo", "cuda", True, True, "gloo"),
        ("mpi", "cpu", True, False, "mpi"),
        ("nccl", "cuda", False, True, "nccl"),
    ],
)
def test_auto_selects_the_fastest_available_backend(
    backend: str, device: str, mpi: bool, uses_nccl: bool, chosen: str
) -> None:
    assert resolve_backend(backend, fake_world(device, mpi=mpi, uses_nccl=uses_nccl)) == chosen


@pytest.mark.parametrize(
    ("backend", "device", "message"),
    [
        ("nccl", "cpu", "--backend nccl needs a GPU for every rank; .* choose mpi or gloo"),
        ("nccl", "cuda", "--backend nccl needs a separate GPU for every rank; choose mpi or gloo"),
        ("mpi", "cpu", "--backend mpi needs an MPI world; .* --launcher mpi, or choose gloo"),
    ],
)
def test_a_backend_that_cannot_work_is_refused_with_a_remedy(backend: str, device: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        resolve_backend(backend, fake_world(device, mpi=False, uses_nccl=False))


def test_nccl_is_refused_under_the_relay() -> None:
    with pytest.raises(UserError, match="--backend nccl cannot cross hosts under --relay; remove it"):
        resolve_backend("nccl", fake_world("cuda", mpi=False, uses_nccl=False, uses_relay=True))


def fake_world(device: str, *, mpi: bool, uses_nccl: bool, uses_relay: bool = False) -> Any:
    return SimpleNamespace(
        device=torch.device(device), mpi=mpi, uses_nccl=uses_nccl, uses_relay=uses_relay, mixes_vendors=False
    )


# --- host staging of device tensors


class FakeEvent:
    """A fake CUDA event whose completion the test controls."""

    def __init__(self) -> None:
        self.copied = False

    def query(self) -> bool:
        return self.copied

    def synchronize(self) -> None:
        self.copied = True


class ManualStagedTransport(StagedTransport):
    """A staged transport whose device-to-host copies finish when their entry in `events` does."""

    def __init__(self, inner: Any) -> None:
        super().__init__(inner, torch.device("cpu"))
        self.events: list[FakeEvent] = []

    def _to_host(self, tensors: Any) -> Any:
        self.events.append(FakeEvent())
        return tensors, self.events[-1]


def test_staged_sends_go_out_in_order_once_copied_and_before_any_wait() -> None:
    here, there = local_transports(2, timeout_s=5.0)
    staged = ManualStagedTransport(here)
    for microbatch in range(3):
        staged.send(1, "A", microbatch, (torch.tensor([float(microbatch)]),))
    assert staged.bytes_sent == 0
    staged.events[1].copied = staged.events[2].copied = True
    staged.post(1, "G", 0)
    assert staged.bytes_sent == 0, "message 1 left before message 0"
    there.send(0, "G", 0, (torch.ones(2),))
    threading.Timer(0.05, staged.events[0].synchronize).start()
    staged.recv(1, "G", 0)
    assert staged.bytes_sent == 12
    assert [float(there.recv(0, "A", microbatch)[0]) for microbatch in range(3)] == [0.0, 1.0, 2.0]


def test_a_staged_send_leaves_when_its_copy_is_done_without_another_call() -> None:
    here, there = local_transports(2, timeout_s=5.0)
    staged = ManualStagedTransport(here)
    limited = ThrottledTransport(staged, stage=0, limits={(1, 0): 1e9})
    limited.send(1, "A", 0, (torch.ones(2),))
    assert limited.bytes_sent == 0, "it is still being copied"
    staged.events[0].copied = True
    assert torch.equal(there.recv(0, "A", 0)[0], torch.ones(2))


@pytest.mark.parametrize("channel", sorted(HOST_CHANNELS))
def test_host_channels_bypass_the_device(channel: str) -> None:
    here, there = local_transports(2, timeout_s=5.0)
    staged = ManualStagedTransport(here)
    limits = {(0, 1): 1e9}
    limited = ThrottledTransport(
        staged, stage=0, limits=limits, device=torch.device("meta")
    )  # meta tensors hold no data
    limited.send(1, channel, 0, (torch.ones(2),))
    assert not staged.events, "a copy from the device was made and waited for"
    (received,) = ThrottledTransport(there, stage=1, limits=limits).recv(0, channel, 0)
    assert torch.equal(received, torch.ones(2))
