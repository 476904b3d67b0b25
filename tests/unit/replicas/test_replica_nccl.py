"""`--replica-transport nccl` between real processes: with Gloo in NCCL's place, and on the simulated GPU."""

import os
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.overrides import TorchFunctionMode

from pipeline.errors import GroupBroken
from pipeline.replicas.nccl.carrier import NcclCarrier, _mean_into
from pipeline.replicas.nccl.pair import WATCHDOG_OFF, TorchPair, nccl_backend
from pipeline.replicas.p2p.tcp import TcpCommunicator
from tests import simulated_gpu
from tests.conftest import thorough

ALL = (0, 1, 2)
GENERATIONS = dict.fromkeys(ALL, 0)
STRICT = simulated_gpu.Machine(serial_nccl=True)
both_backends = pytest.mark.parametrize("gpu", [False, True], ids=["gloo", "simulated-gpu"])


class Replica:
    """One of three processes. `before_swap` runs before each transfer and may return a fake work handle."""

    def __init__(self, folder, gpu, *, unusable="", timeout_s=60.0):
        self.rank = int(os.environ["RANK"])
        self.gpu = gpu
        self.timeout_s = timeout_s
        self.device = torch.device("cuda", self.rank) if gpu else torch.device("cpu")
        if gpu:
            torch.cuda.set_device(self.device)  # as a worker does
        self.p2p = TcpCommunicator(self.rank, b"0123456789abcdef", timeout_s=timeout_s)
        self.store = dist.FileStore(str(folder / "store"), -1)
        self.store.set(str(self.rank), self.p2p.address)
        self.peers = {rank: self.store.get(str(rank)).decode() for rank in ALL}
        self.p2p.set_peers(self.peers, GENERATIONS, 0)
        self.reports = []
        self.backends = []
        self.aborts = 0
        self.swaps = 0
        self.before_swap = lambda rank: None
        self.carrier = NcclCarrier(self.p2p, self.device, self._pair, report=self.reports.append, unusable=unusable)

    def backend(self, store, rank, timeout_s):
        made = nccl_backend(store, rank, 60) if self.gpu else dist.ProcessGroupGloo(store, rank, 2, timedelta(hours=1))
        self.backends.append(made)  # Gloo cannot abort, and its destructor would wait for pending work
        return made

    def _pair(self, rank):
        replica = self

        class Observed(TorchPair):
            def swap(self, outgoing, incoming):
                if not self._connected:
                    return super().swap(outgoing, incoming)
                replica.swaps += 1
                return replica.before_swap(rank) or super().swap(outgoing, incoming)

            def begin_abort(self):
                replica.aborts += 1
                super().begin_abort()

        return Observed(self.backend, rank, self.device, 60.0)

    def average(self, members, round, generations=GENERATIONS):
        x = weights(self.rank).to(self.device)
        mean = self.carrier.average(x, members, round, generations=generations)
        assert mean.device == self.device and torch.equal(mean.cpu(), plain_mean(members))

    def barrier(self, name, members=ALL):
        self.store.set(f"{name}/{self.rank}", "")
        self.store.wait([f"{name}/{rank}" for rank in members])


def weights(rank, count=30_001, dtype=torch.float32):
    return torch.randn(count, generator=torch.Generator().manual_seed(rank)).to(dtype)


def plain_mean(members, count=30_001, dtype=torch.float32):
    return (sum(weights(rank, count, dtype).float() for rank in members) / len(members)).to(dtype)


def run(function, tmp_path, gpu, *more):
    return simulated_gpu.run_ranks(3, function, tmp_path, gpu, *more, machine=STRICT if gpu else None)


def pcie_bytes():
    return sum(simulated_gpu.counters.pcie.values())


def _rounds_of_every_group(folder, gpu):
    replica = Replica(folder, gpu)
    round = 0
    for members in ((0, 2), ALL, (1, 2), (0, 1)):
        for count, dtype in ((30_001, torch.float32), (2, torch.float32), (1001, torch.bfloat16)):
            round += 2
            if replica.rank in members:
                x = weights(replica.rank, count, dtype).to(replica.device)
                before = pcie_bytes()
                swaps = replica.swaps
                mean = replica.carrier.average(x, members, round, generations=GENERATIONS)
                assert pcie_bytes() == before and replica.swaps > swaps
                over_tcp = replica.p2p.average(x, members, round + 1, generations=GENERATIONS)
                assert pcie_bytes() > before or not gpu
                assert torch.equal(mean.cpu(), over_tcp.cpu())
                assert torch.equal(mean.cpu(), plain_mean(members, count, dtype))
                assert torch.equal(x.cpu(), weights(replica.rank, count, dtype))
    _exchange_payloads(replica)
    replica.barrier("end")
    return len(replica.backends), replica.aborts, replica.reports


def payload(sender, receiver, device):
    """Return no tensor from 2 to 0, one from 0, and otherwise several, one of which is on the host."""
    if (sender, receiver) == (2, 0):
        return ()
    tensors = (weights(sender + 10 * receiver, 7).to(device),)
    more = torch.tensor([sender, receiver]), torch.arange(15, dtype=torch.int8).view(3, 5).to(device).t()
    return tensors if sender == 0 else (more[1], more[0], *tensors)


def _exchange_payloads(replica, *, on_device=(0, 1, 2)):
    me = replica.rank
    device = replica.device
    given = {peer: payload(me, peer, device) for peer in ALL if peer != me}
    received = replica.carrier.exchange(given, "gossip", 100, generations=GENERATIONS)
    for peer in given:
        for got, expected in zip(received[peer], payload(peer, me, device), strict=True):
            assert got.dtype == expected.dtype and torch.equal(got.cpu(), expected.cpu())
            assert got.device == expected.device or not {me, peer} <= set(on_device)


@pytest.mark.integration
@both_backends
def test_rounds_equal_tcp_bit_for_bit_and_stay_on_the_device(tmp_path, gpu):
    assert run(_rounds_of_every_group, tmp_path, gpu) == [(2, 0, [])] * 3


def _lose_a_member(folder, gpu, how):
    replica = Replica(folder, gpu)
    replica.average(ALL, 1)
    if replica.rank == 2:

        def fail(rank):
            replica.barrier("launching")
            if how == "killed":
                os._exit(0)
            replica.barrier("thawed")

        replica.before_swap = fail
    else:

        def note(rank):
            replica.barrier("launching")
            if how == "frozen" and replica.swaps == 6:  # declared lost while transfers are pending
                replica.p2p.lost(2, 1)

        replica.before_swap = note
    with pytest.raises(GroupBroken):
        replica.average(ALL, 2)
    replica.before_swap = lambda rank: None
    assert replica.aborts == 2
    swaps = replica.swaps
    if replica.rank < 2:
        replica.average((0, 1), 3)
        assert replica.swaps == swaps + 1 and len(replica.backends) == 3
    if how == "frozen":
        if replica.rank < 2:
            replica.barrier("thawed")
        later = {**GENERATIONS, 2: 1}
        replica.p2p.set_peers(replica.peers, later, later[replica.rank])
        replica.barrier("back")
        replica.average(ALL, 4, later)
        assert replica.swaps >= swaps + 4
    replica.barrier("end", ALL if how == "frozen" else (0, 1))
    return replica.reports


@pytest.mark.integration
@both_backends
@pytest.mark.parametrize("how", ["killed", "frozen"])
def test_a_loss_aborts_the_round_and_the_next_one_rebuilds_its_communicators(tmp_path, gpu, how):
    assert run(_lose_a_member, tmp_path, gpu, how)[:2] == [[], []]


class _Stuck:
    def is_completed(self):
        return False


class _Failed:
    def is_completed(self):
        return True

    def wait(self):
        raise RuntimeError("remote process exited\nmore lines")


def _fall_back(folder, gpu, cause):
    faulty = os.environ["RANK"] == "2"
    unusable = "it has no GPU" if faulty and cause == "unusable" else ""
    replica = Replica(folder, gpu, unusable=unusable, timeout_s=20.0 if cause == "stuck" else 60.0)
    if faulty and cause == "vendor":
        torch.version.hip = "7.1"
    if faulty and cause == "set-up":

        def refuse(*_):
            time.sleep(0.02)
            raise RuntimeError("Duplicate GPU detected")

        replica.backend = refuse
    if faulty and cause in ("error", "stuck"):
        replica.before_swap = lambda rank: _Failed() if cause == "error" else _Stuck()
    for round in (1, 2, 3):
        replica.average(ALL, round)
    _exchange_payloads(replica, on_device=(0, 1))
    if not faulty:
        swaps = replica.swaps
        replica.average((0, 1), 4)
        assert replica.swaps == swaps + 1
    replica.barrier("end")
    return replica.reports


@thorough(except_cases=["unusable-*", "vendor-*", "set-up-*", "error-*"])
@pytest.mark.integration
@pytest.mark.parametrize(
    ("cause", "gpu", "words"),
    [
        ("unusable", True, "it has no GPU"),
        ("vendor", True, "cannot connect the NVIDIA and AMD GPUs"),
        ("set-up", False, "(Duplicate GPU detected)"),
        ("error", True, "(remote process exited)"),
        ("stuck", False, "(a transfer took over 10 s)"),
    ],
)
def test_members_fall_back_together_and_healthy_pairs_keep_nccl(tmp_path, cause, gpu, words):
    reports = run(_fall_back, tmp_path, gpu, cause)
    assert all(len(each) == 1 and words in each[0] for each in reports), reports


def _inspect_a_backend():
    before = dict(os.environ)
    backend = nccl_backend(dist.HashStore(), 0, 1.0)
    assert all(os.environ.get(name) == before.get(name) for name in WATCHDOG_OFF)
    return backend._on_timeout, backend.options.config.blocking


@pytest.mark.integration
def test_communicators_are_non_blocking_and_override_the_watchdog_environment():
    assert simulated_gpu.run(_inspect_a_backend, env={"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}) == ("0", 0)


def test_the_mean_divides_by_a_tensor_on_the_device():
    """Given a Python or CPU scalar, CUDA multiplies by the reciprocal, which rounds differently."""
    divisors = []

    class Spy(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            if "div" in function.__name__:
                divisors.append(args[1])
            return function(*args, **(kwargs or {}))

    x = torch.empty(5, device="meta")
    with Spy():
        _mean_into([x, x, x], torch.empty_like(x))
    assert [divisor.device.type for divisor in divisors] == ["meta"]


NCCL = ("--replica-transport", "nccl")
FALLBACK = "falling back to TCP"


@thorough
@pytest.mark.integration
@pytest.mark.parametrize(
    ("shape", "flags"),
    [
        ("2x2", "--sync local_sgd --local-steps 1 --partition 3,2"),  # PipeDream's result depends on the partition
        *(
            ("1x4", f"--sync {sync}")
            for sync in ("d_psgd --topology ring", "sgp", "dcd_psgd", "deep_squeeze", "motef", "d_psgd --team 2")
        ),
    ],
)
def test_a_job_learns_the_same_over_nccl_with_less_traffic_over_pcie(tmp_path, shape, flags):
    tcp = simulated_gpu.train(tmp_path / "tcp", shape, *flags.split()).check()
    nccl = simulated_gpu.train(tmp_path / "nccl", shape, *flags.split(), *NCCL, machine=STRICT).check()
    assert FALLBACK not in nccl.output
    assert nccl.validation_losses and nccl.validation_losses == tcp.validation_losses
    assert sum(nccl.pcie.values()) < sum(tcp.pcie.values())


@pytest.mark.integration
def test_partial_reduce_runs_over_nccl(tmp_path):
    job = simulated_gpu.train(tmp_path, "2x2", "--preduce", *NCCL, machine=STRICT).check()
    assert FALLBACK not in job.output and job.validation_losses


@thorough(except_cases=["cpu-*"])
@pytest.mark.integration
@pytest.mark.parametrize(
    ("devices", "flags", "words"),
    [
        ("cpu", "--sync local_sgd --local-steps 1", "computes on CPUs"),
        ("shared", "--sync d_psgd", "has its own GPU"),
        ("gpu", "--preduce --overlap-sync", "a background thread"),
    ],
)
def test_job_that_cannot_use_nccl_logs_the_fallback_once(tmp_path, devices, flags, words):
    job = simulated_gpu.train(tmp_path, "2x2", *flags.split(), *NCCL, devices=devices).check()
    (line,) = [line for line in job.output.splitlines() if FALLBACK in line]
    assert words in line
