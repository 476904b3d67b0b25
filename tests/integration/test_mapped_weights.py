"""Programs whose weights lie in mapped files under --trainer, against the same programs in one stock process."""

import sys
from types import SimpleNamespace

import pytest
import torch

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

pytest.importorskip("trl")
pytest.importorskip("bitsandbytes")

from tests.helpers.scripts import mapped_script

pytestmark = [pytest.mark.forkable(transformers=True), pytest.mark.xdist_group("mapped_weights")]
TOLERANCES = {
    "resumed": 2e-4,  # the norm of millions of gradients depends on the order of the sum
    "resumed_from_stock": 2e-4,
    "dora_on_nf4": 5e-3,  # TRL trains the adapters of a quantised model in bfloat16
}


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    directory = tmp_path_factory.mktemp("job")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        mapped_script.write_base()
        mapped_script.write_stock_checkpoint()
    store = directory / "mapped"
    store.mkdir()
    (store / "of-a-killed-job.heturun-weight").touch()
    program = (sys.executable, mapped_script.__file__, *mapped_script.SCENARIOS)
    layout = ("--placement", "2x1")
    done = heturun("-w", "2", "--trainer", *program, *layout, cwd=directory, HETURUN_MAPPED_DIR=str(store))
    return SimpleNamespace(directory=directory, store=store, status=done.returncode, errors=done.stderr[-8000:])


@thorough
@pytest.mark.parametrize("name", mapped_script.SCENARIOS)
def test_a_program_gives_the_stock_values_without_a_private_model(job, name, tmp_path, monkeypatch):
    paths = sorted(job.directory.glob(f"{name}-*.pt"))
    assert len(paths) == 2, job.errors
    (tmp_path / "base").symlink_to(job.directory / "base")
    monkeypatch.chdir(tmp_path)
    stock = mapped_script.SCENARIOS[name]()
    assert stock["private"]
    for result in map(torch.load, paths):
        assert result["private"] == []
        torch.testing.assert_close(result["values"], stock["values"], atol=1e-5, rtol=TOLERANCES.get(name, 1e-5))


@thorough
def test_a_job_leaves_neither_its_own_files_nor_those_of_a_killed_one(job):
    assert job.status == 0, job.errors
    assert list(job.store.iterdir()) == []
