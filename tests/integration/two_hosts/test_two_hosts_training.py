"""Real training on two hosts: SDPipe's commands for ResNet and BERT, and a job with a killed rank."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from pipeline.datasets.nlp.bert_samples import SampleConfig
from pipeline.datasets.nlp.prepare_wiki import Job, prepare
from tests.conftest import shared_data, thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment
from tests.helpers.netns import TwoHosts, two_hosts

pytestmark = pytest.mark.forkable

SDPIPE_COMMAND = [
    "-c",
    "config/w0_w1.yml",
    "python3",
    "train_resnet.py",
    "--batch-size",
    "64",
    "--model",
    "resnet50",
    "--dataset",
    "imagenet",
    "--learning-rate",
    "0.01",
    "--weight-decay",
    "1e-4",
    "--epochs",
    "1",
    "--pipeline",
    "pipedream",
]
SMALLER = ["--image-size", "32", "--max-steps", "2", "--disp-batches", "1", "--validate-every", "0", "--workers", "0"]


@pytest.fixture(scope="module")
def hosts() -> Iterator[TwoHosts]:
    with two_hosts() as net:
        yield net


def start(net: TwoHosts, arguments: list[str]) -> subprocess.Popen[str]:
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    return net.run_in(
        "w0",
        [sys.executable, "-m", "heturun", "-i", str(net.key), "--timeout", "240", *arguments],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=clean_environment(PATH=path, OMP_NUM_THREADS="1"),
    )


def duplicate_images(images: Path, folder: Path) -> Path:
    """Build a data set with each image twice, since `images` has too few for four batches of 64."""
    for image in sorted(images.glob("*/*.JPEG")):
        place = folder / "train" / image.parent.name
        place.mkdir(parents=True)
        for copy in range(2):
            (place / f"{copy}.JPEG").symlink_to(image)
    return folder


@thorough
def test_sdpipe_resnet_command_trains_across_two_hosts(
    hosts: TwoHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HETURUN_NO_PLOTS")
    data = duplicate_images(shared_data("imagenet") / "train", tmp_path / "data")
    places = ["--data", str(data), "--out", str(tmp_path / "out"), "--runs", str(tmp_path / "runs")]
    job = start(hosts, [*SDPIPE_COMMAND, *SMALLER, *places])
    try:
        output, _ = job.communicate(timeout=800)
    finally:
        job.kill()
    assert job.returncode == 0, output[-4000:]
    assert "4 stages x 4 pipelines; schedule pipedream; blocks per stage 5,4,4,5" in output
    assert re.search(r"^\[w0/3/0\] 0 TRAIN loss \d+\.\d{4} acc", output, re.MULTILINE), output[-4000:]
    table = [line for line in output.splitlines() if "│" in line]
    assert sum("w0:cpu" in line for line in table) == 8 and sum("w1:cpu" in line for line in table) == 8
    assert (tmp_path / "out" / "timeline.png").stat().st_size > 1000
    assert hosts.wait_until_empty() == {}


def process_of_rank(net: TwoHosts, host: str, rank: int) -> int:
    """The pid of the training process of `rank` on `host`."""
    for pid, line in net.processes_in(host).items():
        environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        if "train_resnet.py" in line and f"RANK={rank}".encode() in environment:
            return pid
    raise AssertionError(f"no rank {rank} on {host}: {net.processes_in(host)}")


@thorough
def test_a_killed_rank_of_a_training_job_ends_it_on_both_hosts(hosts: TwoHosts, tmp_path: Path) -> None:
    places = ["--out", str(tmp_path / "out"), "--runs", str(tmp_path / "runs")]
    job = start(
        hosts,
        [
            "-c",
            "config/w0_w1.yml",
            "python3",
            "train_resnet.py",
            "--dataset",
            "digits",
            "--placement",
            "two_hosts_2x2",
            "--partition",
            "4,6",
            "--batch-size",
            "4",
            "--disp-batches",
            "1",
            "--epochs",
            "100",
            *places,
        ],
    )
    assert job.stdout is not None
    read = ""
    while "Epoch[0] Batch [3]" not in read:
        line = job.stdout.readline()
        assert line, f"the job ended early: {read}"
        read += line
    os.kill(process_of_rank(hosts, "w1", 3), signal.SIGKILL)
    try:
        output, _ = job.communicate(timeout=60)
    finally:
        job.kill()
    assert job.returncode == 128 + signal.SIGKILL, output[-3000:]
    assert output.splitlines()[-1] == "heturun: rank 3 (w1, stage 1, pipeline 1) was ended by signal 9 (SIGKILL)"
    assert hosts.wait_until_empty() == {}


def run_job(net: TwoHosts, folder: Path, line: str, *arguments: str) -> str:
    """Run a 2x2 job on both hosts, assert that it succeeds, and return its output."""
    places = ["--placement", "two_hosts_2x2", "--out", str(folder / "out"), "--runs", str(folder / "runs")]
    job = start(net, ["-c", "config/w0_w1.yml", "python3", *line.split(), *places, *arguments])
    try:
        output, _ = job.communicate(timeout=300)
    finally:
        job.kill()
    assert job.returncode == 0, output[-4000:]
    return output


@thorough
@pytest.mark.forkable(transformers=True)
def test_sdpipe_bert_command_logs_in_the_sdpipe_format(hosts: TwoHosts, tmp_path: Path) -> None:
    """Trains on Wikipedia shards, with a narrower model of the same depth."""
    text = tmp_path / "wiki.txt"
    shards = tmp_path / "shards"
    text.write_text((shared_data("wiki") / "wiki.test.raw").read_text(encoding="utf-8")[:200_000], encoding="utf-8")
    job = Job(recipe=SampleConfig(sequence_length=128, max_predictions=20), shards=2, dup_factor=1)
    prepare([text], shards, job, train_vocab=2000)
    line = "train_bert.py --batch-size 64 --learning-rate 1e-5 --epochs 5000 --pipeline pipedream --preduce"
    thinner = '{"hidden_size": 64, "num_attention_heads": 2, "intermediate_size": 128}'
    data = ["--data", str(shards), "--vocab", str(shards / "vocab.txt"), "--bert-config", thinner]
    said = run_job(hosts, tmp_path, f"{line} --epochs 1 --batch-size 2 --max-steps 2", *data)
    numbers = r"loss \d+\.\d{4}  lm \d\.\d{4}e[+-]\d\d ns \d\.\d{4}e[+-]\d\d lr \d\.\d{4}e-\d\d, time \d+\.\d{4}"
    assert re.search(rf"^\[w1/1/0\] 0 TRAIN {numbers}$", said, re.MULTILINE), said
