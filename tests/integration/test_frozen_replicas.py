"""An elastic --replan job sends frozen weights only if its pipelines have built different ones."""

import json
import sys

import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts.fit_script import Tied, plain_training

pytestmark = pytest.mark.forkable

SCRIPT = """
import json, os, time, torch, heturun
from pipeline.core.attempt import current_attempt
from pipeline.replicas.p2p.communicator import Communicator
from tests.helpers.scripts.fit_script import RATE, Tied, rows

pull_state = Communicator.pull_state
def recording(*arguments):
    tensors, values = pull_state(*arguments)
    with open("pulled.json", "w") as file:
        json.dump(list(tensors), file)
    return tensors, values
Communicator.pull_state = recording

torch.manual_seed(0)
model = Tied()
model.get_parameter(os.environ["DIFFERS"]).data += int(os.environ["RANK"])

class KilledOnce:
    def on_evaluate(self, args, state, control, **others):
        if "KILLS" in os.environ and not current_attempt(os.environ).is_relaunch:
            time.sleep(0.3)  # for the snapshots
            if state.global_step == 15:
                os.kill(os.getpid(), 9)

sgd = {"optimizer": "sgd", "learning_rate": RATE, "momentum": 0}
result = heturun.fit(model, rows(), val=rows(), batch_size=8, epochs=20, callbacks=[KilledOnce()], **sgd)
result.export("tuned.safetensors")
"""


def train_as_a_plain_loop(directory, **variables):
    (directory / "train.py").write_text(SCRIPT)
    flags = "--placement 1x2 --local-sgd --local-steps 1 --heartbeat-timeout 60 --snapshot-every 0.001s"
    done = heturun("-w", "2", "--replan", sys.executable, "train.py", *flags.split(), cwd=directory, **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    torch.manual_seed(0)
    expected = dict(plain_training(Tied(), 20))  # averaging after every SGD step equals all-reduce
    torch.testing.assert_close(load_file(directory / "tuned.safetensors"), expected, atol=1e-4, rtol=0)
    return done.stdout + done.stderr


@thorough
def test_equal_frozen_weights_are_not_sent(tmp_path):
    train_as_a_plain_loop(tmp_path, DIFFERS="layers.0.weight")
    pulled = json.loads((tmp_path / "pulled.json").read_text())
    assert "model.layers.0.weight" in pulled
    assert "model.layers.1.weight" not in pulled


@thorough
def test_differing_frozen_weights_are_sent_and_survive_a_relaunch(tmp_path):
    printed = train_as_a_plain_loop(tmp_path, DIFFERS="layers.1.weight", KILLS="1")
    assert "resumed from a snapshot" in printed
