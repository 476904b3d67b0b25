"""The checks of a model's stages, where the first stage has an older processor's kernels and so rounds differently."""

import json
import os
import subprocess
import sys

import pytest
import torch

from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.split_programs.running import OLDER_KERNELS

pytestmark = pytest.mark.timeout(660)
SCRIPT = (sys.executable, str(ROOT / "tests/helpers/scripts/deep_bfloat16.py"))
PROGRAMS = (
    "a_functions_attribute_changes",
    "a_layer_changes_its_class",
    "validation_runs_under_a_function_mode",
    "a_thread_local_changes_after_a_repeated_start",
    "a_repeated_start_builds_another_model",
    "a_setting_of_a_backward_changes",
    "an_attribute_of_the_model_changes",
    "a_hook_removes_itself",
    "results_are_collected_in_an_uninitialised_tensor",
)


def run(folder, command, **variables):
    environment = clean_environment(**variables)
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600)
    return done.returncode, done.stdout + done.stderr


def launch(folder, *words):
    kernels = OLDER_KERNELS
    if torch.backends.cpu.get_cpu_capability() != "AVX512":
        kernels = {"ATEN_CPU_CAPABILITY": "default"}
    code = f"import os\nif os.environ.get('RANK') == '0':\n    os.environ.update({kernels})\n"
    (folder / "sitecustomize.py").write_text(code)
    command = [*HETURUN, "-w", "2", "--launcher", "local", *words]
    return run(folder, command, PYTHONPATH=f"{folder}{os.pathsep}{ROOT}", HETURUN_ARGS="--partition 17,5")


@thorough
def test_split_trains_a_deep_model_in_bfloat16_until_a_layer_really_differs(tmp_path):
    status, output = launch(tmp_path, "--split", *SCRIPT, "loop")
    assert status == 2, output
    assert "the result of features.7 on stage 0 differs" in output, output
    assert "at call 4, but still matched at call 2" in output, output
    assert "warning: --split" not in output and "re-run the program's start-up code" not in output, output


@thorough
def test_fit_and_trainer_pass_their_checks_of_the_same_model(tmp_path):
    status, output = launch(tmp_path, *SCRIPT, "api", "--placement", "2x1")
    assert status == 0 and "steps: 1 and 1" in output, output
    assert output.count("checking the stages against the whole model") == 2, output


@thorough
def test_small_programs_are_equal_or_refused_as_on_like_processors():
    _, output = run(ROOT, [sys.executable, "tests/split_programs/__main__.py", *PROGRAMS], SPLIT_OLDER_KERNELS="1")
    lines = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    assert {line["name"]: line["problem"] for line in lines} == dict.fromkeys(PROGRAMS, ""), output
