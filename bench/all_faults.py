"""One real job through all faults of a long run, against an undisturbed one. It needs root.

    python bench/all_faults.py

Two hosts are network namespaces with ssh, each with one pipeline of two stages. The job is the README's command
for ResNet-50, with its preset. `SMALL` gives it a perceptron on handwritten digits, and a sixteenth of the batch and of
the learning rate. The launcher's delays are shortened.
"""

import argparse
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import psutil
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from sklearn.datasets import load_digits

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.fault_injection import ROOT, FaultyJob
from tests.helpers.netns import TwoHosts, start_sshd, two_hosts, why_not

FLAGS = "--pipeline pipedream --preduce --checkpoint checkpoints --resume --export weights.safetensors --no-plots"
SMALL = "--model train.py:perceptron --dataset train.py:digits --device cpu --workers 1"
SMALL += " --global-batch 128 --batch-size 16 --learning-rate 0.128"
DEADLINES = {"left_out_s": 2, "host_retry_s": 2}
TEST_SAMPLES = 517
STALL_S = 35.0
LIMIT_S = 240.0
FINISH_S = 800.0  # for the rest of the training, which may be all of its 900 steps
TOLERANCE = 0.015  # of the accuracy; two standard errors of a test set of this size


class DigitsJob(FaultyJob):
    """Two pipelines, on two hosts or without `net` on this one. Their train.py is a copy of faulty_digits.py."""

    def __init__(self, folder: Path, *, stages: int, script: Sequence[str], net: TwoHosts | None = None) -> None:
        pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
        torch.save((pixels[order].float() / 16, labels[order]), folder / "digits.pt")
        self.script = Path(shutil.copy(ROOT / "tests/helpers/scripts/faulty_digits.py", folder / "train.py"))
        on_hosts = {}
        if net is not None:
            nodes = [{"host": host, "workers": stages, "chief": host == "w0"} for host in ("w0", "w1")]
            (folder / "hosts.yml").write_text(json.dumps({"nodes": nodes}))
            more = ["-c", "hosts.yml", "-i", str(net.key)]
            on_hosts = {"launcher": "auto", "more": more, "hosts": ("w0", "w1"), "prefix": net.command("w0", [])}
        command = [*script, *FLAGS.split()]
        environment = {"HETURUN_DEADLINES": json.dumps(DEADLINES)}
        super().__init__(
            folder, stages=stages, pipelines=2, command=command, restarts=20, environment=environment, **on_hosts
        )

    def says(self, pattern: str) -> None:
        self.wait_until(lambda: re.search(pattern, self.text()), within_s=LIMIT_S, what=repr(pattern))

    def trains_on(self, *pipelines: int) -> None:
        now = time.time()
        for pipeline in pipelines:
            self.wait_for("update", 5, pipeline=pipeline, stage=0, after=now, within_s=LIMIT_S)

    def edit(self, old: str, new: str) -> None:
        self.script.write_text(self.script.read_text().replace(f'"{old}"', f'"{new}"'))

    def final_accuracy(self) -> float:
        """Let the job finish, and evaluate its export with plain PyTorch."""
        (self.folder / "hurry").touch()
        assert self.finish(within_s=FINISH_S) == 0, self.tail()
        assert "relu" not in (self.folder / "updates").read_text()
        weights = load_file(self.folder / "weights.safetensors")
        values, labels = (tensor[-TEST_SAMPLES:] for tensor in torch.load(self.folder / "digits.pt"))
        for layer in range(2):
            values = F.linear(values, weights[f"{layer}.weight"], weights[f"{layer}.bias"]).tanh()
        logits = F.linear(values, weights["2.weight"], weights["2.bias"])
        return (logits.argmax(1) == labels).float().mean().item()


def a_loader_is_killed(job: DigitsJob, net: TwoHosts) -> None:
    for loader in psutil.Process(job.pid(1)).children():
        os.kill(loader.pid, signal.SIGKILL)
    job.says("a new process takes over its batches")


def the_checkpoint_disk_hangs(job: DigitsJob, net: TwoHosts) -> None:
    (job.folder / "disk-hangs").touch()
    job.says("the disk has not answered|is still being written")
    job.trains_on(0, 1)
    (job.folder / "disk-hangs").unlink()


def all_pipelines_are_silent(job: DigitsJob, net: TwoHosts) -> None:
    for pipeline in range(2):
        job.freeze(pipeline)
    time.sleep(STALL_S)
    job.says("the job will wait up to")
    for pipeline in range(2):
        job.thaw(pipeline)


def a_gpu_fails_and_the_script_is_edited(job: DigitsJob, net: TwoHosts) -> None:
    (job.folder / "bad-gpu-1").touch()
    job.says("pipeline 1 stays out: .*ECC")
    job.edit("tanh", "relu")
    (job.folder / "bad-gpu-1").unlink()
    job.says("pipeline 1 stays out: .*train.py changed .* results differ")
    job.edit("relu", "tanh")


def a_host_reboots_and_the_last_pipeline_is_killed(job: DigitsJob, net: TwoHosts) -> None:
    net.kill("w1")
    job.says("pipeline 1 stays out: .*Connection refused")
    job.trains_on(0)
    job.kill(0)
    job.says(r"(?s)the job starts again from \S*checkpoints/step-.*resumed from")
    job.trains_on(0)
    start_sshd(net, "w1")


FAULTS = (
    a_loader_is_killed,
    the_checkpoint_disk_hangs,
    all_pipelines_are_silent,
    a_gpu_fails_and_the_script_is_edited,
    a_host_reboots_and_the_last_pipeline_is_killed,
)


def run(folder: Path, *, disturbed: bool) -> float:
    """Return the test accuracy of one job."""
    folder.mkdir(parents=True)
    script = [str(ROOT / "train_resnet.py"), "--preset", "resnet50-imagenet", *SMALL.split()]
    with two_hosts() as net, DigitsJob(folder, stages=2, script=script, net=net) as job:
        job.trains_on(0, 1)
        for fault in FAULTS if disturbed else ():
            began = time.monotonic()
            fault(job, net)
            job.trains_on(0, 1)
            name = fault.__name__.replace("_", " ")
            print(f"{name}: both pipelines train after {time.monotonic() - began:.0f} s", flush=True)
        accuracy = job.final_accuracy()
        assert not net.wait_until_empty(within_s=20)
    return accuracy


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=["disturbed", "undisturbed"])
    parser.add_argument("--work", type=Path, help="keep the jobs' files here")
    options = parser.parse_args()
    if why_not():
        sys.exit(why_not())
    accuracies = []
    with tempfile.TemporaryDirectory() as temporary:
        for name in [options.only] if options.only else ["disturbed", "undisturbed"]:
            accuracies.append(run(Path(options.work or temporary, name).absolute(), disturbed=name == "disturbed"))
            print(f"{name}: test accuracy {accuracies[-1]:.1%}", flush=True)
    return 0 if accuracies[0] >= accuracies[-1] - TOLERANCE else 1


if __name__ == "__main__":
    sys.exit(main())
