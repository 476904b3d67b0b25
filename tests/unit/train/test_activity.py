"""What a stack says that a worker is doing."""

import sys

import pytest

from pipeline.core.worker_status import Activity
from pipeline.train.loop.activity import activity_of

SOURCE = """
def look():
    return activity_of(sys._getframe())

at_import = look()
"""


@pytest.mark.parametrize(
    ("module", "in_a_call"), [("torch.distributed.fsdp", Activity.WAITS), ("torch.utils.data", Activity.LOADS)]
)
def test_a_worker_that_imports_a_part_of_torch_is_not_taken_to_use_it(module, in_a_call):
    names = {"__name__": module, "activity_of": activity_of, "sys": sys}
    exec(SOURCE, names)
    assert names["at_import"] is Activity.OTHER
    assert names["look"]() is in_a_call
