"""A Trainer's model after `train()` on two simulated GPUs, against the stock class on the CPU."""

import os

import pytest

from pipeline.unchanged.trainer_program import mark_trainer_program
from tests import simulated_gpu
from tests.conftest import thorough
from tests.integration.test_after_training import after_training, assert_as_stock, read_ranks, stock_results

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
PRELOAD = ("pipeline.api.fit", "transformers.modeling_utils")


def run_scenarios(directory):
    os.environ["HETURUN_ARGS"] = "--placement 2x1 --partition 2,3 --batch-size 8 --device cuda --tf32 off"
    after_training.main(directory, "lora", "full")
    script = after_training.Script("gradients", directory)
    mark_trainer_program()  # so that a forward has gradients
    script.run()


@thorough
def test_the_whole_model_runs_on_each_ranks_gpu_while_other_stages_layers_stay_on_the_host(tmp_path):
    simulated_gpu.run_ranks(2, run_scenarios, str(tmp_path), timeout_s=400, preload=PRELOAD)
    for scenario in ("lora", "full", "gradients"):
        assert_as_stock(read_ranks(tmp_path / scenario), stock_results(tmp_path / "stock", scenario))
    assert all(rank["notes"]["has a graph"] for rank in read_ranks(tmp_path / "gradients"))

    first, second = (rank["notes"] for rank in read_ranks(tmp_path / "lora"))
    assert [first["device"], second["device"]] == ["cuda:0", "cuda:1"]
    assert first["generate"] == second["generate"] == "stages"
    mlps_on_the_host = [name for name in first["on the host"] + second["on the host"] if "down_proj" in name]
    assert len(mlps_on_the_host) == len(set(mlps_on_the_host)) == 2
