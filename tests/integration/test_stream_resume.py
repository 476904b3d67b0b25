"""A job of several processes resumes far into a slow stream."""

import sys

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

pytestmark = pytest.mark.forkable
SCRIPT = """
import os, time, torch, heturun

class Stream(torch.utils.data.IterableDataset):
    def __init__(self, delay_s):
        self.delay_s = delay_s if os.environ["RANK"] == "0" else 0.0

    def __iter__(self):
        for index in range(10_000):
            if 120 <= index < 200:
                time.sleep(self.delay_s)
            yield torch.full((4,), index / 100), index % 3

def train(delay_s=0.0, **options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 3))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return heturun.fit(model, Stream(delay_s), optimizer=optimizer, batch_size=20, **options).weights

whole = train(max_steps=12)
train(max_steps=10, checkpoint="ck")
resumed = train(0.15, max_steps=12, checkpoint="ck", resume="", timeout=8)
if whole is not None:
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    print("EQUAL")
"""


@thorough
def test_skipping_for_longer_than_the_timeout_is_no_hang(tmp_path):
    (tmp_path / "my.py").write_text(SCRIPT)
    done = heturun("-w", "2", sys.executable, "my.py", "--placement", "2x1", "--device", "cpu", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "skipping to sample 200 of the stream" in done.stdout and "EQUAL" in done.stdout
