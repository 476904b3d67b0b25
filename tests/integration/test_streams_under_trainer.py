"""What a stream finds in an unchanged program under --trainer."""

import sys

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

PROGRAM = """
import os, torch, torch.distributed as dist, transformers
from pipeline.core import rank_reads

RANK = int(os.environ["RANK"])
walks = []
stock_callers = rank_reads.callers
rank_reads.callers = lambda: walks.append(1) or stock_callers()

def row(number):
    return {"x": torch.tensor([float(number), 1.0]), "labels": number % 2}

class Collective(torch.utils.data.IterableDataset):
    def __init__(self):
        self.size = int(os.environ["WORLD_SIZE"])

    def __iter__(self):
        for number in range(64):
            total = torch.tensor(number)
            if dist.is_initialized() and RANK == number % 2:  # on the real group, these would wait for ever
                dist.barrier()
                dist.all_reduce(total)
            yield row(int(total))

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        if type(x) is torch.Tensor and x.device.type == "cpu":
            seen.append(x[:, 0].int().tolist())
        return {"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}

class Counting(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        counts.append(len(walks))

def train(data):
    arguments = transformers.TrainingArguments(
        "out", per_device_train_batch_size=4, max_steps=8, use_cpu=True, report_to=[], save_strategy="no"
    )
    transformers.Trainer(Net(2, 2), arguments, train_dataset=data, callbacks=[Counting()]).train()

seen, counts = [], []
train([row(number) for number in range(64)])
assert counts[-1] == counts[2], f"without a stream, the stack was walked: {counts}"
train(Collective())
with open(f"seen-{RANK}", "w") as file:
    print(*sum(seen[-8:], []), file=file)
"""


@thorough
@pytest.mark.forkable(transformers=True)
def test_a_streams_collectives_reach_no_other_rank_and_its_stored_size_gets_one_warning(tmp_path):
    (tmp_path / "my.py").write_text(PROGRAM)
    done = heturun("-w", "2", "--trainer", sys.executable, "my.py", "--placement", "1x2", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    seen = [int(number) for file in tmp_path.glob("seen-*") for number in file.read_text().split()]
    assert sorted(seen) == list(range(64))
    assert done.stderr.count("WORLD_SIZE was read before training") == 1
