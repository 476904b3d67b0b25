"""A Trainer's model after `train()`, on two hosts that share no disk."""

import subprocess
import sys

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.helpers.netns import two_hosts
from tests.integration.test_after_training import after_training, assert_as_stock, read_ranks, stock_results
from tests.integration.two_hosts.test_two_hosts import LAYOUT

SCENARIOS = ("lora", "full", "sft_then_dpo")


@thorough
@pytest.mark.forkable(transformers=True)
def test_both_hosts_get_the_whole_model_and_load_what_they_save(tmp_path):
    """The chief holds the second stage, so the main rank is not the one on which transformers saves."""
    (tmp_path / "two.yml").write_text("nodes: [{host: w0, workers: 1}, {host: w1, workers: 1, chief: true}]")
    (tmp_path / "layouts.py").write_text(LAYOUT)
    with two_hosts(private=True) as net:
        variables = [f"HETURUN_MAPPED_DIR={net.local / 'mapped'}"]
        script = ["env", *variables, sys.executable, after_training.__file__, str(net.local), *SCENARIOS]
        job = net.run_in(
            "w1",
            [*HETURUN, "-i", str(net.key), "-c", "two.yml", *script],
            cwd=tmp_path,
            env=clean_environment(
                HETURUN_ARGS=f"--placement {tmp_path}/layouts.py:pair --partition 2,3 --batch-size 8",
                OMP_NUM_THREADS="1",
            ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        output, _ = job.communicate(timeout=500)
        assert job.returncode == 0, output[-5000:]
        for scenario in SCENARIOS:
            (first,) = read_ranks(net.private("w0") / scenario)
            (second,) = read_ranks(net.private("w1") / scenario)
            assert_as_stock([first, second], stock_results(tmp_path, scenario))
        assert (net.private("w1") / "lora" / "rank-1.pt").exists()
        assert (net.private("w1") / "lora" / "adapter_model.safetensors").exists()
        assert not (net.private("w0") / "lora" / "adapter_model.safetensors").exists()
