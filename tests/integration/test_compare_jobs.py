"""`heturun compare` and `heturun report` with real jobs: output files, resuming and termination."""

import json
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest

from heturun.compare.storage import read_comparison, read_run
from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, ROOT, clean_environment, end, heturun, processes_with

pytestmark = pytest.mark.forkable

# A fake trainer that writes metrics at the throughput given by --speed; --hetero halves it.
TRAINER = """
import json, sys, time
given = dict(zip(sys.argv, sys.argv[1:]))
if "--broken" in given:
    sys.exit("it is broken")
if "--for-ever" in given:
    print("ready", flush=True); time.sleep(100)
speed = float(given.get("--speed", 10)) / (2 if "--hetero" in given else 1)
with open(given["--metrics"], "w") as file:
    for update in range(10, int(given["--max-steps"]) + 1, 10):
        window = {"event": "window", "update": update, "samples_per_s": speed, "step_s": 8 / speed, "loss": 9 / update}
        file.write(json.dumps(window) + "\\n")
"""
COMMON_OPTIONS = ("-w", "1", "--launcher", "local", "--steps", "30", "--warmup", "10", "--out", "results")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a directory that contains the fake trainer."""
    (tmp_path / "train.py").write_text(TRAINER)
    return tmp_path


def compare(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return heturun("compare", *COMMON_OPTIONS, *words, "--", sys.executable, "train.py", cwd=folder)


@thorough
def test_each_run_gets_a_row_and_a_rerun_does_only_the_missing_trials(folder: Path) -> None:
    runs = ("--run", "slow: --speed 10", "--run", "quick: --speed 40")
    done = compare(folder, *runs, "--run", "wrong: --broken 1", "--hetero", "0", "--hetero", "slow:factor=2")
    assert done.returncode == 1, done.stderr
    table = (folder / "results" / "table.md").read_text()
    *_, quick, wrong, _, page = done.stdout.splitlines()
    assert quick.split()[:3] == ["quick", "40", "4.00x"] and wrong.split()[:2] == ["wrong", "failed"]
    assert page == "results/index.html" and "wrong: status 1: it is broken" in done.stdout
    rows = {tuple(row.split(" | ")[:2]): row for row in table.splitlines()[4:]}
    assert "| 40 | 4.00x | 200 |" in rows["| quick", "no stragglers"]
    assert "| 20 | 4.00x | 400 |" in rows["| quick", "every worker is 2 times slower"]
    assert "status 1: it is broken" in rows["| wrong", "no stragglers"]

    kept = json.loads((folder / "results" / "results.json").read_text())
    kept["results"] = [each for each in kept["results"] if each["label"] == "quick"]
    (folder / "results" / "results.json").write_text(json.dumps(kept))
    again = compare(folder, *runs, "--hetero", "0", "--hetero", "slow:factor=2")
    assert again.returncode == 0, again.stderr
    assert again.stderr.splitlines() == [
        "1 of 4: round 1, no stragglers: slow, 10.0 samples/s",
        "3 of 4: round 1, every worker is 2 times slower: slow, 5.0 samples/s",
    ]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--run", "preduse"], "did you mean preduce"),
        (["--rum", "preduce"], "unknown option --rum; did you mean --run?"),
        ([], "nothing to compare"),
        (["--run", "allreduce", "--rounds", "0"], "--rounds 0: expected 1 or more"),
        (["--run", "allreduce", "-i", "nowhere"], "-i nowhere: no such file"),
    ],
)
def test_usage_error_is_one_line_and_starts_nothing(folder: Path, words: list[str], said: str) -> None:
    done = compare(folder, *words)
    assert (done.returncode, done.stdout) == (2, "") and len(done.stderr.splitlines()) == 1
    assert said in done.stderr and not (folder / "results").exists()


def test_a_dry_run_prints_the_commands(folder: Path) -> None:
    done = compare(folder, "--run", "preduce", "--rounds", "2", "--dry-run")
    assert done.returncode == 0, done.stderr
    assert len(done.stdout.splitlines()) == 2 and not (folder / "results").exists()
    assert "train.py --sync preduce --max-steps 40" in done.stdout


@thorough(except_cases=["SIGKILL"])
@pytest.mark.forkable(enabled=False)  # looks for leftover processes by their command lines
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=lambda each: each.name)
def test_signal_ends_the_running_job_and_keeps_finished_results(folder: Path, number: int) -> None:
    marker = f"job-{secrets.token_hex(8)}"
    words = ["compare", *COMMON_OPTIONS, "--run", "a: --speed 10", "--run", "b: --for-ever 1"]
    process = subprocess.Popen(
        [*HETURUN, *words, "--", sys.executable, "train.py", marker],
        cwd=folder, env=clean_environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    try:
        log = folder / "results" / "trials" / "002" / "log.txt"
        wait_until(lambda: log.exists() and "ready" in log.read_text())
        os.kill(process.pid, number)
        said, _ = process.communicate(timeout=30)
        assert process.returncode == (130 if number == signal.SIGINT else -number), said
        assert ("run the same command again to resume" in said) == (number == signal.SIGINT)
        assert (folder / "results" / "index.html").exists() == (number == signal.SIGINT), "of what there is"
        wait_until(lambda: not processes_with(marker))
    finally:
        end(process, marker)
    kept = json.loads((folder / "results" / "results.json").read_text())
    assert [each["label"] for each in kept["results"]] == ["a"]


# Counts its training batches. While there is a file `slow`, those from the sixth on take a second.
COUNTING_FIT = """
import os, time, heturun, torch
points = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
data = points, (points[:, 0] > 0).long()
class Counting:
    def on_train_begin(self, *args, **more):
        Counting.has_begun = True
def loss(model, batch):
    if torch.is_grad_enabled() and hasattr(Counting, "has_begun"):
        with open("batches", "a") as file:
            file.write("x")
        time.sleep(os.path.exists("slow") and os.path.getsize("batches") > 5)
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
heturun.fit(
    torch.nn.Linear(4, 2), data, val=data, loss=loss, batch_size=8, epochs=2, callbacks=[Counting()], no_plots=True,
    checkpoint="mine", resume=True,
)
"""


@thorough
def test_a_trial_saves_on_sigterm_and_the_same_command_trains_only_the_rest(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(COUNTING_FIT)
    (tmp_path / "slow").touch()
    batches = tmp_path / "batches"
    batches.touch()
    script = str(tmp_path / "mine.py")
    words = ["compare", "-w", "1", "--run", "allreduce", "--target", "loss=0.001", "--", sys.executable, script]
    process = subprocess.Popen([*HETURUN, *words], cwd=tmp_path, env=clean_environment())
    try:
        wait_until(lambda: batches.stat().st_size > 5, within_s=120)
        process.terminate()
        assert process.wait(120) == 128 + signal.SIGTERM
    finally:
        end(process, script)
    assert batches.stat().st_size < 32, "no epoch has ended"
    assert (tmp_path / "out/compare/table.md").read_text().startswith("This report is partial: 1 unfinished")

    (tmp_path / "slow").unlink()
    done = heturun(*words, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "| 0 of 1 | missed |" in (tmp_path / "out/compare/table.md").read_text()
    (result,) = read_comparison(tmp_path / "out/compare").results
    assert result.figures.trained_samples == 8 * batches.stat().st_size == 512
    assert result.figures.trained_s > 1, "the slow batches of the first start count"
    assert not (tmp_path / "mine").exists() and not list(tmp_path.rglob("checkpoint"))


def wait_until(true: object, *, within_s: float = 30.0) -> None:
    assert callable(true)
    deadline = time.monotonic() + within_s
    while not true():
        assert time.monotonic() < deadline, "it did not come to that"
        time.sleep(0.05)


@thorough
def test_report_shows_comparisons_and_plain_logs_on_one_page(folder: Path) -> None:
    compare(folder, "--run", "a: --speed 10")
    (folder / "old.log").write_text("Epoch[0] Batch [20]\tSpeed: 123.00 samples/sec\taccuracy=0.1\n")
    (folder / "results" / "index.html").unlink()
    assert heturun("report", "results", cwd=folder).stdout == "results/index.html\n"
    assert heturun("report", ".", cwd=folder).stdout == "index.html\n", "a folder of comparisons"
    done = heturun("report", "results", "results/trials/001", "old.log", "--out", "all", cwd=folder)
    assert done.stdout == "all/index.html\n", done.stderr
    page = (folder / "all" / "index.html").read_text()
    assert re.findall(r"<tr><td>(.*?)</td><td class=\"number\">(.*?)</td>", page) == [
        ("a", "10"), ("results/trials/001", "10"), ("old.log", "123"),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["nowhere"], "nowhere: no such file"),
        (["train.py", "--out", "x"], "train.py: no training run found; expected results.json"),
        (["train.py", "train.py"], "train.py"),
    ],
)
def test_report_rejects_bad_inputs_in_one_line(folder: Path, words: list[str], said: str) -> None:
    done = heturun("report", *words, cwd=folder)
    assert (done.returncode, done.stdout) == (2, "") and said in done.stderr
    assert len(done.stderr.splitlines()) == 1


@thorough
def test_scenarios_run_on_different_numbers_of_workers(tmp_path: Path) -> None:
    done = heturun(
        "compare", "-w", "2", "--run", "allreduce", "--steps", "15", "--warmup", "5", "--out", str(tmp_path),
        "--scenario", "1: --placement 1x1", "--scenario", "2: --placement 1x2",
        "--", sys.executable, "train_resnet.py", "--emulate", "5,5", "--batch-size", "4", cwd=ROOT,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    figures = [result.figures for result in read_comparison(tmp_path).results]
    assert [(each.workers, each.trained_samples) for each in figures] == [(1, 80), (2, 160)]
    assert "The ideal line" in (tmp_path / "index.html").read_text()


@thorough
def test_real_training_yields_all_metrics(tmp_path: Path) -> None:
    """Runs two emulated replicas under partial reduce, end to end."""
    done = heturun(
        "compare", "-w", "2", "--launcher", "threads", "--run", "preduce", "--steps", "15", "--warmup", "5",
        "--out", str(tmp_path), "--", sys.executable, "train_resnet.py", "--placement", "1x2", "--pipeline", "dp",
        "--emulate", "5,5", "--batch-size", "4", cwd=ROOT,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    (result,) = json.loads((tmp_path / "results.json").read_text())["results"]
    figures = result["figures"]
    missing = {name for name, value in figures.items() if value is None}
    assert missing == {"validation", "progress"} and figures["curve"] == [], "emulation has no losses"
    assert figures["step_s"] >= 0.008 and 0 < figures["samples_per_s"] <= 2 * 4 / 0.008
    assert 1 <= figures["group"] <= 2 and 0 <= figures["bubble"] < 1 and figures["sent_bytes"] > 0


# Notes when each sample is trained. The logging pipeline is killed at its first batch of the second epoch.
COUNTING = """
import os, time, torch
from torch import nn
SIZE = 384
class Counter(nn.Linear):
    def forward(self, x):
        started = time.time()
        if torch.is_grad_enabled() and x[0, 1] == 1 and len(x) == 8:  # not a probe of the start-up
            if os.path.exists("validated") and os.environ["RANK"] == "0" and not os.path.exists("killed"):
                while not os.path.exists("saved/latest"):
                    time.sleep(0.01)
                open("killed", "w").close()
                os.kill(os.getpid(), 9)
            time.sleep(0.03)
            with open("batches.txt", "a") as file:
                file.write(f"{started} {time.time()} {len(x)}\\n")
        elif x[0, 1] == 2 and os.path.exists("batches.txt"):
            open("validated", "w").close()
            time.sleep(1)
        return super().forward(x)
def net(num_classes):
    return [Counter(2, num_classes)]
def rows(size, kind):
    rows = torch.utils.data.TensorDataset(torch.full((size, 2), kind), torch.arange(size) % 2)
    rows.classes = [0, 1]
    return rows
def data():
    return rows(SIZE, 1.0), rows(8, 2.0)
"""


@thorough
@pytest.mark.parametrize(
    "flags",
    [
        "--sync allreduce",
        "--preduce",
        "--adpsgd",
        "--local-sgd",
        "--sync ef_sgd --compressor int8",
        "--pipeline hetpipe",
    ],
)
def test_totals_equal_the_scripts_own_after_the_logging_pipeline_is_lost(flags: str, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(COUNTING)
    job = (
        "--model own.py:net --dataset own.py:data --placement 1x2 --batch-size 8 --accumulate 2 --epochs 2 "
        "--disp-batches 1 --hetero slow:pipeline=1,factor=2 --checkpoint saved --resume --no-plots"
    )
    command = (sys.executable, str(ROOT / "train_resnet.py"), *job.split(), *flags.split())
    restarts = ("--max-restarts", "1") if "allreduce" in flags else ()
    done = heturun("-w", "2", "--launcher", "local", *restarts, *command, cwd=tmp_path)
    assert done.returncode == 0 and (tmp_path / "killed").exists(), done.stdout + done.stderr

    batches = sorted(tuple(map(float, line.split())) for line in (tmp_path / "batches.txt").read_text().splitlines())
    figures = read_run(tmp_path / "out", warmup=1)
    repeated = sum(samples for *_, samples in batches) - figures.trained_samples
    assert figures.trained_samples == 2 * 384
    assert 0 <= repeated <= (16 if restarts else 0), "all-reduce loses the update under way"
    busy_s = sum(min(later[0] - batch[0], 0.15) for batch, later in pairwise(batches))
    assert 0.8 * busy_s < figures.trained_s < batches[-1][1] - batches[0][0] - 0.5, "a validation takes 1 s"
