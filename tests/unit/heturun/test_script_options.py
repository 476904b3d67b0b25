"""What the launcher reads of a command's options."""

from __future__ import annotations

import pytest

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
