"""`heturun.Trainer` in jobs, against transformers' own classes in one process. See tests/helpers/trainer_scripts.py."""

from __future__ import annotations

import json
import re
import shlex
import signal
import subprocess
import sys
from dataclasses import replace
from functools import cache

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch.testing import assert_close

from pipeline.models.profile_file import read_profile_file, save_profile
from pipeline.placement import load_placement
from tests.conftest import thorough
from tests.helpers import trainer_scripts
from tests.helpers.heturun_jobs import clean_environment, heturun

pytest.importorskip("accelerate")
pytest.importorskip("transformers", minversion="5.27")
pytestmark = pytest.mark.forkable(transformers=True)

SCRIPT = (sys.executable, trainer_scripts.__file__, "--output_dir", "out", "--seed", "3", "--learning-rate", "5e-3")
OF_TRANSFORMERS = ("classification", "tagging", "causal", "summarisation")
OF_TRL = ("sft", "packed", "dpo", "reward")
TIMES = re.compile(r".*(runtime|per_second|preparation_time)")


def launch(folder, scenarios, flags, *, status=0):
    layout = load_placement(re.search(r"\d[x+]\d", flags)[0], directory=folder)
    command = ("-w", str(layout.size), *SCRIPT, "--scenarios", ",".join(scenarios), *flags.split())
    done = heturun(*command, cwd=folder)
    assert done.returncode == status, done.stdout[-3000:] + done.stderr[-5000:]
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    """(scenarios, pipelines) -> the folder of the stock classes' results on that global batch."""

    @cache
    def run(scenarios, pipelines):
        folder = tmp_path_factory.mktemp("stock")
        command = [*SCRIPT, "--scenarios", ",".join(scenarios), "--stock", str(pipelines)]
        done = subprocess.run(command, cwd=folder, env=clean_environment(), capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return folder / "out"

    return run


def seen(folder, rank):
    return torch.load(folder / f"rank-{rank}.pt", weights_only=False)


def weights(folder):
    (path,) = folder.glob("*.safetensors")
    return load_file(path)


def numbers(log, only=None):
    return {key: value for key, value in log.items() if not TIMES.fullmatch(key) and (only is None or key in only)}


def assert_same(folder, reference, ranks, *, logs_all=True, without=()):
    assert_close(weights(folder), weights(reference), atol=1e-5, rtol=0)
    expected = seen(reference, 0)
    for rank in ranks:
        found = seen(folder, rank)
        assert found["is_main"] == (rank == 0)
        for key in ("steps", "best", "generated"):
            assert found.get(key) == expected.get(key)
        for own, other in zip(found["log"], expected["log"], strict=True):
            keys = (other.keys() if logs_all else {*own, *({"loss", "eval_loss"} & other.keys())}) - set(without)
            assert numbers(own, keys) == pytest.approx(numbers(other, keys), rel=1e-4, abs=1e-5), folder.name
        assert numbers(found.get("metrics", {})) == pytest.approx(numbers(expected.get("metrics", {})), abs=1e-5)
        assert_close(found.get("predictions"), expected.get("predictions"), atol=1e-4, rtol=0)


@thorough
@pytest.mark.parametrize(
    "flags",
    [
        "--placement 2x2",
        "--placement 2x1",
        "--placement 3+1",
        "--placement=2x2 --batch-size 5,3 --pipeline zb-v --microbatches 2",
    ],
)
def test_scripts_give_the_results_of_the_stock_classes(tmp_path, stock, flags):
    pipelines = 1 if "2x1" in flags else 2
    output = launch(tmp_path, (*OF_TRANSFORMERS, "one_rank"), f"{flags} --timeout mine")
    out, reference = tmp_path / "out", stock(OF_TRANSFORMERS, pipelines)
    for name in OF_TRANSFORMERS:
        assert_same(out / name, reference / name, range(2 * pipelines))
        assert {each.name for each in (reference / name).iterdir()} <= {each.name for each in (out / name).iterdir()}
    assert not re.search("warning: (?!the forward changes config)", output)
    assert output.count("***** train metrics *****") == 5
    assert "'timeout': 'mine'" in (out / "prepared").read_text() and "placement" not in (out / "prepared").read_text()

    assert seen(out / "classification", 0)["steps"] < 40  # it has stopped early
    assert transformers.AutoConfig.from_pretrained(out / "classification").problem_type == "single_label_classification"
    checkpoint = out / "causal" / "checkpoint-2"
    loaded = transformers.AutoModelForCausalLM.from_pretrained(checkpoint)
    expected = transformers.AutoModelForCausalLM.from_pretrained(reference / "causal" / "checkpoint-2")
    assert_close(loaded.state_dict(), expected.state_dict(), atol=1e-5, rtol=0)
    assert transformers.AutoTokenizer.from_pretrained(checkpoint)("w0 w1")["input_ids"] == [3, 4]
    assert_close(weights(out / "causal" / "by-the-model"), weights(out / "causal"))

    assert [seen(out / "one_rank", rank)["steps"] for rank in range(2 * pipelines)] == [2] * 2 * pipelines
    assert "all ranks of a pipeline must call it" in seen(out / "one_rank", 0)["errors"][0]


@thorough
@pytest.mark.parametrize(("pipelines", "scenarios"), [(1, OF_TRL[:1]), (2, OF_TRL)])
def test_trainers_of_trl_give_the_results_of_the_stock_classes(tmp_path, stock, pipelines, scenarios):
    pytest.importorskip("trl")
    output = launch(tmp_path, scenarios, f"--placement 2x{pipelines}")
    for name in scenarios:
        folder = tmp_path / "out" / name
        assert_same(folder, stock(scenarios, pipelines) / name, range(2 * pipelines), logs_all=name in OF_TRL[:2])
    assert output.count("is undone, and left out of the log") == len({"dpo", "reward"} & set(scenarios))


@thorough
def test_local_sgd_that_averages_after_every_step_equals_the_stock_class(tmp_path, stock):
    launch(tmp_path, ["local_sgd"], "--placement 2x2 --local-sgd --local-steps 1")
    reference = stock(("local_sgd", "preempted"), 2) / "local_sgd"
    assert_same(tmp_path / "out" / "local_sgd", reference, range(4), without=["grad_norm"])


@thorough
def test_under_local_sgd_the_job_finishes_without_its_first_pipeline(tmp_path):
    launch(tmp_path, ["lost"], "--placement 2x2 --local-sgd --local-steps 2")
    folder = tmp_path / "out" / "lost"
    main = seen(folder, 2)
    losses = [each["eval_loss"] for each in main["log"] if "eval_loss" in each]
    assert main["is_main"] and main["steps"] == 9 and len(losses) == 3
    assert_close(weights(folder / "checkpoint-9"), weights(folder))
    assert (folder / "checkpoint-9" / "trainer_state.json").exists()


@thorough
def test_sigterm_saves_a_checkpoint_that_another_layout_continues(tmp_path, stock):
    output = launch(tmp_path, ["preempted"], "--placement 2x2", status=128 + signal.SIGTERM)
    assert "last checkpoint: out/preempted/checkpoint-2\n" in output
    launch(tmp_path, ["preempted"], "--placement 1x2")
    reference = stock(("local_sgd", "preempted"), 2) / "preempted"
    assert_close(weights(tmp_path / "out" / "preempted"), weights(reference), atol=1e-5, rtol=0)


def test_a_script_that_calls_fit_may_build_training_arguments(tmp_path):
    (tmp_path / "mine.py").write_text(
        "import os, sys, torch, heturun, transformers\n"
        "args = transformers.TrainingArguments('unused', use_cpu=True)\n"
        "heturun.fit(torch.nn.Linear(4, 2), (torch.ones(32, 4), torch.arange(32) % 2), seed=args.seed)\n"
        "print('seen', args.process_index, os.environ['LOCAL_RANK'], *sys.argv[1:])\n"
    )
    done = heturun("-w", "2", sys.executable, "mine.py", "--placement", "1x2", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "seen 0 0 --placement 1x2" in done.stdout and "seen 1 1 --placement 1x2" in done.stdout


@thorough
def test_plan_and_simulate_take_the_batch_size_from_the_profile(tmp_path):
    command = (*SCRIPT, "--scenarios", "classification")
    profiled = heturun("profile", "--out", "profile.json", "--", *command, cwd=tmp_path)
    assert profiled.returncode == 0, profiled.stdout + profiled.stderr
    tool = ("-w", "2", "--profile", "profile.json")
    simulated = heturun("simulate", *tool, "--json", "--", *command, "--placement", "2x1", cwd=tmp_path)
    assert simulated.returncode == 0, simulated.stderr
    found = json.loads(simulated.stdout)
    assert found["samples_per_s"] * found["seconds"] / found["updates"] == pytest.approx(trainer_scripts.BATCH, rel=0.1)
    planned = heturun("plan", *tool, "--", *command, cwd=tmp_path)
    assert planned.returncode == 0 and "assumed" not in planned.stderr, planned.stderr
    assert "pipedream" not in planned.stdout and "preduce" not in planned.stdout
    best = shlex.split(planned.stdout.splitlines()[-1])[1:]
    assert best[2 : 2 + len(command)] == list(command)
    checked = heturun("--dry-run", *best, cwd=tmp_path)
    assert checked.returncode == 0 and "memory" in checked.stdout, checked.stdout + checked.stderr


@thorough
def test_placement_auto_runs_unequal_pipelines_with_shares(tmp_path, stock):
    """The profile says that only the large device holds the model; the workers then run on CPUs."""
    command = (*SCRIPT, "--scenarios", "classification")
    assert heturun("profile", "--out", "p.json", "--", *command, cwd=tmp_path).returncode == 0
    measured = read_profile_file(tmp_path / "p.json")
    costs = {"forward_s": 1.0, "backward_s": 2.0, "update_s": 0.0, "activation_bytes": 24 * 10**9}
    save_profile(tmp_path / "p.json", replace(measured, costs=tuple(replace(each, **costs) for each in measured.costs)))
    gpus = "{name: large, memory_gb: 1000, speed: 3}" + ", {name: small, memory_gb: 100, speed: 1}" * 2
    (tmp_path / "c.yml").write_text(f"nodes: [{{host: localhost, workers: 3, chief: true, gpus: [{gpus}]}}]")
    flags = ("--placement", "auto", "--profile", "p.json", "--device", "cpu", "--pipeline", "1f1b")
    done = heturun("-c", "c.yml", *command, *flags, cwd=tmp_path)
    assert done.returncode == 0 and "2 pipelines of 1+2 stages" in done.stdout, done.stdout + done.stderr
    assert "6,2 micro-batches" in done.stdout
    assert_same(tmp_path / "out" / "classification", stock(OF_TRANSFORMERS, 2) / "classification", range(3))
