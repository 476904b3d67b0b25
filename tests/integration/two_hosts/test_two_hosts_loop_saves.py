"""`pipe.save` into a directory that only one of two hosts has."""

import re
import sys
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.netns import two_hosts
from tests.integration.two_hosts.test_two_hosts_warnings import LAYOUT, run_job

SAVING_TWICE = """
import sys, heturun, torch
from pipeline.errors import UserError
private = sys.argv.pop(1)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Linear(6, 3))
pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), batch_size=8)
for batch in pipe.batches((torch.randn(16, 6), torch.arange(16) % 3)):
    pipe.step(batch)
pipe.save("first")
try:
    pipe.save(private)
except UserError as error:
    print(f"rank {pipe.rank} caught: {error}")
pipe.save("second")
"""


@thorough
@pytest.mark.parametrize("layout", ["stages", "two"])
def test_a_later_save_of_a_loop_into_a_directory_of_one_host_is_never_lost_silently(
    tmp_path: Path, layout: str
) -> None:
    (tmp_path / "train.py").write_text(SAVING_TWICE)
    (tmp_path / "layout.py").write_text(LAYOUT)
    with two_hosts(private=True) as net:
        script = [sys.executable, "train.py", f"{net.local}/ck", "--placement", f"layout.py:{layout}"]
        output = run_job(net, tmp_path, ["-i", str(net.key), *script])
    if layout == "stages":  # the save fails on all ranks, and the script can save elsewhere
        assert sorted(re.findall(r"rank (\d) caught: .* does not see the directory", output)) == ["0", "1"], output
    else:  # the first pipeline has saved, but the other host could not resume
        assert re.findall(r"(\S+) is not shared", output) == [f"{net.local}/ck"], output
    assert list(tmp_path.glob("second/step-*"))
