"""Each setting that the README recommends, through a kill, a freeze, the loss of either host and SIGTERM."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from pipeline.checkpointing.directory import find_latest, head_of
from tests.conftest import thorough
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.netns import NAMES, two_hosts
from tests.helpers.scripts import counting_script
from tests.helpers.scripts.counting_script import GLOBAL_BATCH, SAMPLES

SETTINGS = {  # stages on each host, the launcher's flags, the script's
    "dp": (1, "", "--pipeline dp --checkpoint-every 10"),
    "dp-replan": (1, "--replan", "--pipeline dp --checkpoint-every 10"),
    "dp-int8": (1, "", "--pipeline dp --compressor int8 --checkpoint-every 10"),
    "zb-h1-replan": (2, "--replan", "--pipeline zb-h1 --checkpoint-every 10"),
    "pipedream-preduce": (2, "", "--pipeline pipedream --preduce --checkpoint-every 1h"),
}
DEADLINES = {"outage_s": 20, "host_retry_s": 3}
LIMIT_S = 240.0
FREEZE_S = 6.0
JOURNAL = Path("ck/journal.txt")


def text_of(path):
    return Path(path).read_text() if Path(path).exists() else ""


def saved_step():
    latest = find_latest("ck")
    return 0 if latest is None else head_of(latest).step


class Job:
    """One command, which is given on w0 in the working directory."""

    def __init__(self, net, stages, launcher_flags, script_flags, *, across_hosts=False, deadlines=DEADLINES):
        self.net = net
        self.deadlines = deadlines
        shutil.copy(counting_script.__file__, "train.py")
        nodes = [{"host": host, "workers": stages, "chief": host == "w0"} for host in NAMES]
        Path("hosts.yml").write_text(json.dumps({"nodes": nodes}))
        rows = f"[[rcpu(host, stage) for host in {NAMES}] for stage in range({stages})]"
        if across_hosts:
            rows = f"[[rcpu(host, pipeline) for pipeline in range({stages})] for host in {NAMES}]"
        Path("layout.py").write_text(f"from pipeline.placement import rcpu\nmy_device = {rows}")
        self.command = (
            f"{sys.executable} -m heturun --max-restarts 20 {launcher_flags} -c hosts.yml -i {net.key} "
            f"--env HETURUN_DEADLINES python3 train.py {script_flags} --placement layout.py "
            f"--batch-size {GLOBAL_BATCH // 2} --checkpoint ck --resume --no-plots"
        ).split()

    def start(self):
        path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        env = clean_environment(PATH=path, HETURUN_DEADLINES=json.dumps(self.deadlines))
        with open("log", "a") as log:
            self.process = self.net.run_in(
                "w0", self.command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def until(self, condition):
        deadline = time.monotonic() + LIMIT_S
        while not condition():
            assert self.process.poll() is None and time.monotonic() < deadline, text_of("log")
            time.sleep(0.1)

    def after(self, action, pattern):
        """Do something, and wait until the journal's new lines match."""
        known = len(text_of(JOURNAL))
        action()
        self.until(lambda: re.search(pattern, text_of(JOURNAL)[known:], re.DOTALL))

    def worker_on(self, host):
        """Wait until a host has made some more forwards, and return the process of the last."""
        known = len(text_of("forwards"))
        self.until(lambda: text_of("forwards")[known:].count(host) >= 12)
        return int(re.findall(rf"{host} (\d+)\n", text_of("forwards"))[-1])

    def freeze(self, host):
        worker = self.worker_on(host)
        os.kill(worker, signal.SIGSTOP)
        time.sleep(FREEZE_S)
        os.kill(worker, signal.SIGCONT)

    def cut_power(self, host):
        self.worker_on(host)
        self.net.unplug(host)
        self.net.kill(host)


@thorough
@pytest.mark.forkable
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("setting", SETTINGS)
def test_every_sample_is_trained_through_all_faults(setting, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    is_elastic = "preduce" in setting
    with two_hosts(private=True) as net:
        job = Job(net, *SETTINGS[setting])
        job.after(job.start, " training " if is_elastic else " save ")
        job.after(lambda: os.kill(job.worker_on("w1"), signal.SIGKILL), " fault .* training ")
        job.after(lambda: job.freeze("w1"), " fault .*live again" if is_elastic else "")
        job.after(lambda: job.cut_power("w1"), " fault .* training " if "replan" in setting else " fault ")
        job.after(lambda: net.switch_on("w1"), " training ")

        job.worker_on("w1")
        job.cut_power("w0")
        job.process.wait(LIMIT_S)
        before_loss = saved_step()
        net.switch_on("w0")  # at once, so that it resets the connections of mpirun's daemons
        assert net.wait_until_empty(within_s=LIMIT_S) == {}
        after_loss = saved_step()
        assert after_loss > before_loss if is_elastic else after_loss >= before_loss > 0

        resumed = rf"launcher was lost.* resume +ck/step-{after_loss:08d}.* training "
        if "replan" in setting:  # the other host is not up yet
            net.unplug("w1")
            resumed = r"launcher was lost.* (resume +ck/step-|adopted the job ).* training "  # a snapshot may be newer
        job.after(job.start, resumed)
        job.worker_on("w0")
        job.process.terminate()
        assert job.process.wait(LIMIT_S) == 128 + signal.SIGTERM, text_of("log")
        reached = int(re.findall(r"reached step (\d+)", text_of(JOURNAL))[-1])
        assert saved_step() >= reached > after_loss, text_of("log")

    counts = counting_script.train(batch_size=GLOBAL_BATCH, argv=["--checkpoint", "ck", "--resume", "--no-plots"])
    if is_elastic:  # a replica that is lost takes with it the updates since its last average
        forwards = Counter(map(int, text_of("samples").split()))
        assert sorted(forwards) == list(range(SAMPLES))
        assert sum(count > 1 for count in forwards.values()) <= 20 * GLOBAL_BATCH
        assert int((counts == 0).sum()) <= 10 * GLOBAL_BATCH
    else:
        assert Counter(counts.round().tolist()) == {1.0: SAMPLES}


@thorough
@pytest.mark.forkable
@pytest.mark.timeout(600)
@pytest.mark.parametrize("setting", ["zb-h1", "pipedream --preduce"])
def test_pipelines_across_hosts_outlast_an_outage_if_elastic_and_blame_a_silent_host(setting, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with two_hosts(private=True) as net:
        job = Job(net, 2, "", f"--pipeline {setting}", across_hosts=True, deadlines={"outage_s": 8})
        job.after(job.start, " training ")
        if "preduce" in setting:
            job.worker_on("w1")
            net.unplug("w1")
            time.sleep(11)
            net.plug("w1")
            job.worker_on("w1")
            assert "will wait up to 300 s (--timeout)" in text_of("log")
            assert " fault " not in text_of(JOURNAL), text_of("log")

        job.cut_power("w1")
        time.sleep(8)
        net.switch_on("w1")
        job.until(lambda: "the job starts again" in text_of(JOURNAL))
        job.process.terminate()
        job.process.wait(LIMIT_S)
    blamed = re.findall(r"rank \d \((w\d), stage", text_of(JOURNAL))
    assert set(blamed) == {"w1"}, text_of("log")
