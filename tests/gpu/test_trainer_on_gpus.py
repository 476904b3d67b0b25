"""`heturun.Trainer` on two simulated GPUs, started as by torchrun, against the stock class on the CPU."""

import os
import time
from types import SimpleNamespace

import pytest
from torch.testing import assert_close

from pipeline.transport.torch_dist import TorchTransport
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts.trainer_scripts import Run, causal_trainer
from tests.integration.test_trainer_jobs import weights

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
PRELOAD = ("pipeline.api.fit", "transformers.modeling_utils")


def train(directory, name):
    run = Run(name, SimpleNamespace(output_dir=directory, seed=0, learning_rate=0.1), stock=int(name == "stock"))
    trainer = causal_trainer(run, max_steps=2, optim="sgd", use_cpu=name == "stock", dataloader_pin_memory=False)
    trainer.train()
    trainer.save_model()
    loss = trainer.evaluate()["eval_loss"]
    trainer.end()
    return loss, str(trainer.args.device)


def train_rank(directory):
    os.environ["HETURUN_ARGS"] = "--placement 2x1 --device cuda --tf32 off"
    return train(directory, "split")


@thorough
def test_each_stage_trains_and_evaluates_on_its_own_gpu(tmp_path):
    found = simulated_gpu.run_ranks(2, train_rank, str(tmp_path), timeout_s=240, preload=PRELOAD)
    loss, _ = train(str(tmp_path), "stock")
    assert found == [(pytest.approx(loss, abs=1e-4), f"cuda:{rank}") for rank in range(2)]
    assert_close(weights(tmp_path / "split"), weights(tmp_path / "stock"), atol=1e-5, rtol=0)


def delay_receives():
    """Give a peer that fails after a send the time to exit."""
    receive = TorchTransport._irecv

    def receive_late(*arguments):
        time.sleep(1)
        return receive(*arguments)

    TorchTransport._irecv = receive_late


def train_float16_weights(directory):
    os.environ["HETURUN_ARGS"] = "--placement 2x1"
    run = Run("half", SimpleNamespace(output_dir=directory, seed=0, learning_rate=5e-5), stock=0)
    trainer = causal_trainer(run, fp16=True, adam_epsilon=1e-8, use_cpu=False, dataloader_pin_memory=False)
    trainer.model.half()
    if os.environ["RANK"] == "0":
        delay_receives()
    trainer.train()


@thorough
def test_float16_weights_under_fp16_are_refused_as_by_the_stock_class(tmp_path):
    for outcome in simulated_gpu.launch(2, train_float16_weights, str(tmp_path), preload=PRELOAD):
        assert outcome.error.startswith("UserError: AdamW would diverge on trained float16 weights"), outcome.output
        assert outcome.error.endswith("dtype=torch.float32 and use fp16=True")
