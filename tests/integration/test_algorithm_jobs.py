"""Schedules, synchronisers and front ends in real processes, against plain PyTorch. See `algorithms_script.py`."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from heturun.launch.backends.mpi import find_mpirun
from tests.conftest import quick
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.helpers.scripts import algorithms_script
from tests.helpers.scripts.algorithms_script import (
    ALGORITHMS,
    BATCH_SIZE,
    LEARNING_RATE,
    ONE_PIPELINE,
    UPDATES,
    Deep,
    assert_equals_reference,
    plain_sgd,
    rows,
    train,
)


@quick
@scenario("2x2")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_two_pipelines_of_two_stages_follow_the_recurrence(name):
    if train(name).is_main:
        assert_equals_reference(Path(), name)


@quick
@scenario("2x2")
def test_a_run_that_resumes_under_another_partition_equals_a_plain_loop():
    assert train("default", "--partition", "1,3", "--checkpoint", "saved", "--max-steps", "3").steps == 3
    result = train("default", "--partition", "3,1", "--checkpoint", "saved", "--resume")
    assert result.steps == UPDATES
    if result.is_main:
        assert len(list(Path("saved").glob("step-*"))) == 2
        assert_equals_reference(Path(), "default")


@quick
@scenario("2x2")
def test_a_trainer_on_two_pipelines_of_two_stages_equals_a_plain_loop():
    from transformers import TrainingArguments

    from heturun import Trainer  # under torchrun, before the arguments are built

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH_SIZE,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=LEARNING_RATE,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        train_sampling_strategy="sequential",
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(Deep(), arguments, train_dataset=rows())
    trainer.train()
    trainer.save_model()
    if is_first_rank():
        expected = dict(plain_sgd(Deep).state_dict())
        torch.testing.assert_close(load_file("out/model.safetensors"), expected, atol=1e-6, rtol=0)
    if train("default").is_main:  # `fit` ends the Trainer's job, which is still open
        assert_equals_reference(Path(), "default")


@quick
@pytest.mark.forkable
@pytest.mark.skipif(find_mpirun() is None, reason="no Open MPI here")
def test_a_job_under_mpirun_equals_a_plain_loop(tmp_path):
    mpirun = (find_mpirun().path, "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-np", "2")
    bounded = ("timeout", "--kill-after", "30", "250")  # unlike a kill, its SIGTERM lets mpirun end the ranks
    command = [*bounded, *mpirun, sys.executable, algorithms_script.__file__, "default", *ONE_PIPELINE]
    done = subprocess.run(command, cwd=tmp_path, env=clean_environment(), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert_equals_reference(tmp_path, "default")
