"""The top-level datasets/ serves released scripts and Hugging Face's package of the same name alike.

Every case runs in a new interpreter, since the outcome depends on `sys.path` and on the order of imports.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path
from textwrap import dedent

import pytest

from tests.conftest import ROOT, thorough

OLD_SUBMODULES = """
import datasets.recordio.files
from datasets.wordpiece import read_tokens
from pipeline.datasets.nlp import wordpiece
from pipeline.datasets.recordio import files
assert read_tokens is wordpiece.read_tokens and datasets.recordio.files.RecordWriter is files.RecordWriter
"""
OLD_NAMES = """
from datasets import DATASETS, PHOTOS, Options, Split, Splits, load, test_io
from datasets.prepare_wiki import Job, prepare
from pipeline import datasets as ours
assert DATASETS is ours.DATASETS and Options is ours.Options and test_io is ours.test_io and "imagenet" in PHOTOS
splits = datasets.load("synthetic", samples=6, image_size=8)
assert isinstance(splits, Splits) and isinstance(splits.train, Split) and splits.train.size == 6
assert type(Split(inputs=splits.train.inputs, targets=splits.train.targets, size=2)) is ours.Split
assert load("synthetic", samples=3, image_size=8).train.size == 3
"""
HUGGING_FACE = """
import pickle
from datasets import Dataset, load_dataset
from datasets.load import load_from_disk
from datasets.splits import NamedSplit, Split as TheirSplit
assert datasets.Split.TRAIN is TheirSplit.TRAIN and datasets.load.load_dataset is load_dataset
assert datasets.Split("dev") == datasets.Split(name="dev") == NamedSplit("dev")
with open("rows.jsonl", "w") as file:
    file.write('{"x": 1}\\n{"x": 2}\\n')
rows = Dataset.from_json("rows.jsonl", split=datasets.Split.TRAIN)
assert list(rows.map(lambda row: {"x": row["x"] * len(str(datasets.Split.TEST))})["x"]) == [4, 8]
assert pickle.loads(pickle.dumps(rows)).to_dict() == {"x": [1, 2]}
assert not hasattr(datasets, "no_such_name")
"""
TRANSFORMERS = """
from transformers.modelcard import is_hf_dataset
from transformers.utils import is_datasets_available
assert is_datasets_available() and not is_hf_dataset([1]) and not isinstance([1], datasets.Dataset)
"""


@pytest.fixture(scope="module")
def their_directory() -> Path:
    """The site-packages directory with Hugging Face's package, which the dev extra installs."""
    return Path(str(distribution("datasets").locate_file("")))


def python(code: str, cwd: Path, *path: Path) -> None:
    """Run `code` with `path` as PYTHONPATH, and require that it succeeds."""
    env = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        "HF_HOME": str(cwd / "hf"),
        "HF_HUB_OFFLINE": "1",
    }
    done = subprocess.run([sys.executable, "-c", code], cwd=cwd, env=env, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr[-3000:]


def hide_their_package(their_directory: Path, tmp_path: Path) -> str:
    """Return code that replaces site-packages on `sys.path` with a copy that lacks Hugging Face's package."""
    mirror = tmp_path / "site-packages"
    mirror.mkdir()
    for entry in their_directory.iterdir():
        if entry.name.partition("-")[0] != "datasets":
            (mirror / entry.name).symlink_to(entry)
    return f"import sys\nsys.path[:] = [{str(mirror)!r} if p == {str(their_directory)!r} else p for p in sys.path]\n"


@thorough
@pytest.mark.integration
@pytest.mark.parametrize(
    "first", ["import datasets", "import pipeline.datasets, datasets", "import transformers.modelcard, datasets"]
)
def test_in_the_checkout_both_packages_work_under_one_name(first: str, their_directory: Path, tmp_path: Path) -> None:
    python(first + HUGGING_FACE + OLD_SUBMODULES + OLD_NAMES + TRANSFORMERS, tmp_path, ROOT, their_directory)


@pytest.mark.integration
@thorough
def test_without_their_package_old_names_and_transformers_work(their_directory: Path, tmp_path: Path) -> None:
    missing = """
    for statement in ("from datasets import load_dataset", "datasets.Dataset.from_dict({})", "datasets.Dataset()"):
        try:
            exec(statement)
        except (ImportError, AttributeError) as error:
            assert "pip install datasets" in str(error), error
        else:
            raise AssertionError(statement)
    """
    code = hide_their_package(their_directory, tmp_path) + OLD_SUBMODULES + OLD_NAMES + TRANSFORMERS + dedent(missing)
    python(code, tmp_path, ROOT)


@thorough
@pytest.mark.integration
@pytest.mark.parametrize("first", ["import pipeline.datasets, datasets", "import datasets, pipeline.datasets"])
def test_outside_the_checkout_their_package_is_untouched(first: str, their_directory: Path, tmp_path: Path) -> None:
    untouched = (
        "assert datasets.Split is TheirSplit and not callable(datasets.load) and not hasattr(datasets, 'Splits')"
    )
    python(first + HUGGING_FACE + untouched, tmp_path, their_directory, ROOT)


@pytest.mark.integration
@pytest.mark.parametrize("marker", ["prepare_wiki.py", "arrow_dataset.py"], ids=["released", "Hugging Face"])
def test_old_paths_never_shadow_modules_that_the_package_has(marker: str, tmp_path: Path) -> None:
    (tmp_path / "datasets" / "recordio").mkdir(parents=True)
    for name in (marker, "__init__.py", "text.py", "recordio/__init__.py", "recordio/files.py"):
        (tmp_path / "datasets" / name).write_text("OWN = True")
    code = "import pipeline, datasets.text, datasets.recordio.files as files\nassert datasets.text.OWN and files.OWN"
    python(code, tmp_path, ROOT)


@pytest.mark.integration
def test_an_unrelated_datasets_package_gets_no_modules_from_us(tmp_path: Path) -> None:
    (tmp_path / "datasets").mkdir()
    (tmp_path / "datasets" / "__init__.py").touch()
    python("import importlib.util, pipeline\nassert importlib.util.find_spec('datasets.cifar') is None", tmp_path, ROOT)


@pytest.mark.integration
def test_a_second_checkout_and_leftover_directories_do_no_harm(their_directory: Path, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "datasets", tmp_path / "datasets")
    (tmp_path / "datasets" / "recordio" / "__pycache__").mkdir(parents=True, exist_ok=True)
    code = (
        "import datasets.recordio\nassert datasets.Split.TRAIN == 'train' and 'pipeline' in datasets.recordio.__file__"
    )
    python(code, tmp_path, ROOT, their_directory)


@thorough
@pytest.mark.integration
@pytest.mark.parametrize("where", ["inside", "outside"])
def test_a_user_file_trains_on_hugging_face_data(where: str, their_directory: Path, tmp_path: Path) -> None:
    source = """
    import torch
    from datasets import Dataset
    from torch import nn

    def net():
        return nn.Sequential(nn.Linear(2, 2))

    def data():
        rows = Dataset.from_dict({"x": [[1.0, 0.0], [0.0, 1.0]] * 8, "y": [0, 1] * 8}).with_format("torch")[:]
        return torch.utils.data.TensorDataset(rows["x"], rows["y"])
    """
    (tmp_path / "mine.py").write_text(dedent(source))
    script = ROOT / "train_resnet.py" if where == "inside" else shutil.copy(ROOT / "train_resnet.py", tmp_path)
    options = "--model mine.py:net --dataset mine.py:data --placement 1x1 --batch-size 4 --epochs 3 --validate-every 0"
    env = {**os.environ, "PYTHONPATH": os.pathsep.join((str(their_directory), str(ROOT))), "HF_HUB_OFFLINE": "1"}
    command = [sys.executable, str(script), *options.split(), "--learning-rate", "0.5", "--lr-schedule", "constant"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr[-3000:]
    losses = [float(loss) for loss in re.findall(r"TRAIN loss (\d+\.\d+)", done.stdout)]
    assert len(losses) == 3 and losses[-1] < losses[0]


def test_no_source_imports_the_top_level_name() -> None:
    # Examples and benchmarks are users' programs, for which the name means Hugging Face's library.
    directories = ("heturun", "pipeline", "docs")
    importers = []
    for path in (*ROOT.glob("*.py"), *(path for name in directories for path in (ROOT / name).rglob("*.py"))):
        for node in ast.walk(ast.parse(path.read_bytes())):
            modules = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            modules += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            importers += [path for module in modules if module.partition(".")[0] == "datasets"]
    assert importers == [ROOT / "pipeline/selfcheck/with_trainer.py"]  # TRL takes only that library's data sets
