"""TRL's installed scripts and its `trl` command under `heturun --trainer`, against the same scripts in one process."""

import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.helpers.scripts import trl_programs
from tests.helpers.scripts.trainer_scripts import llama, sequences, text, tokenizer

pytest.importorskip("trl")
LIMIT_S = 900  # one launch runs every script
pytestmark = [
    pytest.mark.forkable(transformers=True),
    pytest.mark.xdist_group("trl_programs"),
    pytest.mark.timeout(LIMIT_S + 60),
]

TIMES = re.compile(r".*(runtime|per_second)")
GLOBAL_BATCH = 8
SCRIPTS = (sys.executable, trl_programs.__file__)
LAYOUTS = ("2x1", "1x2")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trl")
    torch.manual_seed(0)
    trl_programs.write_inputs(folder, llama(), tokenizer(), [text(ids) for ids in sequences(42, 0)])
    return folder


def run(folder, *command):
    environment = clean_environment(CI="1")  # TRL would send telemetry
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=LIMIT_S)


def launch(folder, *command):
    return run(folder, *HETURUN, "-w", "2", "--trainer", *command)


def assert_succeeded(done):
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-5000:]


@pytest.fixture(scope="module")
def outputs(folder):
    """A layout and the name of a run -> its output directories under heturun and with the stock classes."""

    @cache
    def run_all(layout):
        batch_size = GLOBAL_BATCH // int(layout.partition("x")[2])
        return launch(folder, *SCRIPTS, layout, str(batch_size), *trl_programs.RUNS, "--placement", layout)

    def outputs_of(layout, name):
        done = run_all(layout)
        assert_succeeded(stock.result())
        assert (folder / layout / name / "training_args.bin").is_file(), done.stderr[-5000:]
        return folder / layout / name, folder / "stock" / name

    with ThreadPoolExecutor() as pool:
        stock = pool.submit(run, folder, *SCRIPTS, "stock", str(GLOBAL_BATCH), *trl_programs.RUNS)
        yield outputs_of


def checkpoints(output):
    names = sorted(path.name for path in output.glob("checkpoint-*"))
    assert names
    return names


def log_of(checkpoint):
    history = json.loads((checkpoint / "trainer_state.json").read_text())["log_history"]
    assert history
    return [{key: 0 if TIMES.fullmatch(key) else value for key, value in entry.items()} for entry in history]


def weights_of(directory):
    (path,) = directory.glob("*.safetensors")
    return load_file(path)


def assert_equal_runs(ours, stock):
    assert checkpoints(ours) == checkpoints(stock)
    for name in checkpoints(stock):
        for entry, expected in zip(log_of(ours / name), log_of(stock / name), strict=True):
            assert entry == pytest.approx(expected, rel=1e-4, abs=1e-5)
        assert_close(weights_of(ours / name), weights_of(stock / name), atol=1e-5, rtol=0)
    assert_close(weights_of(ours), weights_of(stock), atol=1e-5, rtol=0)
    assert {path.name for path in ours.iterdir()} == {path.name for path in stock.iterdir()}


def test_the_trl_command_equals_the_stock_script(folder):
    arguments = ("--config", "sft_lora.yaml", "--output_dir", "command")
    assert_succeeded(launch(folder, "trl", "sft", *arguments, "--placement", "2x1"))
    assert_succeeded(run(folder, *SCRIPTS, "stock_of_command", str(GLOBAL_BATCH), "sft_lora"))
    assert_equal_runs(folder / "command", folder / "stock_of_command/sft_lora")
    assert list(folder.glob("command/checkpoint-*/heturun"))


@thorough
@pytest.mark.parametrize("name", [name for name, config in trl_programs.RUNS.items() if config])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_script_has_the_stock_checkpoints_and_log(outputs, layout, name):
    assert_equal_runs(*outputs(layout, name))


@thorough
@pytest.mark.parametrize("name", [name for name, config in trl_programs.RUNS.items() if not config])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_script_with_its_defaults_logs_the_stock_keys(outputs, layout, name):
    ours, stock = outputs(layout, name)
    (last,) = checkpoints(stock)
    assert [set(entry) for entry in log_of(ours / last)] == [set(entry) for entry in log_of(stock / last)]


@thorough
def test_a_key_that_the_script_would_ignore_is_refused(folder):
    (folder / "misspelt.yaml").write_text((folder / "sft.yaml").read_text() + "lerning_rate: 1\n")
    done = launch(folder, "trl", "sft", "--config", "misspelt.yaml")
    assert done.returncode == 2
    assert done.stderr.count("its script has no argument --lerning_rate") == 1
