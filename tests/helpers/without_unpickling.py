"""Make every way of unpickling fail. As a program: `python without_unpickling.py SCRIPT ARGUMENTS...`.

The launcher cannot see through `runpy`, so to it such a script is like one whose `fit` lies in an installed package.
"""

import runpy
import sys
from contextlib import ExitStack, contextmanager
from unittest import mock

LOADERS = (
    "pickle.load",
    "pickle.loads",
    "torch.load",
    "torch.serialization.load",
    "torch.distributed.distributed_c10d._unpickler",  # of the object collectives
    "pipeline.checkpointing.dcp_metadata._Unpickler",
)


@contextmanager
def without_unpickling():
    with ExitStack() as stack:
        loaders = [stack.enter_context(mock.patch(name, side_effect=AssertionError(name))) for name in LOADERS]
        yield
    assert not any(loader.called for loader in loaders)  # a caller may have caught the error


if __name__ == "__main__":
    del sys.argv[0]
    with without_unpickling():
        runpy.run_path(sys.argv[0], run_name="__main__")
