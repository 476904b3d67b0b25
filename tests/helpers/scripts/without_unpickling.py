"""Make unpickling fail. As a program: `python without_unpickling.py SCRIPT ARGUMENTS...`.

The launcher cannot see through `runpy`, so to it such a script is like one whose `fit` lies in an installed package.
"""

import runpy
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

from pipeline.checkpointing import dcp_metadata

LOADERS = (
    "pickle.load",
    "pickle.loads",
    "torch.load",
    "torch.serialization.load",
    "torch.distributed.distributed_c10d._unpickler",  # of the object collectives
)


@contextmanager
def without_unpickling():
    unpickler = dcp_metadata._Unpickler

    def only_while_saving(file):
        """The one exception: a checkpoint's writer merges the indices that its stages have just put into it."""
        assert Path(file.name).match(".step-*.tmp-*/stage-*/.metadata"), file.name
        return unpickler(file)

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(dcp_metadata, "_Unpickler", only_while_saving))
        loaders = [stack.enter_context(mock.patch(name, side_effect=AssertionError(name))) for name in LOADERS]
        yield
    assert not any(loader.called for loader in loaders)  # a caller may have caught the error


if __name__ == "__main__":
    del sys.argv[0]
    with without_unpickling():
        runpy.run_path(sys.argv[0], run_name="__main__")
