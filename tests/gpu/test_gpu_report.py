"""The machinery of `make test-gpu`, without a GPU."""

import sys

import pytest
import torch

from tests import gpu_report
from tests.conftest import thorough
from tests.helpers.gpu_jobs import JOBS, SAMPLES
from tests.simulated_gpu import JobResult
from tests.simulated_gpu.jobs import run_command, wrap_script


@pytest.mark.integration
def test_without_a_gpu_it_prints_one_line_and_writes_no_report(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert gpu_report.main(["--out", str(tmp_path / "report.md")]) == 0
    assert capsys.readouterr().out.splitlines() == [gpu_report.NO_GPU] and not list(tmp_path.iterdir())


@pytest.mark.integration
@pytest.mark.parametrize("flags", [["--only", "no such job"], ["--limit", "0"], ["--limit", "nan"]])
def test_bad_options_are_refused(flags):
    with pytest.raises(SystemExit, match="2"):
        gpu_report.main(flags)


def result(status, loss, output=""):
    events = [{"event": "window", "loss": loss}, {"event": "train", "loss": loss, "samples": SAMPLES}]
    return JobResult(status, output, events, [])


@pytest.mark.integration
@pytest.mark.parametrize(
    "on_gpu, benchmark_status, status, expected",
    [
        (result(0, 2.0005), 0, 0, "| passed |"),
        (result(0, 2.0005), 3, 1, "FAILED: exit status 3"),
        (result(0, 2.002), 0, 1, "more than 0.001 apart"),
        (result(0, float("nan")), 0, 1, "not all finite"),
        (result(None, 2.0, "the stacks"), 0, 1, "```\nthe stacks\n```"),
    ],
)
def test_the_report_has_each_verdict_and_the_benchmark(
    tmp_path, monkeypatch, on_gpu, benchmark_status, status, expected
):
    asked = []

    def train(folder, shape, *flags, devices, machine, **_):
        asked.append((devices, machine, flags[-2:]))
        return result(0, 2.0) if devices == "cpu" else on_gpu

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(gpu_report, "describe_machine", lambda simulated: ["one card"])
    monkeypatch.setattr(gpu_report, "train_with_heturun", train)
    monkeypatch.setattr(gpu_report, "run_command", lambda *_: (benchmark_status, "the speeds\n"))
    assert gpu_report.main(["--only", "gpipe", "--out", str(tmp_path / "report.md")]) == status
    report = (tmp_path / "report.md").read_text()
    assert expected in report and "the speeds" in report and "gpipe on mixed devices" in report
    assert asked[0] == ("mixed", None, ("--tf32", "off"))


def test_job_names_are_unique():
    assert len({job.name for job in JOBS}) == len(JOBS)


@pytest.mark.integration
@thorough
def test_a_job_that_hangs_prints_its_stacks_and_is_stopped(tmp_path):
    (tmp_path / "source").mkdir()
    script = tmp_path / "source" / "hangs.py"
    script.write_text("import time\ntime.sleep(600)\n")
    command = [sys.executable, str(wrap_script(tmp_path, script, None, timeout_s=0))]
    status, output = run_command(command, tmp_path / "log", {}, timeout_s=15)
    assert status is None and "most recent call first" in output


@pytest.mark.integration
@thorough
def test_a_job_is_run_and_reported_on_the_simulated_gpu(tmp_path):
    status = gpu_report.main(["--simulated", "--only", "pipeline dp", "--out", str(tmp_path / "report.md")])
    report = (tmp_path / "report.md").read_text()
    assert status == 0 and "1 of 1 jobs passed" in report and "nothing in this report ran on hardware" in report, report
