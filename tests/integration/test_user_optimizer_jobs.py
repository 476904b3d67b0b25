"""Jobs of several processes with a user's optimiser and scheduler."""

import sys

import pytest
from safetensors.torch import load_file

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.unit.train.test_user_optimizer import RECIPES, assert_close, expected

pytestmark = pytest.mark.forkable
SCRIPT = """
import heturun
from tests.unit.train.test_user_optimizer import DATA, RECIPES, UPDATES, Net

for recipe in RECIPES:
    for options in ({"partition": "1,3", "max_steps": 3}, {"partition": "3,1", "resume": recipe.__name__}):
        model = Net()
        optimizer, scheduler = recipe(model)
        result = heturun.fit(
            model, DATA, val=DATA, optimizer=optimizer, scheduler=scheduler, epochs=UPDATES,
            checkpoint=recipe.__name__, **options
        )
    result.export(f"{recipe.__name__}.safetensors")
"""


@thorough
def test_two_stages_resume_under_another_partition_and_equal_a_plain_loop(tmp_path):
    (tmp_path / "my.py").write_text(SCRIPT)
    done = heturun("-w", "2", sys.executable, "my.py", "--placement", "2x1", "--device", "cpu", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("after 3 updates") == len(RECIPES)
    for recipe in RECIPES:
        assert_close(load_file(tmp_path / f"{recipe.__name__}.safetensors"), expected(recipe))
