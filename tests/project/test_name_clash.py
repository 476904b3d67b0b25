"""A user's own module or package `pipeline` hides heturun's library, and gets one line that says so."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration


def run_script(directory, name):
    (directory / name).write_text("import heturun\nprint('imported')")
    return subprocess.run([sys.executable, name], cwd=directory, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("own_file", "script", "named"),
    [
        ("pipeline.py", "train.py", "pipeline.py"),
        ("pipeline.py", "pipeline.py", "pipeline.py"),
        ("pipeline/__init__.py", "train.py", "pipeline"),
    ],
)
def test_the_clash_is_named_with_its_remedy(tmp_path, own_file, script, named):
    (tmp_path / own_file).parent.mkdir(exist_ok=True)
    (tmp_path / own_file).write_text("print('the data are prepared')")
    done = run_script(tmp_path, script)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, done.stdout) == (2, "")
    assert f"{tmp_path / named} hides heturun's own package" in line
    assert f"rename it, for example to my_{named}," in line


def test_a_directory_without_python_files_is_no_clash(tmp_path):
    (tmp_path / "pipeline").mkdir()
    assert run_script(tmp_path, "train.py").stdout == "imported\n"


@pytest.mark.parametrize(
    "line", ["from pipeline.loading import rows", "from pipeline import loading", "import pipeline.errors"]
)
def test_a_folder_without_an_init_file_is_a_clash_only_if_the_project_imports_from_it(tmp_path, line):
    (tmp_path / "pipeline").mkdir()
    (tmp_path / "pipeline/loading.py").write_text("rows = []")
    (tmp_path / "data.py").write_text(line)
    done = run_script(tmp_path, "train.py")
    if "loading" in line:
        assert done.returncode == 2 and "rename it, for example to my_pipeline," in done.stderr
    else:
        assert done.stdout == "imported\n"
