"""Recovery checkpoints and the resume of an edited script, on several stages and replicas."""

import time
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.checkpointing import dcp, recovery
from pipeline.checkpointing.directory import checkpoints, is_recovery
from tests.conftest import thorough
from tests.helpers.plugins.scenarios import scenario

X = torch.randn(1, 4, generator=torch.Generator().manual_seed(0)).repeat(16, 1)  # so the order does not matter
Y = torch.zeros(16, dtype=torch.long)


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3))


def plain_weights(rates):
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), 0.0, momentum=0.9)
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        optimizer.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        optimizer.step()
    return model.state_dict()


def fit(rate, data=(X, Y), *, before_step=None, **options):
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), rate, momentum=0.9)
    if before_step is not None:
        optimizer.register_step_pre_hook(before_step)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    command = {"batch_size": 4, "checkpoint": "ck", "resume": True, "no_plots": True, **options}
    return heturun.fit(model, data, optimizer=optimizer, scheduler=scheduler, **command)


@thorough(except_cases=["allreduce"])
@scenario("2x2")
@pytest.mark.parametrize("sync", ["allreduce", "local_sgd"])  # replicas of local SGD load checkpoints of their own
def test_a_new_rate_reaches_every_replica(sync):
    fit(0.1, epochs=1, sync=sync)
    result = fit(0.01, epochs=2, sync=sync)
    if result.is_main:
        rates = [rate * 0.99**step for step, rate in enumerate([0.1, 0.1, 0.01, 0.01])]
        torch.testing.assert_close(dict(result.weights), plain_weights(rates))


@thorough(except_cases=["default"])
@scenario("2x2")
@pytest.mark.parametrize(
    ("options", "is_written"),
    [({}, True), ({"pipeline": "pipedream"}, False), ({"checkpoint_every": 1000}, False)],
    ids=["default", "pipedream", "typed interval"],
)
def test_a_long_epoch_gets_recovery_checkpoints_unless_they_would_change_its_weights(options, is_written):
    data = X.repeat(20, 1), Y.repeat(20)

    def keep_recovery_checkpoints(*_):
        time.sleep(0.05)
        for path in filter(is_recovery, checkpoints(Path("ck"))):
            with suppress(FileNotFoundError):
                (path / "keep").touch()

    with mock.patch.object(recovery, "RECOVERY_INTERVAL_S", 0.5):
        result = fit(0.01, data, before_step=keep_recovery_checkpoints, **options)
    *earlier, last = checkpoints(Path("ck"))
    assert not is_recovery(last) and all(map(is_recovery, earlier)) and bool(earlier) == is_written
    if not is_written:
        return
    assert dcp.read_values(earlier[0])["updates"] < 40
    resumed = fit(0.01, data, resume=str(earlier[0]), checkpoint="continued")
    if result.is_main:
        torch.testing.assert_close(dict(result.weights), plain_weights([0.01 * 0.99**step for step in range(40)]))
        torch.testing.assert_close(dict(resumed.weights), dict(result.weights), rtol=0, atol=0)
