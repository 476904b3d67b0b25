"""`pipe.generate` and `result.generate` in stages. The checks are in tests/helpers/scripts/generating_script.py."""

import sys
from functools import cache
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

pytestmark = [pytest.mark.forkable(transformers=True), pytest.mark.xdist_group("generation")]

SCRIPT = str(Path(__file__).parents[1] / "helpers/scripts/generating_script.py")
# Name -> scenarios, workers, flags.
LAUNCHES = {
    "2x1": ("llama,misuse,fit", 2, "--placement 2x1"),
    "v": ("llama+lora,t5,gemma2,bart,whisper,llava,meta,loop", 2, "--placement 2x1 --pipeline 1f1b-v"),
    "idle": ("idle", 2, "--placement 2x1"),
    "elastic_loop": ("loop", 4, "--placement 2x2 --preduce"),
    "elastic_fit": ("fit", 4, "--placement 2x2 --preduce"),
}
CASES = [(name, scenario) for name, (scenarios, _, _) in LAUNCHES.items() for scenario in scenarios.split(",")]


@pytest.fixture(scope="module")
def launch_once(tmp_path_factory):
    @cache
    def launch(name):
        scenarios, workers, flags = LAUNCHES[name]
        script = (sys.executable, SCRIPT, scenarios, "--device", "cpu", *flags.split())
        return heturun("-w", str(workers), *script, cwd=tmp_path_factory.mktemp(name))

    return launch


@thorough(except_cases=["2x1-*"])
@pytest.mark.parametrize(("launch", "scenario"), CASES)
def test_stages_generate_what_the_whole_model_does(launch_once, launch, scenario):
    done = launch_once(launch)
    _, workers, _ = LAUNCHES[launch]
    assert done.stdout.count(f"passed {scenario}\n") == workers, done.stdout + done.stderr


@thorough(except_cases=["2x1"])
@pytest.mark.parametrize("launch", LAUNCHES)
def test_a_job_that_generates_succeeds(launch_once, launch):
    done = launch_once(launch)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "compared" in done.stdout
