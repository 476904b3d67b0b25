"""The launcher finds the certain mistakes in a built-in script's flags, before it logs in to any host."""

from pathlib import Path

import pytest

from heturun.commands.run import planned
from heturun.launch.script_check import check_built_in_script, mistake_in
from pipeline.errors import UserError
from tests.conftest import ROOT


@pytest.mark.parametrize(
    ("task", "flags", "has_worker_here", "expected"),
    [
        ("resnet", "--data x --preduce --local-steps 3", False, "--local-steps does not work with --preduce"),
        ("resnet", "--data x --pipeline hetpipe --preduce", True, "hetpipe"),
        ("resnet", "--dataset cifar10", False, "--dataset cifar10 needs its files"),
        ("bert", "--preset bert-wikipedia", False, "--dataset wiki needs its files"),
        ("resnet", "--preset resnet50-imagenet", True, "--dataset imagenet needs its files"),
    ],
)
def test_certain_mistakes_are_described(task, flags, has_worker_here, expected):
    assert expected in mistake_in(task, flags.split(), has_worker_here=has_worker_here)


@pytest.mark.parametrize(
    "flags", ["--data /only/there", "--emulate 2,3", "--dataset digits", "--dataset imagenet", "--help"]
)
def test_flags_that_may_work_on_other_hosts_pass(flags):
    assert mistake_in("resnet", flags.split(), has_worker_here=False) == ""


@pytest.mark.integration
def test_only_an_unchanged_script_is_judged(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("cluster.yml").write_text("nodes:\n  - {host: w0, workers: 1, chief: true}\n  - {host: w1, workers: 1}\n")
    source = (ROOT / "train_resnet.py").read_text()
    Path("train_resnet.py").write_text(source)
    _, plan = planned(["-c", "cluster.yml", "--dry-run", "python3", "train_resnet.py", "--placement", "2x1"])
    with pytest.raises(UserError, match="--dataset cifar100 needs its files"):
        check_built_in_script(plan)
    Path("train_resnet.py").write_text(source.replace("sys.argv[1:]", "[*sys.argv[1:], '--data', 'images']"))
    check_built_in_script(plan)
