"""A relayed job under lost hosts, a lost launcher, an outage, a slow link and many relaunches."""

import os
import re
import signal
import time
from pathlib import Path

import pytest
from torch.testing import assert_close

from tests.conftest import search, thorough
from tests.helpers.deadlines import QUICK_HOST_LOSS, set_deadlines
from tests.helpers.link_delay import delayed
from tests.helpers.local_hosts import RESUMED, snapshot_steps, wait_until
from tests.helpers.nat_network import HOSTS
from tests.helpers.relayed_job import script_of, three_hosts
from tests.helpers.scripts import replan_script
from tests.helpers.scripts.relay_script import plain_training

pytestmark = [pytest.mark.forkable, pytest.mark.timeout(1800)]

NOTICE_S = 30  # a silent host is lost after 5 s; the workers would wait for 300


def status_sum(pids, field):
    statuses = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
    return sum(int(re.search(rf"{field}:\s+(\d+)", status)[1]) for status in statuses)


def newest_snapshot(job, host):
    return max(snapshot_steps(job.net.private(host)), default=0)


@thorough
def test_an_unplugged_host_and_a_killed_one_are_noticed_and_no_update_is_lost(tmp_path, monkeypatch):
    set_deadlines(monkeypatch, **QUICK_HOST_LOSS)
    with three_hosts(tmp_path, script_of("marked")) as job:
        job.spread("stages")
        for host, lose in (("w1", job.net.unplug), ("w2", job.net.kill)):
            lose(host)
            reason = f"host {host} is lost; layout"
            wait_until(lambda reason=reason: reason in job.launcher.text(), NOTICE_S)
            job.launcher.wait_for(f"(?s){reason}.*made step")
            job.net.kill(host)
            del job.guests[host]
        weights = job.finish()
    assert_close(weights, plain_training("marked").state_dict(), rtol=0, atol=1e-6)


@thorough
def test_the_planner_uses_a_relayed_host_and_a_restarted_launcher_resumes_with_it(tmp_path):
    script = [replan_script.__file__, "--batch-size", str(replan_script.GLOBAL_BATCH), "--microbatches", "6"]
    with three_hosts(tmp_path, [*script, "--export", "weights.safetensors"]) as job:
        fast = job.net.folder / "fast"
        job.variables[replan_script.FAST] = str(fast)
        job.launch()
        job.join("w1")
        job.launcher.wait_for(r"(?s)relaunch 1: host w1 joined.*Batch \[")
        saved_step = int(job.launcher.wait_for(RESUMED)[1])
        job.net.kill("w0")
        job.guests["w1"].wait_for("for a new one")

        job.launch()
        job.launcher.wait_for(r"(?s)layout \S+ on \S+ w1.*Batch \[")
        assert int(job.launcher.wait_for(RESUMED)[1]) >= saved_step
        fast.touch()
        weights = job.finish("weights.safetensors")
        assert [job.net.stray_packets(host) for host in HOSTS] == [0, 0, 0]
    assert_close(weights, replan_script.plain_weights(), rtol=0, atol=1e-5)


@thorough
def test_an_elastic_job_trains_through_an_outage_and_uses_the_host_again(tmp_path):
    # At a step per second, the job must outlast the host's return and the measuring of its link.
    script = script_of("marked", "--local-sgd", "--local-steps", "2", "--epochs", "16")
    with three_hosts(tmp_path, script) as job:
        job.spread("replicas")
        job.net.unplug("w2")
        outage_ends = time.monotonic() + 30
        job.step_until(rf"made step {job.step + 4}\.")
        time.sleep(max(0, outage_ends - time.monotonic()))
        job.net.plug("w2")
        job.step_until(r"(?s)relaunch [2-9]: [^\n]*layout 1x3.*made step")
        job.finish()


@thorough
def test_a_snapshot_and_a_paused_reader_on_a_slow_link_lose_no_host(tmp_path):
    with three_hosts(tmp_path, script_of("large")) as job:
        for host in HOSTS:
            job.net.limit(host, "20mbit")
        with delayed(job.net, 0.05):
            job.spread("replicas", hosts=2)
            carried = job.net.carried("w1")
            assert carried > 32e6
            resident_kb = status_sum(job.services(), "VmRSS")
            next_step = job.step + 1
            job.allow(next_step)
            wait_until(lambda: job.net.carried("w1") > carried + 1e6)  # the gradients are under way

            (reader,) = job.workers("w1")
            os.kill(reader, signal.SIGSTOP)
            time.sleep(60)
            assert status_sum(job.services(), "VmRSS") < resident_kb + 16_000
            os.kill(reader, signal.SIGCONT)
            job.launcher.wait_for(rf"made step {next_step}\.")
            assert not re.search("relaunch 2|is lost", job.launcher.text()), job.launcher.text()


@search
def test_threads_and_descriptors_stay_level_over_20_relaunches(tmp_path):
    script = script_of("marked", "--snapshot-every", "0.001s", "--epochs", "100")
    threads = []
    descriptors = []
    with three_hosts(tmp_path, script) as job:
        job.spread("stages", hosts=2)
        for relaunch in range(2, 22):
            # A job gives up after a few attempts that have saved nothing.
            saved_step = newest_snapshot(job, "w1")
            job.allow(job.step + 4)
            wait_until(lambda saved_step=saved_step: newest_snapshot(job, "w1") > saved_step)
            time.sleep(0.5)
            services = job.services()
            threads.append(status_sum(services, "Threads"))
            descriptors.append(sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in services))
            os.kill(job.workers("w0")[0], signal.SIGKILL)  # a joined host would be left out
            job.launcher.wait_for(rf"(?s)relaunch {relaunch}: .*made step")
    # A leak of one per relaunch would add 15; a snapshot that is being copied adds a few.
    assert min(threads[-5:]) <= min(threads[:5]) + 4, threads
    assert min(descriptors[-5:]) <= min(descriptors[:5]) + 4, descriptors
