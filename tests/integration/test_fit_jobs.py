"""A script that calls `heturun.fit`, under the launcher and its subcommands."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import ROOT, quick, thorough
from tests.helpers import heturun_jobs
from tests.helpers.ports import free_port
from tests.helpers.scripts.fit_script import Tied, plain_training
from tests.helpers.scripts.short_batch_script import batches, plain_loop

pytestmark = pytest.mark.forkable
SCRIPT = (sys.executable, str(ROOT / "tests/helpers/scripts/fit_script.py"))
TWO_BY_TWO = ("--placement", "2x2", "--partition", "2,2")


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def heturun(*arguments, status=0, **variables):
    done = heturun_jobs.heturun(*arguments, **variables)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def ranks():
    return [json.loads(path.read_text()) for path in sorted(Path().glob("rank*.json"))]


def assert_export_equals_plain_training():
    model = Tied()
    model.load_state_dict(torch.load("initial.pt"))
    torch.testing.assert_close(load_file("tuned.safetensors"), dict(plain_training(model, 3)), atol=1e-5, rtol=0)


@pytest.mark.forkable(enabled=False)  # the ranks start and exit as real processes
def test_unseeded_ranks_train_rank_zeros_model_and_keep_only_their_stage():
    printed = heturun("-w", "4", *SCRIPT, *TWO_BY_TWO, FIT_CASE="only main")
    assert_export_equals_plain_training()
    assert "global batch 16" in printed and printed.count("exported") == 1
    assert [each["is_main"] for each in ranks()] == [True, False, False, False]
    assert len({(each["steps"], each["val_loss"]) for each in ranks()}) == 1
    first = ranks()[0]["held"]
    last = ranks()[1]["held"]
    assert "layers.0.weight" in first and "layers.0.weight" not in last and "layers.1.weight" not in first


@thorough
def test_threads_get_a_copy_each_and_leave_the_whole_model_trained():
    heturun("-w", "4", "--launcher", "threads", *SCRIPT, *TWO_BY_TWO)
    assert_export_equals_plain_training()
    assert ranks()[0]["is_main"] and len(ranks()[0]["held"]) == len(list(Tied().parameters()))


@quick
def test_elastic_replicas_start_from_pipeline_zero_with_flags_from_the_environment():
    flags = " ".join((*TWO_BY_TWO, "--local-sgd", "--local-steps", "1"))
    heturun("-w", "4", "--launcher", "local", *SCRIPT, "--not-ours", HETURUN_ARGS=flags, FIT_KEYWORDS='{"argv": []}')
    assert_export_equals_plain_training()  # averaging after every SGD step equals all-reduce


@thorough
def test_without_a_layout_each_process_is_a_replica_and_fit_can_be_called_again():
    heturun("-w", "2", *SCRIPT, FIT_CASE="twice")
    assert_export_equals_plain_training()


@thorough
def test_fit_can_be_called_again_where_rank_0_serves_the_store_at_a_fixed_port():
    shared = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "FIT_CASE": "twice"}
    env = {**os.environ, **shared}
    with ExitStack() as started:
        jobs = [started.enter_context(subprocess.Popen(SCRIPT, env={**env, "RANK": rank})) for rank in "01"]
        for job in jobs:
            started.callback(job.kill)
        assert [job.wait(240) for job in jobs] == [0, 0]
    assert_export_equals_plain_training()


@thorough
def test_the_export_survives_the_loss_of_pipeline_zero():
    script = Path("dying.py")
    script.write_text(
        "import os, torch, heturun\nfrom tests.helpers.scripts.fit_script import Tied, rows\n"
        "calls = []\n"
        "def loss(model, batch):\n"
        "    calls.append(1)\n"
        "    if os.environ['RANK'] == '1' and len(calls) > 30 and torch.is_grad_enabled(): os._exit(9)\n"
        "    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])\n"
        "heturun.fit(Tied(), rows(), loss=loss, epochs=30).export('tuned.safetensors')\n"
    )
    printed = heturun("-w", "4", "--launcher", "local", sys.executable, str(script), *TWO_BY_TWO, "--preduce")
    assert "pipeline 0 is lost" in printed and printed.count("exported tuned.safetensors") == 1
    Tied().load_state_dict(load_file("tuned.safetensors"))


@thorough
@pytest.mark.parametrize(
    ("variables", "expected"),
    [({"FIT_KEYWORDS": '{"preduce": true}'}, "pass --preduce"), ({"FIT_CASE": "other data"}, "the data differ")],
)
def test_a_usage_error_is_one_line_for_the_job(variables, expected):
    printed = heturun("-w", "2", *SCRIPT, "--placement", "1x2", status=2, **variables)
    assert printed.count(expected) == 1 and "Traceback" not in printed


def test_dry_run_profile_simulate_and_plan_train_nothing():
    own_flags = {"FIT_KEYWORDS": '{"argv": []}', "HETURUN_ARGS": "--placement 2x1"}
    assert "activations" in heturun("-w", "2", "--dry-run", *SCRIPT, **own_flags)
    heturun("profile", "--out", "p.json", "--", *SCRIPT, FIT_KEYWORDS='{"argv": []}')
    assert json.loads(Path("p.json").read_text())["data"]["tied"][0]["name"] == "embed.weight"
    assert "1f1b, 2 stages x 2" in heturun("simulate", "--profile", "p.json", "--", *SCRIPT, "--placement", "2x2")
    assert "--placement out/plan.py:plan_1" in heturun("plan", "-w", "2", "--profile", "p.json", "--", *SCRIPT)
    assert not ranks()


def test_compare_runs_each_variant():
    variants = ("--run", "allreduce", "--run", "preduce", "--hetero", "0", "--steps", "6")
    printed = heturun(
        "compare", "-w", "2", *variants, "--", *SCRIPT, "--placement", "1x2", FIT_KEYWORDS='{"epochs": 1}'
    )
    assert "preduce" in printed and ranks()[0]["steps"] >= 6


@thorough
def test_a_short_last_batch_is_trained_on_two_stages_of_two_pipelines():
    runs = ["fit-9", "fit-11", "fit-15", "loop-9", "loop-11"]
    script = str(ROOT / "tests/helpers/scripts/short_batch_script.py")
    heturun("-w", "4", sys.executable, script, *TWO_BY_TWO, RUNS=" ".join(runs))
    for name in runs:
        expected = plain_loop(batches(int(name.partition("-")[2])))
        torch.testing.assert_close(load_file(f"{name}.safetensors"), dict(expected), atol=2e-6, rtol=0, msg=name)
