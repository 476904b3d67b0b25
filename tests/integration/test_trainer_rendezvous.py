"""`heturun.Trainer` with torchrun's variables but without its agent, as in pods: rank 0 serves Accelerate's store."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.ports import free_port

pytest.importorskip("accelerate")

SCRIPT = """
import torch
import transformers
from heturun import Trainer
from tests.helpers.scripts.trainer_scripts import RANK, llama
from time import sleep

args = transformers.TrainingArguments("out", use_cpu=True, max_steps=1, save_strategy="no", ddp_timeout=60)
store = torch.distributed.distributed_c10d._get_default_store()
torch.distributed.barrier()
keys_of_accelerate = store.num_keys()
torch.distributed.barrier()
while RANK == 0 and store.num_keys() == keys_of_accelerate:  # until rank 1's Trainer has written to this store
    sleep(0.05)
del store

rows = [{"input_ids": [3, 4, 5], "labels": [3, 4, 5]}] * 16
result = Trainer(llama(), args, train_dataset=rows).train()
print("steps:", result.global_step)
"""


@pytest.mark.forkable(transformers=True)
def test_a_rank_may_reach_its_trainer_before_rank_zero(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with ExitStack() as cleanup:
        processes = []
        for rank in ("0", "1"):
            environment = clean_environment(RANK=rank, LOCAL_RANK=rank, **job)
            process = subprocess.Popen([sys.executable, "script.py"], cwd=tmp_path, env=environment, **streams)
            processes.append(cleanup.enter_context(process))
            cleanup.callback(process.kill)
        for process in reversed(processes):  # rank 1 would be the one to fail
            output, _ = process.communicate(timeout=120)
            assert process.returncode == 0, output
            assert "steps: 1" in output
