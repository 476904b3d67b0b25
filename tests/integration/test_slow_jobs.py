"""Real jobs in which passes, metrics or callbacks outlast --timeout: a job ends only if nothing makes progress."""

import re
import sys

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts import slow_script, slow_trainer

pytestmark = pytest.mark.forkable
SCRIPT = [sys.executable, slow_script.__file__]


def assert_undisturbed(done):
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert not re.search("timeout on rank|is lost|hangs|Traceback", output), output


@thorough
@pytest.mark.parametrize("options", [[], ["--preduce"]], ids=["static", "elastic"])
def test_first_passes_do_not_add_up_for_the_stages_or_for_a_faster_pipeline(tmp_path, options):
    slow = {"SLOW_IN": "passes", "HETURUN_TIMEOUT": "8", "FIRST_SLOW_RANK": "1"}
    command = [*SCRIPT, "--placement", "1+3", "--pipeline", "1f1b", "--microbatches", "2", *options]
    assert_undisturbed(heturun("--launcher", "local", "-w", "4", *command, cwd=tmp_path, **slow))


@thorough
@pytest.mark.parametrize(
    ("options", "places"),
    [
        (["--no-shared-memory"], "metrics on_log on_train_end"),
        (["--preduce"], "on_train_begin metrics on_evaluate"),
        (["--sync", "d_psgd"], "on_log"),
    ],
    ids=["static", "elastic", "gossip"],
)
def test_the_others_wait_for_metrics_and_callbacks(tmp_path, options, places):
    command = [*SCRIPT, "--placement", "2x2", "--pipeline", "1f1b", "--export", "model.safetensors", *options]
    assert_undisturbed(heturun("-w", "4", *command, cwd=tmp_path, SLOW_IN=places, HETURUN_TIMEOUT="8"))


@thorough
@pytest.mark.forkable(transformers=True)
def test_the_others_wait_for_a_trainers_metrics_and_callbacks(tmp_path):
    command = [sys.executable, slow_trainer.__file__]
    slow = {"HETURUN_ARGS": "--placement 1x2", "HETURUN_TIMEOUT": "8"}
    assert_undisturbed(heturun("-w", "2", *command, cwd=tmp_path, **slow))


@thorough
def test_three_timeouts_in_the_metrics_end_the_job_and_keep_its_epoch(tmp_path):
    command = [*SCRIPT, "--placement", "1x1", "--checkpoint", "ck", "--resume"]
    done = heturun("--max-restarts", "20", "-w", "1", *command, cwd=tmp_path, SLOW_IN="stuck", HETURUN_TIMEOUT="1")
    journal = (tmp_path / "ck/journal.txt").read_text()
    assert done.returncode == 1 and re.search(r"gave up, since .* 3 times .*raise --timeout", done.stderr), done.stderr
    assert len(re.findall(" start ", journal)) == 3 and " repeat " not in journal, journal
