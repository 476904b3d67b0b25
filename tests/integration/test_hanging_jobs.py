"""Real jobs in which one rank hangs: it is the one that the journal names, and only a device that hangs is left out."""

import re

import pytest

from tests.conftest import thorough
from tests.helpers.deadlines import set_deadlines
from tests.helpers.local_hosts import local_hosts
from tests.helpers.scripts import hanging_script

pytestmark = pytest.mark.forkable
SCRIPT = [hanging_script.__file__, "--placement", "1x2", "--pipeline", "dp", "--checkpoint", "ck", "--resume"]


def faults(folder):
    return re.findall(r" fault +(.*)", (folder / "ck/journal.txt").read_text())


@thorough
def test_a_device_that_hangs_twice_is_blamed_and_left_out(tmp_path):
    with local_hosts(tmp_path, [*SCRIPT, "--timeout", "10"], HANGS_IN="model") as hosts:
        launcher = hosts.start("home", "-w", "2", "--replan", *hosts.script)
        launcher.wait_for(r"relaunch 2: device \S+1 is excluded .*layout 1x1")
        launcher.ends_with(0)
    assert len(faults(tmp_path)) == 2
    assert all(re.match(r"rank 1 .* hangs in F\d+, at \S+hanging_script.py", fault) for fault in faults(tmp_path))


@thorough
def test_a_rank_that_waits_for_data_is_named_but_keeps_its_device(tmp_path):
    with local_hosts(tmp_path, [*SCRIPT, "--timeout", "10"], HANGS_IN="data") as hosts:
        launcher = hosts.start("home", "-w", "2", "--replan", *hosts.script)
        relaunch = launcher.wait_for(r"relaunch 2: .*")[0]
    assert re.match(r"relaunch 2: rank 1 .* is stuck while it waits for data.*layout \d", relaunch)
    assert "is excluded" not in relaunch and "layout 1x1" not in relaunch


@thorough
def test_a_hang_in_a_later_step_ends_the_job_after_one_timeout_and_without_a_healthy_ranks_traceback(tmp_path):
    with local_hosts(tmp_path, [*SCRIPT, "--timeout", "8", "--no-shared-memory"], HANGS_IN="model") as hosts:
        launcher = hosts.start("home", "-w", "2", *hosts.script)
        launcher.ends_with(1, "pipeline 1) hangs in F")
    assert "PeerOverdue: waited 8 s for the gradients" in launcher.text()
    assert "Traceback" not in launcher.text() and "no progress for" not in launcher.text()


@thorough
def test_a_standstill_is_reported_long_before_the_timeout_and_ends_nothing(tmp_path, monkeypatch):
    set_deadlines(monkeypatch, still_s=2.0)
    with local_hosts(tmp_path, SCRIPT, HANGS_IN="callback") as hosts:
        launcher = hosts.start("home", "-w", "2", *hosts.script)
        launcher.wait_for(r"(?s)has been stalled for.*warning: rank 0 [^\n]* is stuck while it runs a callback")
        assert not launcher.shows("timeout on rank", within_s=2.0)
        assert launcher.process.poll() is None
