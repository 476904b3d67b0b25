"""What would keep a job on two hosts from saving or resuming: a directory of one host, and an ssh agent."""

import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, LIMIT_S, clean_environment, program
from tests.helpers.netns import TwoHosts, start_sshd, two_hosts

HOSTS = "nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 1}]"
LAYOUT = """
from heturun import rcpu
two = [[rcpu("w0", 0), rcpu("w1", 0)]]
stages = [[rcpu("w0", 0)], [rcpu("w1", 0)]]
"""
FITTING = """
import os, sys, threading, heturun, torch
from pipeline.checkpointing import visibility
directory, late_s = sys.argv.pop(1), float(sys.argv.pop(1))
if late_s:  # the second host sees the directory only after a while, as through NFS's cache
    os.makedirs("shared", exist_ok=True)
    link = lambda: os.symlink(os.path.abspath("shared"), directory)
    link() if os.environ["RANK"] == "0" else threading.Timer(late_s, link).start()
else:
    visibility.CACHE_S = 0
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Linear(6, 3))
heturun.fit(model, (torch.randn(16, 6), torch.arange(16) % 3), checkpoint=directory, no_plots=True)
"""
TRAINING = """
import sys, heturun, torch, transformers
from pipeline.checkpointing import visibility
from tests.helpers.trainer_rows import Net, collate, row
visibility.CACHE_S = 0
arguments = transformers.TrainingArguments(sys.argv.pop(1), use_cpu=True, remove_unused_columns=False)
trainer = heturun.Trainer(Net(), arguments, collate, train_dataset=[row(index) for index in range(16)])
trainer.train()
"""
SAVING = """
import os, sys, heturun, torch, transformers
private = sys.argv.pop(1)
class Network(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(inputs), labels)}
torch.manual_seed(0)
rows = [{"inputs": torch.randn(4), "labels": number % 4} for number in range(32)]
for directory in ("shared", private):
    model = Network(4, 4)
    pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), batch_size=8)
    for epoch in range(2):
        for batch in pipe.batches(rows):
            pipe.step(batch)
        pipe.save(f"{directory}/loop")
    pipe.close()
    arguments = transformers.TrainingArguments(f"{directory}/trainer", max_steps=2, disable_tqdm=True, use_cpu=True)
    heturun.Trainer(Network(4, 4), arguments, train_dataset=rows).train()
"""
EVERY_FRONT_END = """
import sys, heturun, torch, transformers
directory = sys.argv.pop(1)
class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)
    def forward(self, inputs, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.second(self.first(inputs)), labels)}
torch.manual_seed(0)
rows = [{"inputs": torch.randn(4), "labels": number % 4} for number in range(64)]
heturun.fit(Network(), rows, batch_size=8, checkpoint=f"{directory}/fit", resume=True, no_plots=True)
model = Network()
pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), batch_size=8)
for batch in pipe.batches(rows):
    pipe.step(batch)
pipe.save(f"{directory}/loop")
pipe.close()
arguments = transformers.TrainingArguments(f"{directory}/trainer", max_steps=4, save_steps=2, use_cpu=True)
heturun.Trainer(Network(), arguments, train_dataset=rows).train()
"""
COMPUTING = """
import os, time, heturun, torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
optimizer.register_step_pre_hook(lambda *_: time.sleep(0.2 * os.path.exists("slow")))
saving = {"checkpoint": "ck", "resume": True}
data = torch.randn(400, 4), torch.arange(400) % 2
heturun.fit(model, data, optimizer=optimizer, batch_size=4, disp_batches=10, no_plots=True, **saving)
"""


def run_job(net: TwoHosts, folder: Path, words: list[str], *, prefix: tuple[str, ...] = (), status: int = 0) -> str:
    (folder / "hosts.yml").write_text(HOSTS)
    command = net.command("w0", [*prefix, *HETURUN, "-c", "hosts.yml", *words])
    done = subprocess.run(
        command, cwd=folder, env=clean_environment(), capture_output=True, text=True, timeout=4 * LIMIT_S
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def run_fit(folder: Path, launcher: list[str], flags: list[str], *, late_s: float = 0, status: int = 0) -> str:
    (folder / "train.py").write_text(FITTING)
    (folder / "layout.py").write_text(LAYOUT)
    with two_hosts(private=True) as net:
        script = [sys.executable, "train.py", f"{net.local}/ck", str(late_s), *flags]
        return run_job(net, folder, ["-i", str(net.key), *launcher, *script], status=status)


@thorough(except_cases=["stages"])
@pytest.mark.parametrize(
    ("launcher", "flags", "action"),
    [
        pytest.param([], ["--placement", "layout.py:stages"], "write", id="stages"),
        pytest.param([], ["--placement", "layout.py:two", "--resume", "--preduce"], "resume", id="resume"),
        pytest.param(["--max-restarts", "1"], ["--placement", "layout.py:two"], "resume", id="restarts"),
    ],
)
def test_a_directory_of_one_host_is_refused_if_the_job_would_lose_its_work(
    tmp_path: Path, launcher: list[str], flags: list[str], action: str
) -> None:
    output = run_fit(tmp_path, launcher, flags, status=2)
    assert f"is not visible on w1, so the job cannot {action} its checkpoints" in output
    assert not re.search(r"step \d+/\d+", output)


@thorough
def test_a_trainer_whose_stages_see_different_directories_is_refused_before_its_first_step(tmp_path: Path) -> None:
    pytest.importorskip("accelerate")
    (tmp_path / "train.py").write_text(TRAINING)
    (tmp_path / "layout.py").write_text(LAYOUT)
    with two_hosts(private=True) as net:
        script = [sys.executable, "train.py", f"{net.local}/out", "--placement", "layout.py:stages"]
        output = run_job(net, tmp_path, ["-i", str(net.key), *script], status=2)
    assert f"output_dir {net.local}/out is not shared" in output
    assert "is not visible on w1, so the job cannot write its checkpoints" in output
    assert "step 1: loss" not in output


@thorough
def test_a_directory_that_becomes_visible_late_takes_the_checkpoints(tmp_path: Path) -> None:
    output = run_fit(tmp_path, [], ["--placement", "layout.py:stages"], late_s=10)
    assert "is not shared" not in output
    assert list(tmp_path.glob("shared/step-*"))


@thorough
def test_a_loop_and_a_trainer_warn_once_of_a_directory_that_one_host_does_not_see(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SAVING)
    (tmp_path / "layout.py").write_text(LAYOUT)
    with two_hosts(private=True) as net:
        script = [sys.executable, "train.py", str(net.local), "--placement", "layout.py:two"]
        output = run_job(net, tmp_path, ["-i", str(net.key), *script])
    warned = re.findall(r"(\S+) is not shared: what w0 writes there is not visible on w1", output)
    assert warned == [f"{net.local}/loop", f"{net.local}/trainer"], output
    assert not list(tmp_path.glob("shared/*/.shared-*"))


@thorough
@pytest.mark.parametrize("passphrase", ["", "a passphrase"])
def test_a_job_with_restarts_warns_if_its_key_works_only_through_an_agent(tmp_path: Path, passphrase: str) -> None:
    with two_hosts() as net:
        key = shutil.copy(net.key, tmp_path / "key")
        shutil.copy(f"{net.key}.pub", tmp_path / "key.pub")
        subprocess.run(["ssh-keygen", "-q", "-p", "-P", "", "-N", passphrase, "-f", key], check=True, timeout=LIMIT_S)
        # An agent of the test's own, which ends with the launcher.
        with_agent = ("ssh-agent", "sh", "-c", 'ssh-add -q "$0" && exec "$@"', str(net.key))
        words = ["--launcher", "ssh", "-i", str(key), "--max-restarts", "1", *program("import time; time.sleep(8)")]
        output = run_job(net, tmp_path, [*words, "--checkpoint", "ck"], prefix=with_agent)
    assert output.count("logins to w1 need your ssh agent") == bool(passphrase), output


@thorough
@pytest.mark.skipif(not shutil.which("bindfs") or not Path("/dev/fuse").exists(), reason="needs bindfs")
@pytest.mark.parametrize("layout", ["stages", "two"])
def test_every_front_end_saves_at_once_on_a_mount_that_remembers_missing_names(tmp_path: Path, layout: str) -> None:
    pytest.importorskip("accelerate")
    (tmp_path / "train.py").write_text(EVERY_FRONT_END)
    (tmp_path / "layout.py").write_text(LAYOUT)
    with two_hosts(ssh=False, private=True) as net:
        mount = ["bindfs", "-o", "negative_timeout=50", net.private("w0"), net.private("w1")]
        subprocess.run(mount, check=True)
        try:
            start_sshd(net, "w1")
            script = [sys.executable, "train.py", str(net.local), "--placement", f"layout.py:{layout}"]
            output = run_job(net, tmp_path, ["-i", str(net.key), *script])
        finally:
            subprocess.run(["umount", "-l", net.private("w1")], check=True)
        saved = {path.parent.relative_to(net.private("w0")) for path in net.private("w0").rglob("latest")}
    assert "is not shared" not in output and "to become visible" not in output
    assert set(map(str, saved)) == {"fit", "loop", "trainer/checkpoint-2/heturun", "trainer/checkpoint-4/heturun"}


@thorough
def test_a_launcher_without_a_worker_finds_the_snapshots_of_a_computed_directory(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(COMPUTING)
    (tmp_path / "hosts.yml").write_text("nodes: [{host: w1, workers: 1, chief: true}]")
    (tmp_path / "slow").touch()
    environment = clean_environment(XDG_STATE_HOME=str(tmp_path / "state"), TMPDIR=str(tmp_path))
    with two_hosts() as net:
        words = ["-c", "hosts.yml", "-i", str(net.key), "--replan", "--no-standby", sys.executable, "train.py"]
        command = net.command("w0", [*HETURUN, *words, "--snapshot-every", "1s"])
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, cwd=tmp_path, env=environment, **output) as first:
            assert any("step 30/" in line for line in first.stdout)
            first.send_signal(signal.SIGINT)
            first.communicate(timeout=4 * LIMIT_S)
        (tmp_path / "slow").unlink()
        done = subprocess.run(command, cwd=tmp_path, env=environment, timeout=4 * LIMIT_S, **output)
    assert done.returncode == 0, done.stdout
    assert int(re.search(r"resumed from a snapshot after (\d+) updates", done.stdout)[1]) >= 15
