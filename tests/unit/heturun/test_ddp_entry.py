"""How `heturun.ddp_int8` ends a program, and when it warns that the program has no DDP model."""

import pickle
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from heturun import ddp_int8
from heturun.__main__ import main
from heturun.worker.program import find_program
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines


@pytest.mark.parametrize("words", [["saving/train.py"], ["-m", "saving.train"], ["saving"]], ids=" ".join)
@pytest.mark.parametrize("ending", ["", "raise SystemExit(3)"], ids=["returns", "exits"])
def test_a_class_of_the_program_can_be_pickled_after_its_last_line(tmp_path, monkeypatch, words, ending):
    (tmp_path / "saving").mkdir()
    for name in ("train.py", "__main__.py"):
        (tmp_path / "saving" / name).write_text(
            f"import sys\nclass Settings: ...\nsys.argv.append(Settings())\n{ending}"
        )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    status = 0
    try:
        find_program(words).run()
    except SystemExit as stop:
        status = stop.code
    sys.modules.pop("saving", None)
    assert status == (3 if ending else 0)
    assert type(pickle.loads(pickle.dumps(sys.argv[-1]))).__name__ == "Settings"


OWN_RANK = """
import torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
print(flush=True)
input()
"""


@pytest.mark.integration
def test_a_program_that_loads_for_minutes_beside_a_tracker_is_not_warned(monkeypatch):
    seconds = []

    def sleep(duration_s):
        seconds.append(duration_s)
        if sum(seconds) > 180:
            raise TimeoutError

    monkeypatch.setattr(ddp_int8, "time", SimpleNamespace(sleep=sleep))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE), logged_lines() as lines, pytest.raises(TimeoutError):
        ddp_int8.ModelWatch("train.py", may_warn=True).wait_for_a_model()
    assert not lines


@thorough(except_cases=["step"])
@pytest.mark.parametrize("sign", ["step", pytest.param("own rank", marks=pytest.mark.integration)])
def test_a_program_without_a_model_is_warned_once_a_minute_after_it_seems_to_train(monkeypatch, request, sign):
    seconds = []

    def sleep(duration_s):
        seconds.append(duration_s)
        assert sum(seconds) < 100

    monkeypatch.setattr(ddp_int8, "time", SimpleNamespace(sleep=sleep))
    watch = ddp_int8.ModelWatch("train.py", may_warn=True)
    if sign == "step":
        modules = torch.nn.modules.module
        monkeypatch.setattr(
            modules, "_global_module_registration_hooks", modules._global_module_registration_hooks.copy()
        )
        watch.on_torch(torch)
        request.addfinalizer(watch._step_hook.remove)
        torch.optim.SGD([torch.zeros(1)]).step()
    else:
        child = subprocess.Popen([sys.executable, "-c", OWN_RANK], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        request.addfinalizer(lambda: child.communicate(b"\n"))
        child.stdout.readline()
    with logged_lines() as lines:
        watch.wait_for_a_model()
        watch.warn_if_unused()
    assert sum(seconds) == pytest.approx(60, abs=2)
    assert ["no effect so far: it needs a DistributedDataParallel model" in line for line in lines] == [True]


def test_a_command_whose_dependency_is_missing_says_how_to_install_it(tmp_path, monkeypatch, capsys):
    (tmp_path / "hosts.yml").write_text("nodes: [{host: localhost, workers: 1, chief: true}]")
    monkeypatch.setitem(sys.modules, "yaml", None)
    monkeypatch.delitem(sys.modules, "pipeline.core.io.yaml_loader", raising=False)
    assert main(["-c", str(tmp_path / "hosts.yml"), "--dry-run", "true"]) == 2
    assert "needs yaml; install it, or reinstall heturun without --no-deps" in capsys.readouterr().err
