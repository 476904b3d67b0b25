"""The tape and the structure of a batch stay on the host, so no stage waits for its GPU in order to read them."""

import os
import socket

import pytest
import torch

import heturun
from tests import simulated_gpu
from tests.conftest import thorough
from tests.unit.api.test_structured_batches import OPTIONS, detection

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
PRELOAD = ("pipeline.api.fit", "tests.helpers.model_families", "transformers.modeling_utils")
UPDATES = 4


def train_rank(options, directory):
    """Train, and return the host waits between the last `UPDATES` updates; the first of all prints its loss."""
    os.chdir(directory)
    if "activation_compression" in options:  # it applies between hosts
        socket.gethostname = lambda: f"w{os.environ['RANK']}"
    torch.manual_seed(0)
    model, rows, collate, loss = detection()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    waits = []
    optimizer.register_step_post_hook(lambda *_: waits.append(simulated_gpu.counters.waits.copy()))
    options = OPTIONS | {"placement": "2x1", "device": "cuda", "tf32": "off", "disp_batches": 1000} | options
    heturun.fit(model, rows * (1 + UPDATES), loss=loss, collate=collate, optimizer=optimizer, epochs=1, **options)
    return dict(waits[-1] - waits[-UPDATES])


@thorough
@pytest.mark.parametrize(
    "options",
    [{"backend": "nccl"}, {"backend": "gloo"}, {"backend": "nccl", "activation_compression": "int8"}],
    ids=lambda options: "-".join(options.values()),
)
def test_a_cut_model_trains_without_host_waits(tmp_path, options):
    waits = simulated_gpu.run_ranks(2, train_rank, options, tmp_path, timeout_s=240, preload=PRELOAD)
    allowed = "device_wait.py" if options["backend"] == "gloo" else "nothing"  # where the sender thread waits
    assert [place for rank in waits for place in rank if allowed not in place] == []
