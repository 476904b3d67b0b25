"""The manifest of `heturun --print k8s`, checked without a cluster."""

import argparse
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from heturun.__main__ import main
from heturun.launch.pod import parser
from pipeline.cluster.world import join_world
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.train.startup import set_up_device
from tests.helpers.heturun_jobs import ROOT


def printed(folder: Path, capsys: pytest.CaptureFixture[str], nodes: str, *words: str) -> dict[str, Any]:
    """Return the manifest's documents for these hosts, by kind."""
    (folder / "c.yml").write_text(f"nodes: [{nodes}]\nenv: {{FROM_FILE: '1'}}\n")
    status = main(["-c", str(folder / "c.yml"), "--env", "GIVEN=a b", "--print", "k8s", *words])
    shown = capsys.readouterr()
    assert status == 0, shown.err
    return {document["kind"]: document for document in yaml.safe_load_all(shown.out)}


def container_of(found: dict[str, Any]) -> dict[str, Any]:
    (container,) = found["Job"]["spec"]["template"]["spec"]["containers"]
    return container


def pod_options(found: dict[str, Any]) -> argparse.Namespace:
    words = shlex.split(container_of(found)["command"][-1])
    assert words[:4] == ["exec", "python3", "-m", "heturun.launch.pod"]
    return parser().parse_args(words[4:])


def test_manifest_assigns_ranks_to_pods_and_points_them_at_pod_zero(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    hosts = "{host: w0, workers: 4, gpus: 4, chief: true}, {host: w1, workers: 4, gpus: 4}"
    found = printed(tmp_path, capsys, hosts, "python3", "train.py", "it's")
    service = found["Service"]
    job = found["Job"]
    pod = job["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert (job["spec"]["completionMode"], job["spec"]["completions"], job["spec"]["parallelism"]) == ("Indexed", 2, 2)
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["selector"] == {"job-name": job["metadata"]["name"]}
    assert pod["subdomain"] == service["metadata"]["name"]
    options = pod_options(found)
    assert options.leader == f"{job['metadata']['name']}-0.{pod['subdomain']}:29400"
    assert options.ranks == [[0, 1, 2, 3], [4, 5, 6, 7]]
    assert options.command == ["python3", "train.py", "it's"]
    assert container["resources"]["limits"] == {"nvidia.com/gpu": 4}
    assert {each["name"]: each["value"] for each in container["env"]} == {"FROM_FILE": "1", "GIVEN": "a b"}
    assert container["envFrom"] == [{"secretRef": {"name": found["Secret"]["metadata"]["name"]}}]
    assert len(bytes.fromhex(found["Secret"]["stringData"]["HETURUN_KEY"])) == 32


def test_manifests_have_unique_names_and_the_requested_settings(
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
    assert told["HETURUN_TIMEOUT"] == "90" and told["OMP_NUM_THREADS"] == "2"


@pytest.mark.parametrize("option", ["--min-replicas=1", "--log-dir=logs"])
def test_options_that_pods_would_ignore_are_rejected(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["-w", "2", option, "--print", "k8s", "true"]) == 2
    assert f"cannot be combined with {option.partition('=')[0]}: " in capsys.readouterr().err


def test_hosts_with_different_worker_counts_are_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "c.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 2}]")
    assert main(["-c", "c.yml", "--print", "k8s", "true"]) == 2
    assert "but found w0 1, w1 2" in capsys.readouterr().err


def test_pods_get_the_resolved_layout(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    found = printed(tmp_path, capsys, "{host: here, workers: 4, chief: true}", "python3", "train_resnet.py")
    (container,) = found["Job"]["spec"]["template"]["spec"]["containers"]
    assert container["command"][-1].endswith(" python3 train_resnet.py --placement 2x2")


@pytest.mark.parametrize(
    ("layout", "said"),
    [
        ("two_hosts_2x2 --checkpoint a --resume b", "a restarted job would not continue from --checkpoint a"),
        ("two_hosts_2x2 --grace soon", "--grace soon: expected"),
        ("auto", "--placement auto writes a file that the pods cannot read"),
    ],
)
def test_script_options_that_cannot_work_in_pods_are_rejected(
    layout: str, said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    command = ["python3", "train_resnet.py", "--placement", *layout.split()]
    assert main(["-c", "config/w0_w1.yml", "--print", "k8s", *command]) == 2
    shown = capsys.readouterr()
    assert said in shown.err and not shown.out


TWO = "{host: w0, workers: 2, chief: true}, {host: w1, workers: 2}"
TRAIN = ("python3", str(ROOT / "train_resnet.py"), "--placement", "two_hosts_2x2")


def test_pipelines_span_pods_whose_gpus_are_numbered_from_zero(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = "[[rgpu('w1', 3), rgpu('w1', 2)], [rgpu('w0', 1), rgpu('w0', 5)]]"
    (tmp_path / "l.py").write_text(f"from pipeline.placement import rgpu\nmy_device = {rows}\n")
    found = printed(tmp_path, capsys, TWO, *TRAIN[:-1], str(tmp_path / "l.py"))
    options = pod_options(found)
    container = container_of(found)
    assert (options.ranks, options.gpu_ranks) == ([[0, 2], [1, 3]], [0, 1, 2, 3])
    assert container["resources"] == {"requests": {"cpu": "8", "memory": "16Gi"}, "limits": {"nvidia.com/gpu": 2}}
    env = {each["name"]: each["value"] for each in container["env"]}
    for name, value in {**env, "RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    workers = join_world(str(tmp_path / "l.py"), timeout_s=1, directory=tmp_path).placement.workers()
    assert [str(worker.device) for worker in workers] == ["w1:gpu1", "w0:gpu0", "w1:gpu0", "w0:gpu1"]


def test_gpus_are_neither_reserved_for_cpu_workers_nor_left_unused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    found = printed(tmp_path, capsys, "{host: w0, workers: 2, gpus: 2, chief: true}", "./train", "--device", "cpu")
    assert container_of(found)["resources"] == {"requests": {"cpu": "2", "memory": "4Gi"}}
    assert pod_options(found).gpu_ranks == []
    monkeypatch.setenv("HETURUN_REQUIRE_GPU", "1")
    with pytest.raises(UserError, match="a GPU is reserved for rank 0, but it would train on a CPU"):
        set_up_device(Settings(), join_world("1x1", timeout_s=1, directory=tmp_path))


def test_credentials_are_only_in_the_secret(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MINE", "hidden$$")
    given = {"HF_TOKEN": "hidden", "WANDB_API_KEY": "hidden", "https_proxy": "http://me:hidden@proxy"}
    found = printed(tmp_path, capsys, TWO, *(f"--env={name}={given[name]}" for name in given), "--env=MINE", "true")
    assert found.pop("Secret")["stringData"].items() > {**given, "MINE": "hidden$$"}.items()
    assert "hidden" not in str(found)


def test_the_printed_delete_command_spares_the_checkpoints(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["-w", "1", "--print", "k8s", *TRAIN, "--placement", "1x1", "--checkpoint", "ck"]) == 0
    shown = capsys.readouterr()
    kinds = {document["kind"].lower() for document in yaml.safe_load_all(shown.out)}
    (deleted,) = set(re.findall(r"kubectl delete (\S+)", shown.out + shown.err))
    assert kinds - set(deleted.split(",")) == {"persistentvolumeclaim"}


def test_every_pod_may_fail_at_each_restart_and_resumes_from_a_volume(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    found = printed(tmp_path, capsys, TWO, "--max-restarts=3", "--grace=100", *TRAIN, "--checkpoint", "ck")
    job = found["Job"]["spec"]
    claim = found["PersistentVolumeClaim"]
    assert (job["backoffLimit"], job["backoffLimitPerIndex"], job["podReplacementPolicy"]) == (6, 3, "Failed")
    ignored = job["podFailurePolicy"]["rules"][0]
    assert (ignored["action"], ignored["onPodConditions"][0]["type"]) == ("Ignore", "DisruptionTarget")
    assert (job["template"]["spec"]["terminationGracePeriodSeconds"], pod_options(found).grace) == (105, 100)
    assert pod_options(found).command[-3:] == ["--checkpoint", "ck", "--resume"]
    assert claim["spec"]["accessModes"] == ["ReadWriteMany"]
    assert job["template"]["spec"]["volumes"][1]["persistentVolumeClaim"] == {"claimName": claim["metadata"]["name"]}
    assert container_of(found)["volumeMounts"][1]["mountPath"] == f"{container_of(found)['workingDir']}/ck"
    assert all(each["metadata"]["labels"] == job["template"]["metadata"]["labels"] for each in found.values())


def test_a_volume_of_the_user_holds_the_checkpoints(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ("--volume=nfs:/data", "--image=mine:1", "--pod-cpus=3", "--pod-memory=9Gi", "--max-restarts=0")
    found = printed(tmp_path, capsys, TWO, *options, *TRAIN, "--checkpoint", "/data/ck", "--resume")
    container = container_of(found)
    assert set(found) == {"Secret", "Service", "Job"} and found["Job"]["spec"]["backoffLimit"] == 0
    assert [mount["mountPath"] for mount in container["volumeMounts"]] == ["/dev/shm", "/data"]
    assert (container["image"], container["resources"]) == ("mine:1", {"requests": {"cpu": "3", "memory": "9Gi"}})
    assert pod_options(found).command.count("--resume") == 1


@pytest.mark.parametrize("option", ["--volume data", "--volume a:b", "--pod-cpus 0", "--pod-memory 64"])
def test_bad_pod_options_are_refused(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["-w", "2", *option.split(), "--print", "k8s", "true"]) == 2
    assert f"{option}: expected " in capsys.readouterr().err
    assert main(["-w", "2", *option.split(), "true"]) == 2
    assert "only with --print k8s" in capsys.readouterr().err


def test_a_script_that_calls_fit_resumes_without_flags_on_its_command_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HETURUN_ARGS", "--grace 60")
    (tmp_path / "mine.py").write_text(
        "import heturun\nheturun.fit(model, data, checkpoint='/ck', device='cuda', argv=[])\n"
    )
    found = printed(tmp_path, capsys, TWO, "python3", "mine.py")
    env = {each["name"]: each["value"] for each in container_of(found)["env"]}
    assert (env["HETURUN_ARGS"], env["HETURUN_ADDED_ARGS"]) == ("--grace 60", "--resume")
    assert (pod_options(found).command, pod_options(found).grace) == (["python3", "mine.py"], 60)
    assert container_of(found)["volumeMounts"][1]["mountPath"] == "/ck"
    assert container_of(found)["resources"]["limits"] == {"nvidia.com/gpu": 2}
