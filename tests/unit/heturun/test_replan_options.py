"""The launcher's options for --replan, and the layouts that it derives from what the workers report."""

from pathlib import Path

import pytest

from heturun.commands.run import planned
from pipeline.errors import UserError
from tests.conftest import ROOT
from tests.helpers.local_hosts import local_hosts

SCRIPT = str(ROOT / "train_resnet.py")
FIT = str(ROOT / "tests/helpers/scripts/replan_script.py")


def test_replan_and_its_options_may_stand_among_the_flags_of_the_script() -> None:
    flags = ["--replan", "--placement", "2x1", "--wait-for-hosts", "7", "--replan-after=3", "--epochs", "1"]
    options, plan = planned(["-w", "2", "python3", SCRIPT, *flags])
    assert (options.replan, options.wait_for_hosts, options.replan_after) == (True, 7, 3)
    assert plan.command == ("python3", SCRIPT, "--placement", "2x1", "--epochs", "1")


def test_a_flag_that_the_script_declares_stays_its_own(tmp_path: Path) -> None:
    (script := tmp_path / "own.py").write_text("import heturun\nparser.add_argument('--replan')\nheturun.fit(argv=[])")
    options, plan = planned(["-w", "2", "python3", str(script), "--replan", "x"])
    assert not options.replan and plan.command[-2:] == ("--replan", "x")


def test_the_first_layout_needs_neither_a_placement_nor_a_profile() -> None:
    layouts = [planned(["-w", "3", "--replan", "python3", FIT, *more]) for more in ([], ["--placement", "auto"])]
    assert [(plan.placement.name, options.guesses_layout) for options, plan in layouts] == [
        ("1x3", False),
        ("3x1", True),
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--replan", "--launcher", "threads", "python3", FIT], "be used with --launcher threads"),
        (["--replan", "--launcher", "mpi", "python3", FIT], "be used with --launcher mpi"),
        (["--replan", "--print", "k8s", "python3", FIT], "cannot be combined with --print k8s"),
        (["--wait-for-hosts", "5", "python3", FIT], "only with --replan"),
        (["--replan", "--replan-after", "nan", "python3", FIT], "expected 0 or more seconds"),
    ],
)
def test_what_replan_does_not_support_is_refused(arguments: list[str], message: str) -> None:
    with pytest.raises(UserError, match=message):
        planned(["-w", "2", *arguments])


@pytest.mark.integration
def test_a_program_that_does_not_train_through_heturun_ends_in_one_line(tmp_path: Path) -> None:
    with local_hosts(tmp_path, []) as hosts:
        launcher = hosts.start("home", "-w", "2", "--replan", "true")
        launcher.ends_with(2, "--replan: true exited without training through heturun.fit")
        assert hosts.states("home") == []
