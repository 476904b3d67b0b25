"""What a stage's process changes around a program: where its files go, and which GPU it sees.

Both patch Python for good, so each test runs in a fork.
"""

import bz2
import multiprocessing
import os
import shutil
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from pipeline.cluster.rank_info import RankInfo
from pipeline.split import gpu_choice
from pipeline.split.private_files import writing_privately

pytestmark = pytest.mark.integration

GPUS = "CUDA_VISIBLE_DEVICES"


def run_in_fork(function):
    process = multiprocessing.get_context("fork").Process(target=function)
    process.start()
    process.join(120)
    process.kill()
    assert process.exitcode == 0


def prepare(folder: Path, text: str):
    """A program's start."""
    (folder / "run").mkdir(parents=True)
    with open(folder / "rows", "a") as rows:
        rows.write(text)
    (folder / "latest").unlink(missing_ok=True)
    (folder / "latest").symlink_to(folder / "run")
    (folder / "latest/log").write_text(text)
    assert (folder / "run/log").read_text() == text
    os.symlink(folder / "run", folder / f"link of {text}")
    (folder / f"link of {text}/options").write_text(text)
    os.link(folder / "rows", folder / f"rows of {text}")
    np.save(folder / "latents.tmp.npy", [len(text)])
    os.replace(folder / "latents.tmp.npy", folder / "latents.npy")
    assert np.load(folder / "latents.npy") == len(text)
    with tarfile.open(folder / "code.tar", "w") as archive:
        archive.add(folder / "rows")
    with bz2.open(folder / "notes.bz2", "wt") as notes:
        notes.write(text)
    shutil.rmtree(folder / "copy", ignore_errors=True)
    shutil.copytree(folder / "run", folder / "copy")
    assert (folder / "copy/log").read_text() == text


def contents(folder: Path):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.mark.parametrize("place", ["anywhere", "cache", "/dev/shm"])
def test_a_repeated_start_sees_its_own_files_and_leaves_the_programs(tmp_path, monkeypatch, place):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / place).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=tmp_path / place) as name:
        folder = Path(name)
        prepare(folder, "the program")
        before = contents(folder)
        run_in_fork(writing_privately()(lambda: prepare(folder, "a stage")))
        assert contents(folder) == before


def test_a_repeated_start_lists_files_by_the_programs_paths_and_may_keep_open_in_a_class(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/a.txt").write_text("the program")

    @writing_privately()
    def list_and_read():
        Path("data/b.txt").write_text("a stage")
        expected = [Path("data/a.txt"), Path("data/b.txt")]
        assert sorted(Path("data").iterdir()) == sorted(Path().glob("*/*.txt")) == expected

        class Reader:
            opener = open

        with Reader().opener("data/b.txt") as file:
            assert file.read() == "a stage"

    run_in_fork(list_and_read)


def test_a_repeated_start_can_start_a_process_by_the_default_method():
    @writing_privately()
    def start():
        process = multiprocessing.Process(target=os.getpid)
        process.start()
        process.join(120)
        assert process.exitcode == 0

    run_in_fork(start)


def test_a_compiler_finds_the_sources_in_a_scratch_directory():
    @writing_privately()
    def build():
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "main.c").write_text("source")
            assert os.system(f"cp {folder}/main.c {folder}/main.so") == 0
            assert Path(folder, "main.so").read_text() == "source"

    run_in_fork(build)


@pytest.mark.parametrize(
    ("script", "gpu", "scripts_gpus"),
    [
        (lambda: os.environ.update({GPUS: "2,3"}), "3", "2,3"),
        (lambda: os.putenv(GPUS, "2,3"), "3", "2,3"),
        (lambda: os.environ.setdefault(GPUS, "2,3"), "3", "2,3"),
        (lambda: os.environ.update({GPUS: os.environ.get(GPUS, "2,3")}), "3", "2,3"),
        (lambda: os.environ.update({GPUS: os.getenv(GPUS) or "2,3"}), "3", "2,3"),
        (lambda: os.environ.update({**os.environ, GPUS: "2,3"}), "3", "2,3"),
        (mock.patch.dict(os.environ, OTHER="1")(lambda: None), "1", None),
    ],
    ids=["update", "putenv", "setdefault", "get", "getenv", "changed copy", "restored copy"],
)
def test_a_script_chooses_its_gpus_in_any_spelling(monkeypatch, script, gpu, scripts_gpus):
    monkeypatch.delenv(GPUS, raising=False)
    monkeypatch.setattr(gpu_choice, "count_gpus", lambda environment: 8)

    def run():
        gpu_choice.keep_to_own_gpu(RankInfo(launcher="heturun", rank=1, size=2, local_rank=1, local_size=2, host="w0"))
        script()
        assert os.popen(f"echo ${GPUS}").read().strip() == os.environ[GPUS] == gpu
        assert os.environ.get(gpu_choice.SCRIPTS_GPUS) == scripts_gpus  # which the other stages choose from

    run_in_fork(run)
