"""Under --relay, simulated GPUs of two hosts exchange tensors through host memory, and never over NCCL."""

import os
from contextlib import closing

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import heturun
from heturun.launch.supervisor.control_server import ControlServer
from pipeline.cluster.relay.protocol import CONTROL_SERVER
from pipeline.placement import Placement, rgpu
from tests import simulated_gpu
from tests.helpers.local_relay import KEY, local_relay

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
HOSTS = ("a", "b")
STEPS = 3
INPUTS = torch.arange(48.0).view(8, 6).sin()
LABELS = torch.arange(8) % 3


def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
    return model, torch.optim.SGD(model.parameters(), lr=0.5)


def train_rank(gateways, batch_size, directory):
    from tests.simulated_gpu import nccl

    rank = int(os.environ["RANK"])
    os.environ["HETURUN_HOST"] = HOSTS[rank]
    os.environ["HETURUN_RELAY_GATEWAY"] = gateways[rank]
    os.chdir(directory)
    model, optimizer = build()
    options = {"batch_size": batch_size, "epochs": STEPS, "pipeline": "1f1b", "tf32": "off", "argv": []}
    heturun.fit(model, TensorDataset(INPUTS, LABELS), optimizer=optimizer, **options).export("weights.safetensors")
    assert simulated_gpu.counters.peak_device_bytes > 0
    assert not nccl._connections


@pytest.mark.parametrize("pipelines", [["ab"], ["a", "b"]], ids=["stages", "replicas"])
def test_relayed_gpus_equal_a_plain_loop(tmp_path, pipelines):
    placement = Placement.of_pipelines("relayed", [[rgpu(host, 0) for host in hosts] for hosts in pipelines])
    control = ControlServer(KEY, local_only=True, start=None, deliver=lambda event: None)
    with local_relay(*HOSTS) as relay, closing(control):
        relay.hub.set_control_server(control.serve_connection)
        env = {
            "HETURUN_CONTROL": str(CONTROL_SERVER),
            "HETURUN_KEY": KEY.hex(),
            "HETURUN_ATTEMPT": str(relay.attempt),
            "HETURUN_ADDRESS": "127.0.0.1",
            "HETURUN_PLACEMENT": placement.to_json(),
            "LOCAL_RANK": "0",
            "LOCAL_WORLD_SIZE": "1",
        }
        gateways = [relay.gateways[host].name for host in HOSTS]
        simulated_gpu.run_ranks(2, train_rank, gateways, len(INPUTS) // len(pipelines), str(tmp_path), env=env)

    model, optimizer = build()
    for _ in range(STEPS):
        optimizer.zero_grad()
        F.cross_entropy(model(INPUTS), LABELS).backward()
        optimizer.step()
    torch.testing.assert_close(load_file(tmp_path / "weights.safetensors"), model.state_dict(), rtol=0, atol=1e-6)
