"""The GPU memory of partial reduce under --overlap-sync, beside all-reduce's, in torch's own allocator."""

from __future__ import annotations

import pytest

from tests.conftest import thorough
from tests.cuda_stand_in.recipes import Job, train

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
