"""A stop hands back the updates that cannot finish within --grace, and a resumed run trains exactly their samples."""

import copy
import os
import signal
import time
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import heturun
from pipeline.checkpointing import dcp
from pipeline.cluster import signals
from pipeline.errors import Preempted
from pipeline.replicas.early_stop import BatchGate
from pipeline.stage.stage import Stage
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.local_hosts import local_hosts, wait_until
from tests.helpers.plugins.scenarios import is_first_rank, scenario


@scenario("2x2")
@pytest.mark.parametrize("updates", [0, 1])
def test_a_run_that_is_stopped_within_an_update_resumes_to_a_plain_loops_weights(updates):
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))
    inputs = torch.randn(32, 4)
    labels = torch.arange(32) % 3
    forward = Stage.forward

    def fit():
        model = copy.deepcopy(plain)
        optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
        options = {"batch_size": 4, "microbatches": 2, "accumulate": 4, "epochs": 3, "grace": 200}
        return heturun.fit(model, (inputs, labels), optimizer=optimizer, checkpoint="ck", resume=True, **options)

    def slow_forward(stage, microbatch, *args, **kwargs):
        if is_first_rank() and microbatch == 8 * updates + 3:
            signals.current_watch().request(signal.SIGTERM)
            while hand_back.call_count < 2:  # the grace period bounds this
                time.sleep(0.01)
        return forward(stage, microbatch, *args, **kwargs)

    with (
        mock.patch.object(signals, "TRAINING_SHARE", 0.0),
        mock.patch.object(Stage, "forward", slow_forward),
        mock.patch.object(BatchGate, "hand_back", autospec=True, side_effect=BatchGate.hand_back) as hand_back,
        pytest.raises(Preempted),
    ):
        fit()
    assert dcp.read_values(dcp.latest("ck"))["updates"] == updates
    fit().export("weights.safetensors")

    optimizer = torch.optim.SGD(plain.parameters(), 0.5, momentum=0.9)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(plain(inputs), labels).backward()
        optimizer.step()
    if is_first_rank():
        torch.testing.assert_close(load_file("weights.safetensors"), plain.state_dict())


SAMPLES = 96
ELASTIC = {
    "pipedream": {"preduce": True, "overlap_sync": True, "pipeline": "pipedream", "clip_grad_norm": 1.0, "workers": 2},
    "local-sgd": {"local_sgd": True, "local_steps": 2, "pipeline": "zb-v", "microbatches": 2, "clip_grad_norm": 1.0},
    "gossip": {"sync": "d_psgd", "pipeline": "2bw", "microbatches": 2},
    "predicted": {"preduce": True, "pipeline": "pipedream", "extra_in_flight": 2, "predict_weights": True},
    "hetpipe": {"pipeline": "hetpipe"},
}


@scenario("2x2")
@thorough(except_cases=["pipedream"])
@pytest.mark.parametrize("name", ELASTIC)
def test_elastic_pipelines_stop_within_their_second_update_and_apply_each_sample_once(name):
    forward = Stage.forward
    update = Stage.update
    log = Path("applied")

    def logging_update(stage, rate):
        for gradient in stage.weights.gradients:
            if len(gradient) == SAMPLES:  # each sample has its own row in the embedding
                with log.open("a") as file:
                    print(*gradient.any(1).nonzero().flatten().tolist(), file=file)
        update(stage, rate)

    def signalling_forward(stage, microbatch, *args, **kwargs):
        if microbatch == 8 * ELASTIC[name].get("microbatches", 1):
            # A signal ends the segment, so a pipeline that lags would never get this far.
            Path(f"reached-{int(os.environ['RANK']) // 2}").touch()
            wait_until(lambda: Path("reached-0").exists() and Path("reached-1").exists())
            signals.current_watch().request(signal.SIGTERM)
        return forward(stage, microbatch, *args, **kwargs)

    def fit(**options):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(SAMPLES, 4), nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 3))
        data = (torch.arange(SAMPLES), torch.arange(SAMPLES) % 3)
        with mock.patch.object(Stage, "update", logging_update):
            heturun.fit(model, data, batch_size=2, accumulate=6, epochs=1, checkpoint="ck", resume=True, **options)

    with (
        mock.patch.object(signals, "TRAINING_SHARE", 0.0),
        mock.patch.object(Stage, "forward", signalling_forward),
        pytest.raises(Preempted),
    ):
        fit(grace=200, **ELASTIC[name])
    position = dcp.read_values(dcp.latest("ck"))["position"]
    assert position["samples"] == len(log.read_text().split()) < 48
    fit(**ELASTIC[name])
    assert sorted(map(int, log.read_text().split())) == list(range(SAMPLES))


def run_in(directory, test, parameter):
    os.chdir(directory)
    test(parameter)


@thorough
@pytest.mark.xdist_group("simulated_gpu")
@pytest.mark.parametrize(
    ("test", "parameter", "flags"),
    [
        (test_a_run_that_is_stopped_within_an_update_resumes_to_a_plain_loops_weights, 1, ""),
        (
            test_elastic_pipelines_stop_within_their_second_update_and_apply_each_sample_once,
            "predicted",
            "--overlap-sync",
        ),
        (
            test_elastic_pipelines_stop_within_their_second_update_and_apply_each_sample_once,
            "local-sgd",
            "--replica-transport nccl",
        ),
    ],
    ids=["allreduce", "predicted", "local-sgd"],
)
def test_the_same_holds_over_nccl(tmp_path, test, parameter, flags):
    outcomes = simulated_gpu.launch(
        4,
        run_in,
        tmp_path,
        test,
        parameter,
        machine=simulated_gpu.Machine(serial_nccl=True),
        env={"HETURUN_ARGS": f"--placement 2x2 --device cuda --backend nccl --tf32 off {flags}"},
        stop_on_failure=True,
        preload=("pipeline.api.fit",),
    )
    printed = "".join(f"{outcome.output}{outcome.error or ''}" for outcome in outcomes)
    assert [outcome.status for outcome in outcomes] == [0] * 4 and "falling back" not in printed, printed
    assert "cannot finish within --grace" in printed
    assert not any(outcome.counters.faults for outcome in outcomes)


STALLS_UNTIL_SIGNALLED = f"""
import os, time, heturun, torch
from torch import nn
from pipeline.cluster import signals
from pipeline.stage.stage import Stage

def forward(stage, microbatch, *args, forward=Stage.forward, **kwargs):
    if microbatch == 8 and not os.path.exists("resumes"):
        print("stalls", flush=True)
        while not signals.current_watch().number:
            time.sleep(0.01)
    return forward(stage, microbatch, *args, **kwargs)

def update(stage, rate, update=Stage.update):
    with open("applied", "a") as file:
        print(*stage.weights.gradients[0].any(1).nonzero().flatten().tolist(), file=file)
    update(stage, rate)

Stage.forward, Stage.update, signals.TRAINING_SHARE = forward, update, 0.0
torch.manual_seed(0)
data = torch.arange({SAMPLES}), torch.arange({SAMPLES}) % 3
model = nn.Sequential(nn.Embedding({SAMPLES}, 4), nn.Linear(4, 3))
heturun.fit(model, data, batch_size=2, microbatches=1, accumulate=6, epochs=1)
"""


@thorough
@pytest.mark.forkable
def test_under_replan_another_layout_trains_the_samples_that_a_snapshot_has_handed_back(tmp_path):
    (tmp_path / "train.py").write_text(STALLS_UNTIL_SIGNALLED)
    with local_hosts(tmp_path, ["train.py", "--placement", "1x2", "--preduce"]) as hosts:
        first = hosts.launcher("home", "-w", "2")
        first.wait_for("(?s)stalls.*stalls")
        first.process.terminate()
        first.ends_with(128 + signal.SIGTERM)
        assert "cannot finish within --grace" in first.text()
        assert len((tmp_path / "applied").read_text().split()) == 24
        (tmp_path / "resumes").touch()
        hosts.launcher("home").ends_with(0)
    assert sorted(map(int, (tmp_path / "applied").read_text().split())) == list(range(SAMPLES))
