"""heturun --print k8s: pods that find each other and share the job's processes; no cluster is asked."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from heturun.__main__ import main
from tests.helpers.heturun_jobs import ROOT


def printed(folder: Path, capsys: pytest.CaptureFixture[str], nodes: str, *words: str) -> dict[str, Any]:
    """What is printed for these hosts, by kind."""
    (folder / "c.yml").write_text(f"nodes: [{nodes}]\nenv: {{FROM_FILE: '1'}}\n")
    status = main(["-c", str(folder / "c.yml"), "--env", "GIVEN=a b", "--print", "k8s", *words])
    shown = capsys.readouterr()
    assert status == 0, shown.err
    return {document["kind"]: document for document in yaml.safe_load_all(shown.out)}


def test_every_pod_runs_its_part_of_the_processes_and_finds_the_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    hosts = "{host: w0, workers: 4, gpus: 4, chief: true}, {host: w1, workers: 4, gpus: 4}"
    found = printed(tmp_path, capsys, hosts, "python3", "train.py", "it's")
    service, job = found["Service"], found["Job"]
    pod = job["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert (job["spec"]["completionMode"], job["spec"]["completions"], job["spec"]["parallelism"]) == ("Indexed", 2, 2)
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["selector"] == {"job-name": job["metadata"]["name"]}
    assert pod["subdomain"] == service["metadata"]["name"]
    words = shlex.split(container["command"][-1])
    options = dict(zip(words[2:12:2], words[3:12:2], strict=True))
    assert options["--master-addr"] == f"{job['metadata']['name']}-0.{pod['subdomain']}"
    assert (options["--nnodes"], options["--nproc-per-node"]) == ("2", "4")
    assert words[12:] == ["--no-python", "env", "-u", "OMP_NUM_THREADS", "python3", "train.py", "it's"]
    assert container["resources"]["limits"] == {"nvidia.com/gpu": 4}
    assert {each["name"]: each["value"] for each in container["env"]} == {"FROM_FILE": "1", "GIVEN": "a b"}
    assert container["envFrom"] == [{"secretRef": {"name": found["Secret"]["metadata"]["name"]}}]
    assert len(bytes.fromhex(found["Secret"]["stringData"]["HETURUN_KEY"])) == 32


def test_jobs_side_by_side_have_names_of_their_own_and_what_was_asked_for(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    layout = "from pipeline.placement import rgpu\n"
    layout += "both = [[rgpu('w0', 0, shared=True), rgpu('w0', 0, shared=True)]]\n"
    (tmp_path / "layouts.py").write_text(layout)
    command = ("--timeout", "90", "--env", "OMP_NUM_THREADS=2", "python3", "t.py", "--placement", "layouts.py:both")
    one, other = (printed(tmp_path, capsys, "{host: w0, workers: 2, gpus: 1, chief: true}", *command) for _ in range(2))
    assert one["Job"]["metadata"] == one["Service"]["metadata"] != other["Job"]["metadata"]
    (container,) = one["Job"]["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["limits"] == {"nvidia.com/gpu": 1}, "two workers share it"
    told = {each["name"]: each["value"] for each in container["env"]}
    assert told["HETURUN_TIMEOUT"] == "90" and " --no-python python3 " in container["command"][-1]


@pytest.mark.parametrize("option", ["--max-restarts=3", "--min-replicas=1", "--log-dir=logs"])
def test_what_pods_would_not_heed_is_refused(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["-w", "2", option, "--print", "k8s", "true"]) == 2
    assert f"cannot be combined with {option.partition('=')[0]}: " in capsys.readouterr().err


def test_hosts_that_are_not_alike_are_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "c.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 2}]")
    assert main(["-c", "c.yml", "--print", "k8s", "true"]) == 2
    assert "but found w0 1, w1 2" in capsys.readouterr().err


def test_pods_have_the_layout_that_was_found_for_the_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    found = printed(tmp_path, capsys, "{host: here, workers: 4, chief: true}", "python3", "train_resnet.py")
    (container,) = found["Job"]["spec"]["template"]["spec"]["containers"]
    assert container["command"][-1].endswith(" python3 train_resnet.py --placement 2x2")


@pytest.mark.parametrize(
    ("layout", "said"),
    [
        ("two_hosts_2x2", "has pipelines that cross hosts"),
        ("auto", "--placement auto writes a file that the pods cannot read"),
    ],
)
def test_a_layout_that_pods_cannot_have_is_refused(
    layout: str, said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    command = ["python3", "train_resnet.py", "--placement", layout]
    assert main(["-c", "config/w0_w1.yml", "--print", "k8s", *command]) == 2
    shown = capsys.readouterr()
    assert said in shown.err and not shown.out
