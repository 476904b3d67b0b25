"""Jobs of several processes under a zero-bubble schedule."""

import pytest

from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import losses
from tests.integration.test_jobs import assert_close, final, heturun

pytestmark = pytest.mark.forkable


@thorough
def test_all_reduced_pipelines_end_with_the_weights_of_1f1b(tmp_path):
    options = {"task": {"train_size": 64, "dropout": 0.2}, "epochs": 1, "microbatches": 4, "accumulate": 2}
    for name in ("zb-h1", "1f1b"):
        kept = str(tmp_path / f"{name}_kept")
        heturun(tmp_path / name, "local_2x2", launcher="local", pipeline=name, checkpoint=kept, **options)
    assert losses(tmp_path / "zb-h1") == losses(tmp_path / "1f1b")
    assert_close(final(tmp_path / "zb-h1_kept"), final(tmp_path / "1f1b_kept"), 0.0)
