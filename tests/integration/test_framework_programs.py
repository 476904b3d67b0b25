"""The habits of frameworks under `heturun --trainer`, against one process; see helpers/scripts/framework_program.py."""

import signal
import sys
from functools import cache

import pytest
import torch
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

pytest.importorskip("accelerate")
pytestmark = [pytest.mark.forkable(transformers=True), pytest.mark.xdist_group("framework_programs")]

from tests.helpers.scripts import framework_program  # noqa: E402

LAUNCH = ("-w", "2", "--trainer", sys.executable)
HABITS_WITH_WARNINGS = ("calls_the_model_twice", "counts_in_its_state")
HABITS = (
    "asks_for_its_world",
    "records_metrics",
    "averages_weights",
    "has_own_plumbing",
    "has_weights_in_its_loss",
    *HABITS_WITH_WARNINGS,
)
JOBS = {  # name -> its flags and scenarios
    "stages": ("--placement auto", HABITS),
    "pipelines": (
        "--placement 1x2",
        ("asks_for_its_world", "averages_weights", "has_weights_in_its_loss", "gathers_negatives"),
    ),
    "trl": ("--placement 2x1", ("orpo", "kto")),
}

# As `llamafactory-cli train` on a host with two GPUs, after a child that builds no Trainer and fails.
COMMAND = """
import subprocess, sys
helper = subprocess.run([sys.executable, "helper.py", "--placement", "mine"], capture_output=True, text=True)
assert (helper.returncode, helper.stdout) == (1, "__main__ ['--placement', 'mine']\\n"), helper
assert helper.stderr.endswith("KeyError: 'its own affair'\\n"), helper
subprocess.run(["torchrun", "--nnodes", "1", "--nproc_per_node", "2", *sys.argv[1:]], check=True)
"""
HELPER = "import sys; print(__name__, sys.argv[1:]); raise KeyError('its own affair')"


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The name of a job -> its output directory and its process."""

    @cache
    def run(job):
        flags, scenarios = JOBS[job]
        folder = tmp_path_factory.mktemp(job)
        (folder / "command.py").write_text(COMMAND)
        (folder / "helper.py").write_text(HELPER)
        program = ("command.py", framework_program.__file__, ".", ",".join(scenarios))
        return folder, heturun(*LAUNCH, *program, *flags.split(), cwd=folder, CI="1")  # TRL would send telemetry

    return run


@thorough
@pytest.mark.parametrize(("job", "scenario"), [(job, name) for job, (_, names) in JOBS.items() for name in names])
def test_a_program_with_a_frameworks_habits_has_the_stock_results(finished, tmp_path, monkeypatch, job, scenario):
    if job == "trl":
        pytest.importorskip("trl")
    folder, done = finished(job)
    monkeypatch.setenv("CI", "1")
    expected = getattr(framework_program, scenario)(tmp_path)
    for rank in range(2):
        assert (folder / f"{scenario}-{rank}.pt").exists(), done.stderr[-3000:]
        assert_close(torch.load(folder / f"{scenario}-{rank}.pt"), expected, atol=1e-5, rtol=1e-5)


@thorough
def test_only_a_loss_that_calls_the_model_twice_or_counts_in_the_state_gets_a_warning(finished):
    _, done = finished("stages")
    assert done.returncode == 0, done.stderr[-3000:]
    before, _, after = done.stderr.partition("scenario calls_the_model_twice")
    assert "warning:" not in before
    assert after.count("warning: the last stage holds the whole model") == 1
    assert "replace --trainer with --split" in after
    assert after.count("warning: compute_loss stores self.state.rows, self.state.sums once per micro-batch") == 1


@thorough
def test_a_loss_that_gathers_its_negatives_is_told_that_it_has_fewer(finished):
    _, done = finished("pipelines")
    (warning,) = [
        line for line in done.stderr.partition("scenario gathers_negatives")[2].splitlines() if "warning:" in line
    ]
    assert "so it gathers fewer negatives that way than it would with DDP" in warning
    assert "as under DDP" not in warning


SIGNALLED = """
import os, signal, transformers
from tests.helpers.scripts.framework_program import build

class Preempts(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step == 1:
            os.kill(int(os.environ["OUTERMOST"]), signal.SIGTERM)

build(transformers.Trainer, "out", callbacks=[Preempts()], num_train_epochs=1000).train()
"""
CHAIN = {  # each starts the next in another way, and the first ignores the status
    "first.py": "import os, sys; os.environ['OUTERMOST'] = str(os.getpid()); os.system(f'{sys.executable} second.py')",
    "second.py": "import os; os.execvp('accelerate', 'accelerate launch --num_processes 2 -m third'.split())",
    "third.py": SIGNALLED,
}


@thorough
@pytest.mark.forkable(enabled=False)
def test_a_signal_to_the_command_lets_its_child_save(tmp_path):
    for name, source in CHAIN.items():
        (tmp_path / name).write_text(source)
    done = heturun(*LAUNCH, "first.py", "--placement", "2x1", cwd=tmp_path)
    assert done.returncode == 128 + signal.SIGTERM, done.stderr
    assert len(list(tmp_path.glob("out/checkpoint-*/model.safetensors"))) == 1


DIVIDING = """
import os, torch, transformers
from tests.helpers.scripts.framework_program import RANK, ROWS, WORLD_SIZE, build

class Share(torch.utils.data.Sampler):
    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        return iter(range(RANK, len(ROWS), WORLD_SIZE))

class Dividing(transformers.Trainer):
    def _get_train_sampler(self, *_):
        return {sampler}

build(Dividing, "out").train()
"""


@thorough
@pytest.mark.parametrize(
    ("layout", "sampler"),
    [("2x1", "torch.utils.data.DistributedSampler(ROWS, WORLD_SIZE, RANK)"), ("1x2", "Share()")],
    ids=["library", "own"],
)
def test_data_that_are_divided_by_the_variables_are_refused(tmp_path, layout, sampler):
    (tmp_path / "dividing.py").write_text(DIVIDING.format(sampler=sampler))
    done = heturun(*LAUNCH, "dividing.py", "--placement", layout, cwd=tmp_path)
    assert done.returncode == 2 and "the training data are divided by rank" in done.stderr, done.stderr
