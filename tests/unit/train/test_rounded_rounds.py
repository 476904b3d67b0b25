"""Whole jobs whose rounds of weights cross hosts under --compressor: 16-bit weights, and learnt masks."""

import json
import sys

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.frontend.options import resolve_options
from tests.conftest import search, thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

BATCH_SIZE = 4
SYNCS = {
    "local_sgd": {"local_sgd": True, "local_steps": 1},
    "preduce": {"preduce": True, "overlap_sync": False, "connect_within": 1},
    "background": {"preduce": True, "overlap_sync": True},
    "adpsgd": {"adpsgd": True},
}


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains on unequal hosts, the first with two replicas; it returns weights and lines."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HETURUN_EVENT_LOG", str(tmp_path / "events"))

    def run(model, data, *, hosts, **options):
        monkeypatch.setenv(PRETEND_HOSTS, str(hosts))
        options |= {"optimizer": "adamw", "weight_decay": 0, "learning_rate": 0.01, "batch_size": BATCH_SIZE}
        options |= {"pipeline": "dp", "heartbeat_timeout": 60, "export": "weights.safetensors", "log_level": "info"}
        settings = resolve_options(options, []).settings
        with logged_lines() as lines:
            train_in_threads(settings, task_for_threads(model, data, settings), pipelines=hosts + 1)
        return load_file(settings.export), lines

    return run


def rounds_of(folder, pipeline):
    events = map(json.loads, (folder / f"events/p{pipeline}.s0.i0.jsonl").read_text().splitlines())
    return sum(event["event"] == "round" and len(event["members"]) > 1 for event in events)


@search(except_cases=["local_sgd-2-bfloat16", "preduce-3-float16", "adpsgd-2-float16"])
@thorough
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=["bfloat16", "float16"])
@pytest.mark.parametrize("hosts", [2, 3])
@pytest.mark.parametrize("sync", ["local_sgd", "preduce", "adpsgd"])
def test_untrained_rows_keep_their_bits_over_a_thousand_rounds(train, tmp_path, sync, hosts, dtype):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(400, 48), nn.Linear(48, 10)).to(dtype)
    initial = model[0].weight.detach().clone()
    updates = 1500 if sync == "adpsgd" else 1010  # an update is not sure of its swap
    rows = 2 * torch.randint(200, (updates * (hosts + 1) * BATCH_SIZE,))
    weights, lines = train(model, (rows, rows // 2 % 10), hosts=hosts, compressor="int8", **SYNCS[sync])

    trained = weights["0.weight"].to(dtype)
    assert torch.equal(trained[1::2].view(torch.int16), initial[1::2].view(torch.int16))
    assert (trained[0::2] != initial[0::2]).float().mean() > 0.9
    assert max(rounds_of(tmp_path, pipeline) for pipeline in range(hosts + 1)) >= 1000
    assert any(f"in their own type (2 bytes per weight) between {hosts} hosts" in line for line in lines)


class Mixing(nn.Module):
    def __init__(self, mask):
        super().__init__()
        self.bias = nn.Parameter(torch.full((192, 192), mask).triu(1))

    def forward(self, x):
        return x @ self.bias.softmax(1).T


@thorough
@pytest.mark.parametrize(
    ("sync", "compressor", "mask"),
    [
        *((sync, "int8", torch.finfo(torch.float32).min) for sync in SYNCS),
        ("background", "bf16", torch.finfo(torch.float32).min),
        ("background", "none", torch.finfo(torch.float32).min),
        ("background", "int8", -torch.inf),
        ("adpsgd", "int8", -torch.inf),
    ],
)
def test_a_learnt_mask_keeps_its_value_through_rounds_and_sync_points(train, sync, compressor, mask):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(12, 192), Mixing(mask), nn.Linear(192, 4))
    inputs = torch.randn(144, 12)
    labels = inputs[:, :4].argmax(1)
    weights, _ = train(model, (inputs, labels), hosts=2, compressor=compressor, epochs=3, **SYNCS[sync])

    is_masked = torch.ones(192, 192, dtype=torch.bool).triu(1)
    assert weights["1.bias"][is_masked].unique().tolist() == [mask]
    model.load_state_dict(weights)
    assert nn.functional.cross_entropy(model(inputs), labels) < 0.9  # 1.39 at first
