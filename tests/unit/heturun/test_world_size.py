"""The WORLD_SIZE that a program reads under --trainer."""

import os

import pytest

from heturun.worker.program import Program
from heturun.worker.world_size import count_pipelines_as_world
from pipeline.cluster.rank_info import identify
from pipeline.core.attempt import VARIABLE, Attempt

READ = "import os\nworld = int(os.environ.get('WORLD_SIZE', 1))\n"


@pytest.fixture
def seen_by(tmp_path, monkeypatch, capsys):
    """A script and the variables of a job of four workers -> the script's two sizes, and the lines about them."""

    def run(source, layout, **more):
        job = {"RANK": "0", "WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", **more}
        monkeypatch.setattr(os, "environ", job | {"HETURUN_ARGS": f"--placement {layout}"})
        (tmp_path / "script.py").write_text(source)
        count_pipelines_as_world(Program(str(tmp_path / "script.py"), []))
        me = identify(os.environ, hostname="w0")
        assert (me.size, me.local_size) == (4, 4)
        return int(os.environ["WORLD_SIZE"]), int(os.environ["LOCAL_WORLD_SIZE"]), "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(("layout", "pipelines"), [("4x1", 1), ("2x2", 2), ("1x4", 4), ("1+3", 2)])
def test_the_program_counts_pipelines_and_heturun_counts_workers(seen_by, layout, pipelines):
    assert seen_by(READ, layout) == (pipelines, pipelines, "")


def test_a_relaunch_shows_the_first_attempts_pipelines(seen_by):
    attempt = Attempt(number=2, job=7, first_pipelines=3).to_json()
    assert seen_by(READ, "4x1", **{VARIABLE: attempt})[0] == 3


def test_a_script_whose_barrier_may_depend_on_it_counts_workers(seen_by):
    size, _, said = seen_by(READ + "if world > 1: dist.barrier()\nmean = total / world", "4x1")
    assert size == 4 and "counts all 4 workers" in said


@pytest.mark.parametrize("division", ["steps //= world", "steps = 16 // (4 * world)", "steps = math.ceil(16 / world)"])
def test_a_script_that_also_divides_by_it_keeps_its_batch_and_is_warned(seen_by, division):
    size, _, said = seen_by(f"{READ}{division}\nif world > 1: dist.barrier()", "4x1")
    assert size == 1 and "call it unconditionally" in said


def test_a_script_without_a_barrier_is_not_warned_of_one(seen_by):
    assert seen_by(f"{READ}steps //= world\nif world > 1: dist.init_process_group()", "4x1") == (1, 1, "")


def test_a_barrier_in_a_module_beside_the_script_counts_too(seen_by, tmp_path):
    (tmp_path / "helpers.py").write_text(READ + "def meet():\n    if world > 1: dist.barrier()")
    size, _, said = seen_by("from helpers import meet", "4x1")
    assert size == 4 and "counts all 4 workers" in said
