"""What users are told of a release of a library that heturun has not been tested with."""

import pytest
import torch
from torch.torch_version import TorchVersion

import heturun
from pipeline.core.tested_versions import TESTED_VERSIONS, warn_if_untested
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import run_here


@pytest.mark.parametrize(("version", "count"), [(f"{TESTED_VERSIONS['torch'][1]}.9+cu132", 0), ("2.100.0a0", 1)])
def test_a_newer_torch_gets_one_warning(tmp_path, monkeypatch, version, count):
    monkeypatch.setattr(torch, "__version__", TorchVersion(version))
    warn_if_untested.cache_clear()
    with logged_lines() as lines:
        for name in ("first", "second"):
            run_here(tmp_path / name, max_steps=1)
    assert [version in line for line in lines if "is tested with torch" in line] == [True] * count


@pytest.mark.parametrize(("version", "count"), [("2.3.0", 1), ("2.3.1", 0), ("2.4.7", 0), ("2.5.0", 1)])
def test_an_earlier_patch_release_gets_a_warning_and_a_later_one_does_not(monkeypatch, version, count):
    monkeypatch.setitem(TESTED_VERSIONS, "transformers", ("2.3.1", "2.4.1"))
    warn_if_untested.cache_clear()
    with logged_lines() as lines:
        warn_if_untested("transformers", version)
    assert len(lines) == count


@pytest.mark.parametrize("has_adapters", [True, False])
def test_a_newer_peft_gets_a_warning_if_the_model_has_adapters(monkeypatch, tmp_path, has_adapters):
    peft = pytest.importorskip("peft")
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    if has_adapters:
        model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["0"]))
    monkeypatch.setattr(peft, "__version__", "1.0.0")
    monkeypatch.chdir(tmp_path)
    warn_if_untested.cache_clear()
    with logged_lines() as lines:
        heturun.fit(model, (torch.ones(4, 2), torch.zeros(4, dtype=torch.long)), max_steps=1, device="cpu")
    assert sum("is tested with peft 0.22" in line and "not 1.0.0" in line for line in lines) == has_adapters


def test_a_newer_accelerate_gets_a_trainers_warning(monkeypatch, tmp_path):
    transformers = pytest.importorskip("transformers")
    monkeypatch.setattr(pytest.importorskip("accelerate"), "__version__", "2.0.0")
    warn_if_untested.cache_clear()
    with logged_lines() as lines:
        heturun.Trainer(torch.nn.Linear(2, 2), transformers.TrainingArguments(tmp_path, use_cpu=True, report_to=[]))
    assert sum("is tested with accelerate 1.16" in line and "not 2.0.0" in line for line in lines) == 1


@pytest.mark.parametrize("is_used", [True, False])
def test_a_newer_accelerate_gets_a_warning_in_any_program_that_uses_it(monkeypatch, tmp_path, is_used):
    accelerate = pytest.importorskip("accelerate")
    monkeypatch.setattr(accelerate, "__version__", "2.0.0")
    monkeypatch.setattr(accelerate.PartialState, "_shared_state", {})
    if is_used:
        accelerate.PartialState(cpu=True)
    warn_if_untested.cache_clear()
    with logged_lines() as lines:
        run_here(tmp_path, max_steps=1)
    assert sum("is tested with accelerate 1.16" in line for line in lines) == is_used
