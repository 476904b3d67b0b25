"""The warning for a release of torch that heturun has not been tested with."""

import pytest
import torch
from torch.torch_version import TorchVersion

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
