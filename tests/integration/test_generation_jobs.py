"""`pipe.generate` and `result.generate` in stages. The checks are in tests/helpers/generating_script.py."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

pytestmark = pytest.mark.forkable(transformers=True)

SCRIPT = str(Path(__file__).parents[1] / "helpers" / "generating_script.py")


@thorough
@pytest.mark.parametrize(
    ("scenarios", "workers", "flags"),
    [
        ("llama,misuse,fit", 2, "--placement 2x1"),
        ("llama+lora,t5,gemma2,bart,whisper,llava,meta,loop", 2, "--placement 2x1 --pipeline 1f1b-v"),
        ("idle", 2, "--placement 2x1"),
        ("loop", 4, "--placement 2x2 --preduce"),
        ("fit", 4, "--placement 2x2 --preduce"),
    ],
)
def test_stages_generate_what_the_whole_model_does(tmp_path, scenarios, workers, flags):
    done = heturun(
        "-w", str(workers), sys.executable, SCRIPT, scenarios, "--device", "cpu", *flags.split(), cwd=tmp_path
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "compared" in done.stdout
