"""Unchanged programs with loops of their own, under `heturun --split`."""

import json
import os
import signal
import subprocess
import sys

import pytest
import torch

from heturun.worker.program import find_program
from pipeline.core.python_command import SPLIT_ENTRY
from pipeline.errors import UserError
from tests.conftest import search, thorough
from tests.helpers.heturun_jobs import HETURUN, LIMIT_S, ROOT, RunningJob, clean_environment, end, heturun
from tests.helpers.netns import two_hosts
from tests.split_programs.remedies import HABITS, unadvised

PROGRAM = str(ROOT / "tests/helpers/scripts/own_loop_program.py")
MODULE = "tests.helpers.scripts.own_loop_program"
QUICK = [
    *("1", "3", "5"),
    *("tied_llama_saves_and_generates", "a_layer_changes_its_own_state", "recomputes_under_autocast"),
    *("surroundings", "adapters_are_kept_outside_a_frozen_model"),
    *("batches_that_fail_on_another_stage_are_skipped", "validation_takes_another_path_midway"),
    *("errors_keep_a_local_class_and_a_file_name", "the_start_patches_what_a_backward_finds_by_its_name"),
    *("a_later_hook", "a_refusal_that_the_program_catches", "a_lost_stage"),
    *(
        "a_layer_changes_its_class",
        "comparisons_come_between_the_calls_of_one_backward",
        "every_backward_records_a_norm",
    ),
    *("an_encoder_is_validated_with_padding", "a_thread_reads_the_gradients_and_steps", "a_weight_is_listed_twice"),
    *("the_forward_sums_the_balance_losses_of_its_layers", "the_model_and_its_layers_append_rows"),
]
LONG = [name for name in (*HABITS, *map(str, range(40))) if name not in QUICK]
if not hasattr(torch.jit, "script"):  # this torch has no TorchScript
    LONG.remove("a_scripted_layer")
    LONG.remove("the_trained_model_is_traced")


def python(*arguments: str, timeout_s: float = 4 * LIMIT_S) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, env=clean_environment(), cwd=ROOT)


def problems_of(names: list[str], count: int | None = None) -> dict[str, str]:
    done = python("tests/split_programs/__main__.py", *names, timeout_s=4 * LIMIT_S + 10 * len(names))
    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    assert len(lines) == (count or len(names)), done.stderr
    return {line["name"]: line["problem"] for line in lines if line["problem"]}


def test_each_refused_program_has_one_that_follows_the_advice():
    assert unadvised() == set()


def test_programs_are_equal_or_refused():
    assert problems_of(QUICK) == {}


@thorough
@search(except_cases=["0"])
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("third", range(3))
def test_further_programs_are_equal_or_refused(third):
    assert problems_of(LONG[third::3]) == {}


@thorough
def test_programs_with_two_models_are_equal():
    assert problems_of(["two_models"], count=3) == {}


@pytest.fixture(scope="module")
def stock_checkpoint(tmp_path_factory):
    file = tmp_path_factory.mktemp("stock") / "plain.pt"
    assert python(PROGRAM, str(file), "plain").returncode == 0
    return torch.load(file)


@thorough(except_cases=["itself"])
@pytest.mark.parametrize("habit", ["itself", "child"])
def test_an_unchanged_loop_saves_the_stock_checkpoint(tmp_path, stock_checkpoint, habit):
    done = heturun("-w", "2", "--split", sys.executable, PROGRAM, str(tmp_path / "split.pt"), habit, "--device", "x")
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    torch.testing.assert_close(torch.load(tmp_path / "split.pt"), stock_checkpoint, rtol=0, atol=0)
    assert output.count("] starting") == 1
    assert len((tmp_path / "starts").read_text().split()) == 1
    assert "re-run the program's start-up code" not in output
    assert "--split: Sequential is split before" in output
    assert "--split" not in (tmp_path / "log").read_text()
    assert f"sees {json.dumps([[], False, ['--device', 'x'] if habit == 'itself' else []])}" in output


@thorough
def test_a_repeated_start_changes_no_file_of_the_program(tmp_path, stock_checkpoint):
    (tmp_path / "starts").write_text("earlier\n")
    command = [*HETURUN, "-w", "2", "--split", sys.executable, PROGRAM, str(tmp_path / "split.pt"), "cannot be sent"]
    done = subprocess.run(
        command, input="y\n", capture_output=True, text=True, timeout=8 * LIMIT_S, env=clean_environment()
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "cannot be sent to them, because a part of it cannot be pickled" in done.stderr
    torch.testing.assert_close(torch.load(tmp_path / "split.pt"), stock_checkpoint, rtol=0, atol=0)
    assert (tmp_path / "starts").read_text().split() == ["earlier", str(torch.load(tmp_path / "run/process.pt"))]


@thorough
def test_a_console_script_that_logs_its_graph_saves_the_stock_checkpoint(tmp_path, stock_checkpoint):
    pytest.importorskip("tensorboard")
    script = tmp_path / "train-it"
    script.write_text(f"#!{sys.executable}\nimport {MODULE}\n")
    script.chmod(0o755)
    path = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    done = heturun("-w", "2", "--split", "train-it", str(tmp_path / "split.pt"), "graph", "-w", "5", PATH=path)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    torch.testing.assert_close(torch.load(tmp_path / "split.pt"), stock_checkpoint, rtol=0, atol=0)
    assert output.count("add_graph is skipped") == 1
    assert len(list(tmp_path.glob("events.out.*"))) == 1
    assert f"sees {json.dumps([[], False, ['-w', '5']])}" in output


@thorough
def test_a_module_on_two_hosts_saves_the_stock_checkpoint_on_the_first(tmp_path, stock_checkpoint):
    (tmp_path / "two.yml").write_text("nodes:\n  - {host: w0, workers: 1, chief: true}\n  - {host: w1, workers: 2}\n")
    with two_hosts(private=True) as net:
        launcher = [sys.executable, "-m", "heturun", "-c", "two.yml", "-i", str(net.key), "--split"]
        command = net.command("w0", [*launcher, sys.executable, "-m", MODULE, str(net.local / "split.pt")])
        done = subprocess.run(
            command, cwd=tmp_path, env=clean_environment(), capture_output=True, text=True, timeout=4 * LIMIT_S
        )
        output = done.stdout + done.stderr
        assert done.returncode == 0, output
        assert "its 3 stages hold" in output
        torch.testing.assert_close(torch.load(net.private("w0") / "split.pt"), stock_checkpoint, rtol=0, atol=0)
        assert "re-run the program's start-up code" not in output
        assert not (net.private("w1") / "split.pt").exists()
        assert net.wait_until_empty() == {}


@thorough
def test_a_program_behind_ssh_reads_the_launchers_input_and_saves_on_ctrl_c(tmp_path, stock_checkpoint):
    (tmp_path / "two.yml").write_text("nodes:\n  - {host: w1, workers: 1}\n  - {host: w0, workers: 1, chief: true}\n")
    (tmp_path / "input").write_text("first\nsecond\n")
    with two_hosts(private=True) as net, open(tmp_path / "input") as stdin:
        launcher = [sys.executable, "-m", "heturun", "-c", "two.yml", "-i", str(net.key), "--split"]
        checkpoint = str(net.local / "split.pt")
        process = subprocess.Popen(
            net.command("w0", [*launcher, sys.executable, PROGRAM, checkpoint, "asks and waits"]),
            cwd=tmp_path,
            env=clean_environment(),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        try:
            job = RunningJob(process, checkpoint)
            job.wait_for_lines("] waiting", 1)
            process.send_signal(signal.SIGINT)
            assert job.finish(within_s=LIMIT_S) == 0, job.lines
        finally:
            end(process, checkpoint)
        torch.testing.assert_close(torch.load(net.private("w1") / "split.pt"), stock_checkpoint, rtol=0, atol=0)
        assert net.wait_until_empty() == {}


def test_a_shell_script_is_refused_in_the_words_of_split(tmp_path):
    script = tmp_path / "train.sh"
    script.write_text("#!/bin/sh\n")
    script.chmod(0o755)
    with pytest.raises(UserError, match=r"^--split: .*not a Python program.*-m heturun\.split SCRIPT"):
        find_program(["--executable", str(script)], SPLIT_ENTRY)


@thorough
def test_a_process_group_is_refused_in_one_line(tmp_path):
    done = heturun("-w", "2", "--split", sys.executable, PROGRAM, str(tmp_path / "split.pt"), "ddp")
    assert done.returncode == 2
    assert "the program uses a torch.distributed process group" in done.stderr
    assert "Traceback" not in done.stdout + done.stderr


@thorough
def test_a_lost_stage_ends_the_program_without_a_traceback(tmp_path):
    done = heturun("-w", "2", "--split", sys.executable, PROGRAM, str(tmp_path / "split.pt"), "loses a stage")
    assert done.returncode != 0
    assert "stage 0" in done.stderr
    assert "Traceback" not in done.stdout + done.stderr
    assert not (tmp_path / "split.pt").exists()
