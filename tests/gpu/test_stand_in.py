"""Pipelines on the CUDA stand-in, with torch's own NCCL process group: overlap, launch order, devices and timeouts."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import heturun
from pipeline.cluster import nccl_check
from pipeline.replicas.nccl.pair import nccl_backend
from pipeline.selfcheck.overlap import Overlap
from tests import cuda_stand_in
from tests.conftest import thorough
from tests.cuda_stand_in import Counts, Hardware, Launch
from tests.cuda_stand_in.block_times import take_time
from tests.simulated_gpu import RankFailed

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("cuda_stand_in")]

SWITCH = "HETURUN_NO_NCCL_DUPLEX"
GPUS = (5, 3)  # by rank; neither has the number of a rank
LAYOUTS = f"""
from pipeline.placement import gpu
stages = [[gpu(index)] for index in {GPUS}]
replicas = [[gpu(index) for index in {GPUS}]]
"""
FLAGS = "--placement layouts.py:stages --device cuda --pipeline pipedream --extra-in-flight 1 --no-plots"
BATCH = 4
BATCHES = 60
STEADY = range(18, 39)
WIDTH = 3000
MESSAGE_BYTES = BATCH * WIDTH * 2
TARGET_BYTES = BATCH * 2 * 4  # they travel with the activations
COMPUTATION_S = 0.03
TRANSFER_S = 0.012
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
        take_time(output, forward_s=COMPUTATION_S / 3, backward_s=2 * COMPUTATION_S / 3)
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
    results = {}
    for path in ("duplex", "shared"):
        if path == "shared" and rank == 1:  # one end is enough
            os.environ[SWITCH] = "1"
        results[path] = train(folder)
        os.environ["HETURUN_ARGS"] = FLAGS
        results[path, "doctor"] = Overlap(device, 2, 1, folder).measure()
    del os.environ["HETURUN_ARGS"]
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
    hardware = Hardware(link_bytes_per_s=LINK, matmul_flops=2e8, ideal_host=True)
    return cuda_stand_in.run_ranks(2, use_every_kind_of_group, folder, hardware=hardware)


def test_an_extra_batch_in_flight_hides_the_transfers_unless_the_directions_share_a_communicator(ranks):
    assert ranks[0]["duplex"].batch_s == pytest.approx(COMPUTATION_S, rel=1e-3)
    assert ranks[0]["shared"].batch_s == pytest.approx(COMPUTATION_S + TRANSFER_S, rel=1e-3)


def test_the_doctors_overlap_check_tells_the_two_paths_apart(ranks):
    assert "hides 100% of" in ranks[0]["duplex", "doctor"]
    assert "hides 0% of" in ranks[0]["shared", "doctor"]


@pytest.mark.parametrize("path", ["duplex", "shared"])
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
    assert len({launch.communicator for launch in ranks[0]["shared"].launches}) == 1


def test_a_rank_has_a_context_only_on_its_own_device(ranks):
    assert [rank["devices"] for rank in ranks] == [[index] for index in GPUS]


def test_replicas_use_nccl_on_the_gpus_of_their_layout(ranks):
    for rank in ranks:
        assert rank["all-reduces"] >= BATCHES
        assert (rank["swap"].sent_bytes, rank["swap"].received_bytes) == (16, 16)


def test_the_first_stage_never_synchronises_and_times_few_steps(ranks):
    counts = ranks[0]["duplex"].counts
    assert counts.library_calls == 2  # a convolution in 16 bits, and the gradient of its weight
    assert counts.synchronisations == 0
    assert counts.timing_events <= 2  # one is this test's


@thorough
def test_a_transfer_that_never_ends_names_the_switch(folder):
    with pytest.raises(RankFailed, match=f"waited 8 s .*; if NCCL hangs, try {SWITCH}=1"):
        cuda_stand_in.run_ranks(2, train, folder, "--timeout 8", hardware=Hardware(link_bytes_per_s=20))
