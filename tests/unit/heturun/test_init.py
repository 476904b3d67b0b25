"""`heturun init` writes the project files and never overwrites anything."""

from pathlib import Path

import pytest

from heturun.__main__ import main
from heturun.commands import init
from tests.conftest import ROOT


def contents(directory: Path) -> dict[Path, bytes]:
    """Return the scripts, the example and everything under config/, by relative path."""
    paths = [*directory.glob("train_*.py"), directory / "device_list.py", *(directory / "config").rglob("*")]
    paths.append(directory / "examples/paced.py")
    return {path.relative_to(directory): path.read_bytes() for path in paths if path.is_file()}


def test_init_writes_the_files_of_the_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["init"]) == 0
    assert {path.name for path in tmp_path.iterdir()} == {
        "train_resnet.py",
        "train_bert.py",
        "device_list.py",
        "config",
        "examples",
    }
    assert contents(tmp_path) == contents(ROOT)


def test_init_keeps_existing_files_and_adds_missing_ones(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    project = tmp_path / "new" / "project"
    assert main(["init", str(project)]) == 0
    (project / "device_list.py").write_text("mine")
    (project / "config" / "local.yml").unlink()
    (project / "train_bert.py").unlink()
    (project / "train_bert.py").symlink_to(tmp_path / "dangling")
    capsys.readouterr()

    assert main(["init", str(project)]) == 0
    written = [line for line in capsys.readouterr().out.splitlines() if line.startswith("wrote")]
    assert written == [f"wrote {project / 'config' / 'local.yml'}"]
    assert (project / "device_list.py").read_text() == "mine"
    assert not (tmp_path / "dangling").exists()


def test_a_file_in_place_of_a_directory_is_a_usage_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "config").write_text("mine")
    assert main(["init", str(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert f"cannot create directory {tmp_path / 'config'}: part of that path is a file" in line
    assert (tmp_path / "config").read_text() == "mine"


def test_an_installation_without_the_files_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(init, "project_root", lambda: tmp_path)
    assert main(["init", str(tmp_path / "project")]) == 2
    assert "train_resnet.py is missing); reinstall heturun" in capsys.readouterr().err
    assert not (tmp_path / "project").exists()
