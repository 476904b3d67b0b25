"""Static jobs whose replicas all-reduce through shared memory, on one host and on two."""

import json
import sys

import pytest
import torch

from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.references.plain_loop import plain_loop, samples

pytestmark = [pytest.mark.forkable, pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")]


def trained(folder, hosts, **values):
    """Return each rank's weights, and whether it used shared memory."""
    folder.mkdir(exist_ok=True)
    count = len(hosts)
    values = {"batch_size": 16 // count, "microbatches": 2, "placement": f"1x{count}", "partition": "2", **values}
    script = [
        sys.executable,
        str(ROOT / "tests/helpers/scripts/shared_reduce_job.py"),
        str(folder),
        json.dumps(values),
        hosts,
    ]
    done = heturun("-w", str(count), "--launcher", "local", *script)
    assert done.returncode == 0, done.stdout + done.stderr
    records = [torch.load(folder / f"rank{rank}.pt") for rank in range(count)]
    return [record["weights"] for record in records], [record["shared"] for record in records]


@thorough
def test_two_replicas_use_shared_memory_unless_told_not_to_and_get_the_bits_of_gloo(tmp_path):
    options = {"clip_grad_norm": 0.5, "accumulate": 2, "amp": "bf16"}
    weights, shared = trained(tmp_path / "shared", "aa", **options)
    over_gloo, not_shared = trained(tmp_path / "gloo", "aa", no_shared_memory=True, **options)
    assert (shared, not_shared) == ([True, True], [False, False])
    torch.testing.assert_close(weights, [over_gloo[0]] * 2, rtol=0, atol=0)


@thorough
@pytest.mark.parametrize("hosts", ["aabb", "aaab"])
def test_replicas_on_two_hosts_are_identical_and_equal_a_plain_loop(tmp_path, hosts):
    weights, shared = trained(tmp_path, hosts)
    assert all(shared)
    torch.testing.assert_close(weights, [weights[0]] * 4, rtol=0, atol=0)
    torch.testing.assert_close(weights[0], dict(plain_loop(*samples())[0].state_dict()), rtol=0, atol=1e-5)
