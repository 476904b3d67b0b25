"""Unchanged programs with loops of their own, under `heturun --split`."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import torch

from tests.conftest import thorough
from tests.helpers.heturun_jobs import LIMIT_S, ROOT, clean_environment, heturun
from tests.split_programs.habits import HABITS

PROGRAM = str(ROOT / "tests/helpers/own_loop_program.py")
QUICK = [
    *("1", "3", "5"),
    *("tied_llama_saves_and_generates", "a_layer_changes_its_own_state"),
    *("a_later_hook", "a_refusal_that_the_program_catches", "a_lost_stage"),
]
LONG = [name for name in (*HABITS, *map(str, range(40))) if name not in QUICK]


def python(*arguments: str, timeout_s: float = 4 * LIMIT_S) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, env=clean_environment(), cwd=ROOT)


def problems_of(names: list[str]) -> dict[str, str]:
    done = python("tests/split_programs/__main__.py", *names, timeout_s=4 * LIMIT_S + 10 * len(names))
    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    assert len(lines) == len(names), done.stderr
    return {line["name"]: line["problem"] for line in lines if line["problem"]}


def test_programs_are_equal_or_refused():
    assert problems_of(QUICK) == {}


@thorough
def test_further_programs_are_equal_or_refused():
    assert problems_of(LONG) == {}


@thorough(except_cases=["itself"])
@pytest.mark.parametrize("habit", ["itself", "child"])
def test_an_unchanged_loop_saves_the_stock_checkpoint(tmp_path, habit):
    assert python(PROGRAM, str(tmp_path / "plain.pt"), "plain").returncode == 0
    done = heturun("-w", "2", "--split", sys.executable, PROGRAM, str(tmp_path / "split.pt"), habit, "--device", "x")
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    torch.testing.assert_close(torch.load(tmp_path / "split.pt"), torch.load(tmp_path / "plain.pt"), rtol=0, atol=0)
    assert output.count("] starting") == 1
    assert "--split: Sequential is cut before" in output
    assert f"sees {json.dumps([[], False, ['--device', 'x'] if habit == 'itself' else []])}" in output


@thorough
def test_a_process_group_is_refused_in_one_line(tmp_path):
    done = heturun("-w", "2", "--split", sys.executable, PROGRAM, str(tmp_path / "split.pt"), "ddp")
    assert done.returncode == 2
    assert "the program uses a process group" in done.stderr
    assert "Traceback" not in done.stdout + done.stderr


@thorough
def test_a_lost_stage_ends_the_program_without_a_traceback(tmp_path):
    done = heturun("-w", "2", "--split", sys.executable, PROGRAM, str(tmp_path / "split.pt"), "loses a stage")
    assert done.returncode != 0
    assert "stage 0" in done.stderr
    assert "Traceback" not in done.stdout + done.stderr
    assert not (tmp_path / "split.pt").exists()
