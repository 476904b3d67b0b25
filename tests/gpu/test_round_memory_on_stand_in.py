"""The GPU memory of partial reduce under --overlap-sync, beside all-reduce's, in torch's own allocator."""

from functools import partial
from threading import RLock

import pytest
import torch

from pipeline.core.peers import Group
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.live_weights import LiveWeights, PartAverage
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.transport.device_wait import DEFAULT_WAITER
from tests.conftest import thorough
from tests.cuda_stand_in import run_ranks
from tests.cuda_stand_in.recipes import Job, train
from tests.unit.replicas.test_background_mixer import stage_of

BATCH_SIZE = 8  # so that the weights outweigh the activations


def reports(folder, flags):
    job = Job(
        script="resnet",
        flags=f"--model resnet50 --placement 1x2 --pipeline dp --batch-size {BATCH_SIZE} {flags}".split(),
        stages=2,
        samples=2 * 12 * BATCH_SIZE,
        measured=range(0, 1),
        estimates_memory=True,
    )
    folder.mkdir()
    ranks = train(job, folder)
    for rank in ranks:
        print(f"{folder.name}: {rank.peak_bytes / 1e6:.0f} MB allocated, {rank.reserved_bytes / 1e6:.0f} MB reserved")
    print(f"{folder.name}: {max(ranks[0].estimated_bytes) / 1e6:.0f} MB estimated")
    return ranks


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
def test_rounds_in_the_background_need_at_most_a_tenth_more_than_all_reduce(tmp_path):
    partial_reduce = reports(tmp_path / "partial", "--preduce --overlap-sync --heartbeat-timeout 60")
    all_reduce = reports(tmp_path / "all-reduce", "")
    assert max(rank.peak_bytes for rank in partial_reduce) <= 1.1 * max(rank.peak_bytes for rank in all_reduce)
    assert max(partial_reduce[0].estimated_bytes) <= 1.1 * max(all_reduce[0].estimated_bytes)


class NoRoom(torch.overrides.TorchFunctionMode):
    """Fails every upload. torch's own report of a full GPU needs NVML, which the stand-in lacks."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.to:
            raise torch.OutOfMemoryError
        return function(*args, **(kwargs or {}))


def _memory_of_corrections():
    """Return the MiB that are staged with room and without, the corrections added, and the pinned blocks freed."""
    torch.empty(1 << 30, dtype=torch.uint8, device="cuda")  # like a workspace that cuDNN tries
    stage = stage_of(partial(torch.nn.Linear, 4096, 4096, bias=False), "cuda:0")
    stage.update(0.1)
    weights = LiveWeights(StageVector(stage), HostCopier(DEFAULT_WAITER), RLock())
    spans = [slice(part << 19, (part + 1) << 19) for part in range(8)]  # of 2 MiB

    def staged_mib():
        before = torch.cuda.memory_allocated()
        weights.begin_round()
        for span in spans:
            weights.keep(PartAverage(Group(0, (0, 1)), span, 0), weights.buffer(span))
        return (torch.cuda.memory_allocated() - before) >> 20

    with_room = staged_mib()
    weights.add_corrections(1)
    with NoRoom():
        without_room = staged_mib()
    added = len(weights.add_corrections(2))

    freed_before = torch.cuda.host_memory_stats()["num_host_free"]
    weights.release_buffers()
    return with_room, without_room, added, torch.cuda.host_memory_stats()["num_host_free"] - freed_before


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
def test_corrections_take_a_share_of_what_training_holds_if_there_is_room_and_leave_nothing_pinned():
    ((with_room, without_room, added, freed),) = run_ranks(1, _memory_of_corrections)
    assert with_room == 4  # two fit into 8 % of 64 MiB
    assert (without_room, added) == (0, 8)
    assert freed >= 8
