"""`heturun --version`."""

import pytest

import heturun
from heturun.commands import run


def test_the_version_is_printed(capsys):
    with pytest.raises(SystemExit) as ended:
        run.main(["--version"])
    assert ended.value.code == 0
    assert capsys.readouterr().out == f"heturun {heturun.__version__}\n"


def test_the_flag_after_a_command_is_the_commands():
    options = run.parser().parse_args(["-w", "1", "python3", "--version"])
    assert options.command == ["python3", "--version"]
