"""A bare script runs, and an option in the wrong place or of another launcher is answered with the right form."""

import os

import pytest

from heturun.commands import run
from heturun.launch.error_hints import misplaced_option
from pipeline.cli import GivenOptionsParser, make_parser, parse_resnet
from pipeline.core.options.argparser import LAUNCHER_OPTIONS
from pipeline.errors import UserError
from pipeline.placement import load_placement
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

SHEBANG = "#!/usr/bin/env python3\n"


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "train.py"
    path.touch()
    return path


def command_of(*words):
    return list(run.planned(["-w", "2", *words])[1].command)


def error_of(capsys, parse, words):
    with pytest.raises(SystemExit) as stop:
        parse(words.split())
    assert stop.value.code == 2
    return capsys.readouterr().err


@pytest.mark.parametrize("mode", ["", "--trainer", "--split", "--ddp", "--ddp --compressor int8", "--replan", "--"])
def test_a_bare_script_is_run_as_with_python3(mode):
    assert command_of(*mode.split(), "train.py", "-x") == command_of(*mode.split(), "python3", "train.py", "-x")


@pytest.mark.parametrize(
    ("typed", "text", "is_on_path", "runs_by_itself"),
    [
        ("./train.py", SHEBANG, False, True),
        ("train.py", SHEBANG, True, True),
        ("train.py", SHEBANG, False, False),
        ("./train.py", "import os", False, False),
    ],
)
def test_an_executable_script_that_runs_by_itself_stays_as_typed(
    script, monkeypatch, typed, text, is_on_path, runs_by_itself
):
    script.write_text(text)
    script.chmod(0o755)
    if is_on_path:
        monkeypatch.setenv("PATH", f"{script.parent}:{os.environ['PATH']}")
    assert command_of(typed) == ([typed] if runs_by_itself else ["python3", typed])


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        ("--placement 2x1", "--placement is a training option; pass it after the script"),
        ("--preduce", "--preduce is a training option; pass it after the script"),
        ("--checkpoint=ck", "--checkpoint is a training option; pass it after the script"),
        ("--nproc-per-node 2", "--nproc-per-node is an option of torchrun; use -w N"),
        ("--standalone --nnodes=1 --nproc_per_node=2", "--nproc_per_node is an option of torchrun; use -w N"),
        ("--nnodes 2", "use -c FILE.yml"),
        ("-m", "python3 -m MODULE"),
        ("--max-restart 3", "did you mean --max-restarts?"),
    ],
)
def test_the_launcher_answers_an_option_that_is_not_its_own(capsys, words, answer):
    assert answer in error_of(capsys, run.planned, f"{words} train.py")


def test_a_script_says_where_an_option_of_the_launcher_belongs(capsys):
    answer = "--max-restarts is an option of the launcher; pass it before the script"
    assert answer in error_of(capsys, parse_resnet, "--max-restarts 3")
    with pytest.raises(UserError, match=answer):
        GivenOptionsParser().given(["--max-restarts=3"])
    assert answer in misplaced_option(["arguments are not used by the HfArgumentParser: ['--max-restarts', '3']"])
    assert misplaced_option(["train.py: error: unrecognized arguments: --lr 3", "see --env"]) is None


def test_the_scripts_know_every_option_that_only_the_launcher_has():
    of_launcher = run.parser()._option_string_actions.keys()
    assert set(LAUNCHER_OPTIONS) == of_launcher - make_parser("resnet")._option_string_actions.keys()


@thorough
@pytest.mark.integration
def test_a_program_may_have_an_option_of_the_launchers_name_and_is_told_the_place_of_another(script):
    script.write_text("import argparse\np = argparse.ArgumentParser()\np.add_argument('--env')\nprint(p.parse_args())")
    done = heturun("-w", "1", "train.py", "--env", "pong", cwd=script.parent)
    assert done.returncode == 0 and "env='pong'" in done.stdout
    done = heturun("-w", "1", "train.py", "--max-restarts", "3", cwd=script.parent)
    assert done.returncode == 2 and "pass it before the script" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("typed", "answer"), [("2,1", r"expected 2x1 .* or 2\+1"), ("2X4", "expected 2x4"), ("2,1,1", r"expected 2\+1\+1")]
)
def test_a_misspelt_shape_is_answered_with_its_spelling(tmp_path, typed, answer):
    with pytest.raises(UserError, match=answer):
        load_placement(typed, directory=tmp_path)
