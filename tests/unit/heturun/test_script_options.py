"""What the launcher reads of a command's options."""

from unittest import mock

import pytest

from heturun.commands.run import planned
from heturun.launch.script_options import ScriptOptions
from pipeline.core.training_script import ApiCall

CALL = ApiCall({"checkpoint": ["--checkpoint", "keyword"]}, [], has_own_flags=False, reads_command_line=True)


@pytest.mark.parametrize(
    ("flags", "env", "checkpoint"),
    [
        ([], {}, "keyword"),
        ([], {"HETURUN_ARGS": "--checkpoint 'the variable'"}, "the variable"),
        (["--checkpoint=typed"], {"HETURUN_ARGS": "--checkpoint variable"}, "typed"),
        (["--checkpoint", "typed"], {"HETURUN_ADDED_ARGS": "--checkpoint added"}, "added"),
    ],
)
def test_sources_override_each_other_as_in_the_workers(flags: list[str], env: dict[str, str], checkpoint: str) -> None:
    assert ScriptOptions.parse(["installed-tool", *flags], env, call=CALL).checkpoint == checkpoint


@pytest.mark.parametrize(
    ("flags", "resumes", "directory"),
    [("", False, None), ("--resume", True, None), ("--resume --epochs 1", True, None), ("--resume old", True, "old")],
)
def test_resume_may_stand_without_a_directory(flags: str, resumes: bool, directory: str | None) -> None:
    typed = ScriptOptions.parse(["tool", *flags.split()], {})
    assert (typed.resumes, typed.resume_from) == (resumes, directory)
    assert ScriptOptions.parse(["tool"], {"HETURUN_ARGS": flags}) == typed


def test_a_launch_reads_them_once_with_the_variables_of_the_cluster_file(tmp_path) -> None:
    cluster_file = tmp_path / "cluster.yml"
    cluster_file.write_text("nodes: [{host: localhost, workers: 2, chief: true}]\nenv: {HETURUN_ARGS: --placement 2x1}")
    with mock.patch.object(ScriptOptions, "parse", wraps=ScriptOptions.parse) as parse:
        _, plan = planned(["-c", str(cluster_file), "tool", "--checkpoint", "saved"])
    assert (plan.options.checkpoint, [process.stage for process in plan.processes]) == ("saved", [0, 1])
    assert parse.call_count == 1


def test_the_planner_keeps_the_options_that_env_gives_a_script(tmp_path) -> None:
    script = tmp_path / "train.py"
    script.write_text("import heturun\nheturun.fit(model, data, argv=[])\n")

    def propose(script, flags, devices, **_):
        return "the report", [*flags, "--placement", "2x1"]

    variable = "HETURUN_ARGS=--placement auto --profile costs.json --epochs 3"
    with mock.patch("heturun.commands.plan.load", return_value=propose), mock.patch("heturun.commands.plan.pause_gc"):
        _, plan = planned(["-w", "2", "--env", variable, "python3", str(script)])
    assert "--epochs 3" in plan.env["HETURUN_ARGS"]
    assert plan.options.placement == "2x1"
