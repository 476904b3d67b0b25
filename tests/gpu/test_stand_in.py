"""Pipelines on the CUDA stand-in, with torch's own NCCL process group: overlap, order, SMs, devices and timeouts."""

import os
import time
from collections import Counter
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import heturun
from heturun.launch.supervisor.crash_output import find_cause
from heturun.launch.supervisor.faults import is_timeout
from pipeline.cluster import nccl_check
from pipeline.replicas.nccl.pair import nccl_backend
from pipeline.schedules import launch_order
from pipeline.selfcheck.overlap import Overlap
from tests import cuda_stand_in
from tests.conftest import thorough
from tests.cuda_stand_in import Counts, Hardware, Launch
from tests.cuda_stand_in.block_times import take_time
from tests.simulated_gpu import RankFailed

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("cuda_stand_in")]

SWITCH = "HETURUN_NO_NCCL_DUPLEX"
IMPLICIT_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"
GPUS = (5, 3)  # by rank; neither has the number of a rank
LAYOUTS = f"""
from pipeline.placement import gpu
stages = [[gpu(index)] for index in {GPUS}]
replicas = [[gpu(index) for index in {GPUS}]]
"""
FLAGS = "--placement layouts.py:stages --device cuda --pipeline pipedream --extra-in-flight 1 --no-plots"
FLAGS += " --no-predict-weights"
BATCH = 4
BATCHES = 60
STEADY = range(18, 39)
WIDTH = 3000
MESSAGE_BYTES = BATCH * WIDTH * 2
TARGET_BYTES = BATCH * 2 * 4  # they travel with the activations
COMPUTATION_S = 0.03
TRANSFER_S = 0.012
BACKWARD_S = 2 * COMPUTATION_S / 3
LINK = MESSAGE_BYTES / TRANSFER_S
_forwards: list[tuple[torch.cuda.Event, Counts]] = []


class Observed(NamedTuple):
    """One rank's run; `batch_s` and `counts` are per batch in the steady state."""

    batch_s: float
    counts: Counts
    launches: list[Launch]


class Layer(nn.Conv2d):
    def forward(self, images):
        if images.is_cuda:
            event = torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True))
            _forwards.append((event, cuda_stand_in.counts()))
        output = super().forward(images)
        take_time(output, forward_s=COMPUTATION_S / 3, backward_s=BACKWARD_S)
        return output


class NormalisedLayer(nn.Module):
    """A convolution and a BatchNorm, which take so long that the host gets ahead even on a busy machine."""

    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(8, 8, 1)
        self.norm = nn.BatchNorm2d(8)

    def forward(self, images):
        images = self.convolution(images.contiguous(memory_format=torch.channels_last))
        take_time(images, forward_s=0.05, backward_s=0.0)
        output = self.norm(images)
        take_time(output, forward_s=0.0, backward_s=0.1)
        return output


def squared_error(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def train(folder: Path, flags: str = "") -> Observed:
    os.chdir(folder)
    model = nn.Sequential(Layer(2, WIDTH, 1), Layer(WIDTH, 2, 1))
    images = torch.zeros(BATCHES * BATCH, 2, 1, 1)
    earlier = len(cuda_stand_in.launches())
    heturun.fit(
        model,
        (images, images),
        loss=squared_error,
        batch_size=BATCH,
        epochs=1,
        partition=[1, 1],
        check=False,
        argv=f"{FLAGS} --amp bf16 {flags}".split(),
    )
    start, before = _forwards[STEADY.start - BATCHES]
    end, after = _forwards[STEADY.stop - BATCHES]
    return Observed(
        start.elapsed_time(end) / 1e3 / len(STEADY),
        after.since(before, per=len(STEADY)),
        cuda_stand_in.launches(earlier),
    )


def train_with_batch_norm(folder: Path, flags: str, batches: int = 8) -> list[str]:
    """Return the warnings."""
    os.chdir(folder)
    images = torch.zeros(batches * BATCH, 8, 4, 4)
    with mock.patch("pipeline.train.checks.batch_norm.logger") as logger:
        heturun.fit(
            nn.Sequential(NormalisedLayer(), NormalisedLayer()),
            (images, images),
            loss=squared_error,
            batch_size=BATCH,
            partition=[1, 1],
            check=False,
            argv=f"{FLAGS} --accumulate 8 {flags}".split(),
        )
    return [call.args[0] for call in logger.warning.call_args_list]


def train_as_release_0_5_0(folder: Path) -> None:
    """Its default had a communicator per direction, no nominal delays, and no implicit order."""
    os.environ[IMPLICIT_ORDER] = "0"
    with mock.patch.object(launch_order, "nominal_delay", return_value=0):
        train_with_batch_norm(folder, "--amp fp16 --nccl-duplex --timeout 8", batches=24)


def compute_beside_a_receive() -> float:
    """Return the seconds that two computations of 1 s take; a receive waits on rank 0 throughout the first."""
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl")
    start = torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True))
    operation = dist.P2POp(dist.isend if rank else dist.irecv, torch.empty(1, device="cuda"), 1 - rank)
    if rank == 1:
        cuda_stand_in.occupy(1.0)
    (work,) = dist.batch_isend_irecv([operation])
    if rank == 0:
        cuda_stand_in.occupy(1.0)
    work.wait()
    cuda_stand_in.occupy(1.0)
    end = torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True))
    end.synchronize()
    dist.destroy_process_group()
    return start.elapsed_time(end) / 1e3


def count_all_reduces() -> int:
    """Train two replicas for `BATCHES` steps."""
    before = cuda_stand_in.counts()
    images = torch.zeros(2 * BATCHES * BATCH, 2, 1, 1)
    heturun.fit(
        nn.Conv2d(2, 2, 1),
        (images, images),
        loss=squared_error,
        batch_size=BATCH,
        epochs=1,
        check=False,
        argv=["--placement", "layouts.py:replicas", "--device", "cuda", "--no-plots"],
    )
    return cuda_stand_in.counts().since(before).nccl_launches


def swap_as_elastic_replicas(folder: Path, rank: int, device: torch.device) -> Launch:
    """Swap 16 bytes. Rank 1 makes its end only when rank 0 has one, so making an end must not wait for the other."""
    store = dist.FileStore(str(folder / "store"))
    if rank == 1:
        store.wait(["made"])
    with torch.cuda.device(device):
        backend = nccl_backend(store, rank, 60)
    store.set("made", "")
    sizes = [16, 16]
    sizes[rank] = 0
    incoming, outgoing = torch.empty(2, 16, dtype=torch.uint8, device=device)
    backend.alltoall_base(incoming, outgoing, sizes, sizes).wait()
    backend.abort()
    return cuda_stand_in.launches()[-1]


def use_every_kind_of_group(folder: Path) -> dict:
    rank = int(os.environ["RANK"])
    device = torch.device("cuda", GPUS[rank])
    results = {"shared": train(folder), "deep": train(folder, "--in-flight 4")}
    results["plain"] = train(folder, "--extra-in-flight 0")
    with mock.patch.dict(os.environ, HETURUN_ARGS=FLAGS):
        results["doctor"] = Overlap(device, 2, 1, folder).measure()
    results["default warnings"] = train_with_batch_norm(folder, "--amp fp16")
    results["default order"] = os.environ.get(IMPLICIT_ORDER)
    results["duplex"] = train(folder, "--nccl-duplex")
    results["duplex order"] = os.environ.get(IMPLICIT_ORDER)
    for amp in ("fp16", "bf16"):
        results[amp, "warnings"] = train_with_batch_norm(folder, f"--amp {amp} --nccl-duplex", batches=1)
    with mock.patch.dict(os.environ, {SWITCH: str(rank)}):  # one end is enough
        results["switched off"] = train(folder, "--nccl-duplex")
    results["all-reduces"] = count_all_reduces()
    results["swap"] = swap_as_elastic_replicas(folder, rank, device)
    with mock.patch.object(nccl_check, "_expect"):  # the stand-in computes no values
        nccl_check.round_trip((folder / "doctor").as_uri(), rank=rank, size=2, gpu=device.index, timeout_s=60)
    results["devices"] = cuda_stand_in.devices_with_context()
    return results


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("stand_in")
    (path / "layouts.py").write_text(LAYOUTS)
    return path


@pytest.fixture(scope="module")
def ranks(folder):
    hardware = Hardware(link_bytes_per_s=LINK, transfer_sms=0, matmul_flops=2e8, ideal_host=True)
    return cuda_stand_in.run_ranks(2, use_every_kind_of_group, folder, hardware=hardware)


@pytest.mark.parametrize(
    ("path", "batch_s"),
    [
        ("plain", COMPUTATION_S + TRANSFER_S),
        ("shared", BACKWARD_S + TRANSFER_S),  # the gradient travels beside a forward, which is shorter
        ("deep", BACKWARD_S + TRANSFER_S),
        ("duplex", COMPUTATION_S),
    ],
)
def test_batches_in_flight_hide_the_transfers(ranks, path, batch_s):
    assert ranks[0][path].batch_s == pytest.approx(batch_s, rel=1e-3)


def test_the_doctors_overlap_check_finds_the_transfers_hidden_by_default(ranks):
    assert "hides 100% of" in ranks[0]["doctor"]


@pytest.mark.parametrize("path", ["shared", "deep", "plain", "switched off"])
def test_two_stages_share_one_communicator_unless_both_follow_the_option(ranks, path):
    assert len({launch.communicator for launch in ranks[0][path].launches}) == 1


def test_only_the_option_asks_nccl_for_its_implicit_launch_order(ranks):
    assert (ranks[0]["default order"], ranks[0]["duplex order"]) == (None, "1")


def test_the_option_warns_once_of_each_stage_with_cudnns_channels_last_batch_norm(ranks):
    for stage, rank in enumerate(ranks):
        (warning,) = rank["fp16", "warnings"]
        assert f"stage {stage} uses cuDNN's channels-last BatchNorm" in warning
        assert rank["bf16", "warnings"] == rank["default warnings"] == []


@pytest.mark.parametrize("path", ["duplex", "shared", "deep", "plain"])
def test_both_ends_launch_in_one_order(ranks, path):
    first = [(launch.communicator, launch.sent_bytes, launch.received_bytes) for launch in ranks[0][path].launches]
    second = [(launch.communicator, launch.received_bytes, launch.sent_bytes) for launch in ranks[1][path].launches]
    assert first == second and len(first) > BATCHES


def test_each_direction_has_a_communicator_and_a_stream_that_connect_at_start_up(ranks):
    forward, backward, *later = ranks[0]["duplex"].launches
    assert (forward.sent_bytes, backward.received_bytes) == (4, 4)
    assert forward.communicator != backward.communicator and forward.stream != backward.stream
    activation = forward._replace(sent_bytes=MESSAGE_BYTES + TARGET_BYTES)
    gradient = backward._replace(received_bytes=MESSAGE_BYTES)
    assert Counter(later) == {activation: BATCHES, gradient: BATCHES}


def test_a_rank_has_a_context_only_on_its_own_device(ranks):
    assert [rank["devices"] for rank in ranks] == [[index] for index in GPUS]


def test_replicas_use_nccl_on_the_gpus_of_their_layout(ranks):
    for rank in ranks:
        assert rank["all-reduces"] >= BATCHES
        assert (rank["swap"].sent_bytes, rank["swap"].received_bytes) == (16, 16)


def test_the_first_stage_never_synchronises_and_times_few_steps(ranks):
    counts = ranks[0]["shared"].counts
    assert counts.library_calls == 2  # a convolution in 16 bits, and the gradient of its weight
    assert counts.synchronisations == 0
    assert counts.timing_events <= 2  # one is this test's


def transfer_sms_on_both_paths(folder: Path) -> list[set[int]]:
    return [{launch.sms for launch in train(folder, flags).launches} for flags in ("", "--nccl-duplex")]


@thorough
def test_the_option_limits_the_sms_of_a_transfer(folder):
    hardware = Hardware(transfer_sms=16, ideal_host=True)
    assert cuda_stand_in.run_ranks(2, transfer_sms_on_both_paths, folder, hardware=hardware)[0] == [{16}, {4}]


@thorough
def test_a_waiting_receive_slows_the_computation_beside_it():
    seconds = cuda_stand_in.run_ranks(2, compute_beside_a_receive, hardware=Hardware(transfer_sms=27, ideal_host=True))
    assert seconds == pytest.approx([2.25, 2.0], rel=1e-3)


@thorough
@pytest.mark.parametrize("flags", ["", "--extra-in-flight 0", "--in-flight 5"])
def test_a_batch_norm_that_waits_for_nccl_does_not_stop_the_default(folder, flags):
    assert cuda_stand_in.run_ranks(2, train_with_batch_norm, folder, f"--amp fp16 --timeout 30 {flags}", 24) == [[], []]


@thorough
def test_receives_that_overtake_a_batch_norm_hang_and_the_error_names_the_option(folder):
    env = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1"}  # else torch's watchdog waits a minute before it ends a rank
    with pytest.raises(RankFailed, match="if NCCL hangs, remove --nccl-duplex"):
        cuda_stand_in.run_ranks(2, train_as_release_0_5_0, folder, env=env, timeout_s=120)


def reduce_behind_a_long_kernel() -> None:
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    values = torch.ones(4, device="cuda")
    dist.all_reduce(values)
    torch.cuda.synchronize()
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=1))
    cuda_stand_in.occupy(60)
    dist.all_reduce(values)
    time.sleep(60)


@thorough
def test_the_launcher_recognises_the_abort_by_this_torchs_watchdog():
    with pytest.raises(RankFailed) as failure:
        cuda_stand_in.run_ranks(1, reduce_behind_a_long_kernel, env={"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1"})
    assert is_timeout(find_cause(str(failure.value).splitlines(), was_signalled=True))
