"""PipeDream predicts its weights by default where that helps and fits; a job, `simulate` and `plan` agree."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from pipeline.analysis.plan import propose
from pipeline.analysis.simulate import predict, settings_of
from pipeline.cli import parse_resnet
from pipeline.models.profile_file import BlockCost, Conditions, Profile, ProfiledData, save_profile
from pipeline.placement import AvailableDevice, grid
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.settings import Settings, fit_settings
from pipeline.stage.memory_estimate import estimate_memory
from pipeline.train.choices.prediction import BY_DEFAULT, DOES_NOT_FIT, decide_prediction
from pipeline.train.profiling import memory_model
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import even_cut
from tests.helpers.threaded_jobs import train_here

PLAIN = Settings(pipeline="pipedream").to_values()
PREDICTED = Settings(pipeline="pipedream", predict_weights=True).to_values()


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("on.yml").write_text("predict-weights: true\n")
    Path("off.yml").write_text("predict-weights: false\n")


def pipedream(flags=""):
    return parse_resnet(["--pipeline", "pipedream", *flags.split()])


@pytest.mark.parametrize(
    ("flags", "predicts"),
    [
        ("", True),
        ("--preduce", True),
        ("--momentum 0.8", True),
        ("--optimizer adamw", True),
        ("--optimizer muon", True),
        ("--optimizer muon --adam-betas 0.5,0.999", False),
        ("--no-predict-weights", False),
        ("--preset off.yml", False),
        ("--momentum 0.79", False),
        ("--momentum 0.5 --predict-weights", True),
        ("--optimizer adamw --adam-betas 0.5,0.999", False),
        ("--optimizer rmsprop", False),
        ("--sync signum", False),
        ("--sync dist_sync", False),
        ("--pipeline hetpipe", False),
        ("--pipeline 2bw", False),
    ],
)
def test_prediction_is_the_default_under_pipedream_with_momentum_and_without_servers(flags, predicts):
    assert decide_prediction(pipedream(flags), {}).predicts is predicts


@pytest.mark.parametrize(("momenta", "predicts"), [((0.9, 0.95), True), ((0.9, 0.0), False)])
def test_a_users_optimiser_needs_momentum_in_all_its_groups(momenta, predicts):
    optimizer = torch.optim.SGD([{"params": [torch.zeros(1)], "momentum": momentum} for momentum in momenta])
    assert decide_prediction(fit_settings({"pipeline": "pipedream"}), {}, optimizer=optimizer).predicts is predicts


@pytest.mark.parametrize(
    ("flags", "stored", "predicts"),
    [
        ("", PLAIN, False),
        ("--preduce --preset on.yml", PLAIN, False),
        ("--predict-weights", PLAIN, True),
        ("--preset off.yml", PREDICTED, True),
        ("--no-predict-weights", PREDICTED, False),
        ("--sync dist_sync", PREDICTED, False),
        ("--pipeline hetpipe", PREDICTED, False),
        ("--pipeline 1f1b", PREDICTED, False),
        ("", Settings(pipeline="1f1b").to_values(), True),
    ],
)
def test_a_resumed_run_keeps_its_choice_unless_one_is_typed(flags, stored, predicts):
    assert decide_prediction(pipedream(flags), stored).predicts is predicts


@pytest.mark.parametrize(
    ("flags", "stored"),
    [
        ("", {}),
        ("--pipeline hetpipe --predict-weights", Settings(pipeline="hetpipe").to_values()),
        ("--pipeline hetpipe", Settings(pipeline="hetpipe", predict_weights=True).to_values()),
    ],
)
def test_a_hook_after_the_step_ends_any_prediction(flags, stored):
    assert decide_prediction(pipedream(flags), stored).predicts
    predicts, line = decide_prediction(pipedream(flags), stored, has_post_hook=True)
    assert not predicts and "hook" in line


def test_a_global_hook_after_the_step_ends_only_the_default():
    with register_optimizer_step_post_hook(lambda *_: None):
        predicts, line = decide_prediction(pipedream(), {})
        assert not predicts and "global post-step hook" in line
        assert decide_prediction(pipedream("--predict-weights"), {}).predicts


def trained(folder, **values):
    """Train three stages as if `values` were typed; return the stored choice."""
    values = {"pipeline": "pipedream", "partition": even_cut(3), "epochs": 1, "no_plots": True, **values}
    train_here(folder, pipelines=1, stages=3, task={}, typed=tuple(values), **values)
    records = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [record["predict_weights"] for record in records if record["event"] == "settings"][-1]


def test_a_job_says_once_that_it_predicts(tmp_path, capsys):
    assert trained(tmp_path) is True
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "predict-weights" in line)
    assert line.endswith(BY_DEFAULT)


@thorough
def test_only_a_default_prediction_is_dropped_if_memory_is_short(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(memory_model, "host_memory", lambda: 1000)
    assert trained(tmp_path / "short") is False
    assert DOES_NOT_FIT in capsys.readouterr().out
    assert trained(tmp_path / "typed", predict_weights=True) is True


BLOCK = BlockCost("a", 0.1, 0.2, 1000, 10**9, 1000, 0)


@pytest.mark.parametrize(("accumulate", "may_try_step", "copies"), [(1, True, 3), (4, True, 1), (4, False, 2)])
def test_the_memory_model_counts_the_prediction_and_the_recorded_steps(accumulate, may_try_step, copies):
    def versions(spec):
        schedule = SCHEDULES["pipedream"]
        return estimate_memory([BLOCK] * 3, [1] * 3, schedule, spec, 0, may_try_step=may_try_step).versions

    spec = PipelineSpec(stages=3, accumulate=accumulate)
    assert versions(replace(spec, predicts_weights=True)) - versions(spec) == copies * 10**9


ARGV = ["--pipeline", "pipedream", "--batch-size", "4", "--max-steps", "4"]
LAYOUT = grid(2, 1)


@pytest.fixture
def script_and_profile():
    """Write a script and the profile of its model: two blocks of 1 GB."""
    Path("my.py").write_text("import heturun\nheturun.fit(model, rows, batch_size=4)\n")
    data = ProfiledData(("float32",), tied=(), batch_size=4)
    blocks = (BLOCK, replace(BLOCK, name="b"))
    save_profile(Path("p.json"), Profile(Conditions("mlp", 4, "8", "cpu", "float32"), blocks, data=data))


def offers(memory_gb):
    return [AvailableDevice(worker.device, memory_gb=memory_gb) for worker in LAYOUT.workers()]


def simulated(*flags, memory_gb=None):
    return predict(settings_of("my.py", [*ARGV, *flags]), LAYOUT, profile=Path("p.json"), offers=offers(memory_gb))


@pytest.mark.usefixtures("script_and_profile")
def test_simulate_and_plan_drop_the_prediction_where_only_the_papers_algorithm_fits(capsys):
    paper = simulated("--no-predict-weights")
    default = simulated()
    assert default == simulated("--predict-weights")
    needed = [prediction.workers[0].memory_bytes for prediction in (paper, default)]
    assert needed[1] - needed[0] == 3 * 10**9

    memory_gb = sum(needed) / 2 / 1e9
    assert simulated(memory_gb=memory_gb) == paper
    assert DOES_NOT_FIT in capsys.readouterr().err
    _, options = propose("my.py", ARGV, offers(memory_gb), profiles=[Path("p.json")], out=Path("plans.py"))
    assert options[options.index("--partition") + 1] == "1,1"
