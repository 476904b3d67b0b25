"""What a stack says that a worker is doing."""

import sys

import pytest
import torch

from pipeline.core.worker_status import Activity
from pipeline.train.loop.activity import activity_of
from tests.conftest import thorough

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


@thorough
def test_a_worker_compiles_while_torch_compiles_and_not_while_the_compiled_code_runs():
    seen = []

    def backend(graph, inputs):
        seen.append(activity_of(sys._getframe()))

        def run(*inputs):
            seen.append(activity_of(sys._getframe()))
            return graph(*inputs)

        return run

    torch.compile(lambda x: x + 1, backend=backend)(torch.ones(1))
    assert seen == [Activity.COMPILES, Activity.OTHER]
