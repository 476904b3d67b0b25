"""Subcommand dispatch: the first argument is looked up in a registry, and anything else means `run`."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from heturun.__main__ import main
from heturun.commands import COMMANDS
from pipeline.core.registry import RegistryEntry
from pipeline.errors import UserError
from tests.helpers.heturun_jobs import heturun


def toy(words: Sequence[str]) -> int:
    """A subcommand."""
    if "wrong" in words:
        raise UserError(f"toy {' '.join(words)}: give something else")
    print("toy", *words)
    return 7


def test_one_registry_entry_adds_a_subcommand(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(COMMANDS, "tinker", RegistryEntry(entry_point=f"{__name__}:toy", help="does next to nothing"))
    assert main(["tinker", "-w", "3"]) == 7
    assert capsys.readouterr().out == "toy -w 3\n"
    assert main(["tinker", "wrong"]) == 2
    assert capsys.readouterr().err == "heturun: toy wrong: give something else\n"
    with pytest.raises(SystemExit):
        main(["--help"])
    assert "  tinker          does next to nothing" in capsys.readouterr().out
    assert main(["tinkr"]) == 2
    assert capsys.readouterr().err.endswith("; did you mean tinker?\n")


@pytest.mark.integration
@pytest.mark.parametrize(("end", "status"), [(KeyboardInterrupt, 130), (BrokenPipeError, 141)])
def test_interrupt_and_broken_pipe_exit_with_shell_statuses(end: type[BaseException], status: int) -> None:
    """Runs in a subprocess, because later output of the process is discarded."""
    code = (
        "import sys; from heturun import __main__ as m\n"
        f"def end(words): raise {end.__name__}\n"
        "m.load = lambda entry: end\n"
        "status = m.main(['top']); print('too late'); sys.exit(status)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (status, "")


def test_run_subcommand_is_optional(capsys: pytest.CaptureFixture[str]) -> None:
    shown = []
    for words in (["-w", "2", "--dry-run", "true"], ["run", "-w", "2", "--dry-run", "true"]):
        assert main(words) == 0
        shown.append(capsys.readouterr().out)
    assert shown[0] == shown[1] != ""


@pytest.mark.integration
def test_program_named_like_a_subcommand_can_be_started(tmp_path: Path) -> None:
    (tmp_path / "run").write_text(f"#!{sys.executable}\nimport sys\nprint('mine', sys.argv[1:])\n")
    (tmp_path / "run").chmod(0o755)
    for words in (["./run", "a"], ["--", "./run", "a"], ["--", "run", "a"]):
        done = heturun(
            "-w", "1", "--launcher", "local", "--env", f"PATH={tmp_path}:/usr/bin:/bin", *words, cwd=tmp_path
        )
        assert (done.returncode, done.stdout) == (0, "[localhost/0/0] mine ['a']\n"), done.stderr


@pytest.mark.integration
def test_help_is_instant() -> None:
    """--help imports neither torch nor the launcher's dependencies."""
    code = "import sys; sys.argv = ['heturun', '--help']\nfrom heturun.__main__ import main\n"
    code += (
        "try: main()\nexcept SystemExit: print([m for m in ('torch', 'zmq', 'yaml', 'asyncio') if m in sys.modules])"
    )
    done = heturun("-w", "1", "--launcher", "local", sys.executable, "-c", code)
    assert done.stdout.splitlines()[-1] == "[localhost/0/0] []", done.stderr
