"""The README commands of other systems (examples/references): their runner, and the commands themselves."""

import re
import sys
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT

sys.path.append(str(ROOT / "examples" / "references"))

import run_references
import small_data
from reference_commands import REFERENCES, Reference
from run_references import Outcome, complaint

pytestmark = pytest.mark.forkable

SYSTEMS = {reference.system for reference in REFERENCES}
# Settings do not show what these do. For the others, test_reference_settings.py checks the translation.
BEYOND_SETTINGS = (
    "local-sgd/loop-of-ones-own",
    "zoo/horovod",
    *(f"mxnet/{name}" for name in ("launch", "measure", "im2rec", "top-k", "index", "benchmark")),
)
RUN_BY_TESTS = [reference for reference in REFERENCES if reference.always or reference.name in BEYOND_SETTINGS]


def fake_reference(command: str, *patterns: str) -> Reference:
    return Reference("tests/made-up", command, "", patterns)


def test_every_system_has_one_command_that_is_always_tested() -> None:
    assert sorted(each.system for each in REFERENCES if each.always) == sorted(SYSTEMS)
    assert len({each.name for each in REFERENCES}) == len(REFERENCES)
    assert all("$SHORT" in each.command for each in REFERENCES if each.short)


def test_commands_refer_to_existing_scripts() -> None:
    named = {found for each in REFERENCES for found in re.findall(r"\$\{?(\w+)\}?/([\w/]+\.(?:py|sh|yml))", each.line)}
    assert len(named) > 8
    for variable, path in named:
        assert (run_references.FOLDERS[variable] / path).is_file(), f"${variable}/{path}"


@pytest.mark.parametrize(
    ("status", "left", "said", "expected"),
    [
        (0, 0, "Epoch 7", None),
        (0, 0, "Epoch", "the output does not contain 'Epoch .'"),
        (3, 0, "Epoch 7", "status 3"),
        (0, 2, "Epoch 7", "2 processes were left running"),
        (None, 1, "Epoch 7", "timed out after 9 s"),
    ],
)
def test_command_passes_only_with_a_clean_exit_and_the_expected_output(
    status: int | None, left: int, said: str, expected: str | None
) -> None:
    assert complaint(fake_reference("", r"Epoch ."), Outcome(status, left, said, 9.0)) == expected


def test_rerun_skips_commands_that_already_passed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    good = fake_reference("echo $DATA | tee log")
    bad = fake_reference('test -e "$DATA/there" | cat')._replace(name="tests/other")
    monkeypatch.setattr(run_references, "REFERENCES", (good, bad))
    data = tmp_path / "data"
    data.mkdir()
    arguments = ["--data", str(data), "--out", str(tmp_path / "out")]

    def results() -> list[str]:
        return [line.split()[0] for line in capsys.readouterr().out.splitlines()]

    assert run_references.main(arguments) == 1, "also when the failure is at the beginning of a pipe"
    assert results() == ["ok", "FAILED", "1"]
    (data / "there").touch()
    assert run_references.main(arguments) == 0
    assert results() == ["earlier", "ok", "2"]
    assert (tmp_path / "out" / good.name / "output.txt").read_text() == f"{data}\n"
    data = data.rename(tmp_path / "other")
    assert run_references.main(["--data", str(data), *arguments[2:]]) == 0
    assert results() == ["ok", "ok", "2"], "with other inputs it is another run"


@pytest.mark.integration
def test_timeouts_and_leftover_processes_are_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_references, "EXIT_TIMEOUT_S", 0.5)
    outcome = run_references.run(
        fake_reference("setsid sleep 100 & trap '' TERM; while :; do sleep 1; done"), tmp_path, tmp_path, 1
    )
    assert outcome.status is None and outcome.left, "bash did not listen, and was killed"
    outcome = run_references.run(fake_reference("setsid sleep 100 & exit 0"), tmp_path, tmp_path / "next", 60)
    assert (outcome.status, outcome.left) == (0, 1)


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("references") / "data"
    small_data.make(folder)
    return folder


def as_case(reference: Reference):
    has_more_threads = "OMP_NUM_THREADS=2" in reference.line  # than the fork server has
    return pytest.param(reference, id=reference.name, marks=pytest.mark.forkable(enabled=not has_more_threads))


@pytest.mark.integration
@thorough(except_cases=[reference.name for reference in REFERENCES if reference.always])
@pytest.mark.parametrize("reference", list(map(as_case, RUN_BY_TESTS)))
def test_readme_command_of_another_system_runs(reference: Reference, data: Path, tmp_path: Path) -> None:
    outcome = run_references.run(reference, data, tmp_path, 280)
    assert complaint(reference, outcome) is None, outcome.output[-5000:]
