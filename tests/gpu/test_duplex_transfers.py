"""No schedule deadlocks over NCCL, even if a device runs one transfer at a time and any kernel waits for them all."""

import os

import pytest
import torch
from torch import nn

import heturun
from pipeline.schedules.orders import SCHEDULES
from tests import simulated_gpu
from tests.conftest import thorough
from tests.simulated_gpu import Machine

WORKERS = 3
BATCH = 3
RESERVING = ["pipedream --extra-in-flight 2 --accumulate 4 --predict-weights", "hetpipe --in-flight 7"]
RUNS = [*(name for name in SCHEDULES if name != "dp"), "pipedream --extra-in-flight 2", *RESERVING]


class NeverLoaded(set):
    def add(self, kernel) -> None:
        pass


def trained_weights(run: str, device: str) -> dict | None:
    schedule = SCHEDULES[run.split()[0]]
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(2 * WORKERS)))
    model[5].weight = model[0].weight
    samples = BATCH * (2 if schedule.flushes else 7)
    if run in RESERVING:
        samples = 12 * BATCH + 2  # the last batch and the validation's acknowledgements fit no reservation
    else:
        model[2].weight = model[1].weight  # of neighbours, also in the V placement
    data = tuple(torch.randn(2, samples, 4))
    partition = [1] * 2 * WORKERS if schedule.interleaves or schedule.v_shaped else [2] * WORKERS
    flags = f"--placement {WORKERS}x1 --device {device} --pipeline {run} --clip-grad-norm 1"
    if schedule.splits_batches:
        flags += f" --microbatches {BATCH}"
    result = heturun.fit(
        model,
        data,
        val=tuple(column[: 2 * BATCH] for column in data),
        loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
        optimizer="sgd",
        learning_rate=0.1,
        batch_size=BATCH,
        epochs=2 if run in RESERVING else 1,
        partition=partition,
        check=False,
        argv=flags.split(),
    )
    return {name: weight.cpu() for name, weight in result.weights.items()} if result.is_main else None


def run_all(folder, device: str, *, always_loads: bool = False) -> dict:
    from tests.simulated_gpu import kernels

    os.chdir(folder)
    weights = {}
    for run in RUNS:
        kernels._loaded = NeverLoaded() if always_loads else set()
        weights[run] = trained_weights(run, device)
    return weights


def run_on_gpus(folder, always_loads: bool) -> dict:
    weights = run_all(folder, "cuda", always_loads=always_loads)
    assert not any("host_staging" in place for place in simulated_gpu.counters.pcie)
    has_misfits = any("transport/nccl.py" in place and "D2H" in place for place in simulated_gpu.counters.pcie)
    assert has_misfits, simulated_gpu.counters.pcie
    return weights


@pytest.fixture(scope="module")
def on_cpus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cpu")
    return simulated_gpu.run_ranks(WORKERS, run_all, folder, "cpu", machine=None, timeout_s=280)[0]


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("simulated_gpu")
@pytest.mark.parametrize("always_loads", [False, True], ids=["lazy", "always loading"])
@pytest.mark.parametrize("flags", ["", "--nccl-duplex"], ids=["shared", "duplex"])
def test_every_schedule_with_tied_weights_has_the_result_of_cpus(tmp_path, on_cpus, always_loads, flags):
    machine = Machine(lazy_loading=True, serial_nccl=True)
    options = {"machine": machine, "env": {"HETURUN_ARGS": flags}, "timeout_s": 280}
    on_gpus = simulated_gpu.run_ranks(WORKERS, run_on_gpus, tmp_path, always_loads, **options)[0]
    assert all(on_gpus.values())
    torch.testing.assert_close(on_gpus, on_cpus)
