"""The processes that the launcher plans under --split."""

import shlex
import sys

import pytest

from heturun.commands.run import planned
from pipeline.errors import UserError


@pytest.fixture(autouse=True)
def in_a_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HETURUN_ARGS", raising=False)


@pytest.mark.parametrize(
    ("typed", "python", "program"),
    [
        ("python3 -u train.py", "python3 -u", "train.py"),
        ("python3 -m tuning.train", "python3", "-m tuning.train"),
        ("tune run", sys.executable, "--executable tune run"),
    ],
)
def test_no_argument_of_the_program_is_read_as_heturuns(typed, python, program):
    arguments = "--device cpu --resume last --placement 1x3 --preduce --replan --name 'a b'"
    _, plan = planned(["-w", "3", "--split", *shlex.split(f"{typed} {arguments}")])
    assert plan.command == (*python.split(), "-m", "heturun.split", f"{program} {arguments}")
    assert plan.placement.depths == (3,)
    assert (plan.options.device, plan.options.resumes, plan.options.synchroniser) == (None, False, "allreduce")


def test_the_program_runs_on_the_first_host(tmp_path):
    (tmp_path / "cluster.yml").write_text(
        "nodes:\n  - {host: w0.invalid, workers: 1, chief: true}\n  - {host: w1.invalid, workers: 2}\n"
    )
    _, plan = planned(["-c", "cluster.yml", "--split", "python3", "train.py"])
    assert [process.host for process in plan.processes] == ["w1.invalid", "w1.invalid", "w0.invalid"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--replan python3 train.py", "a change of hosts; use --trainer .* or heturun.fit"),
        ("--min-replicas 1 python3 train.py", "one pipeline.*for replicas, use --trainer"),
        ("--trainer python3 train.py", "use only one of them"),
        ("--max-restarts 1 python3 train.py", "its own resume option"),
        ("--launcher threads python3 train.py", "one per stage"),
        ("torchrun train.py", r"--split: .*its own launcher \(torchrun\)"),
        ("python3 -c pass", "--split: python3 needs a script"),
    ],
)
def test_what_does_not_go_with_it_is_refused(words, message):
    with pytest.raises(UserError, match=message):
        planned(["-w", "2", "--split", *words.split()])
