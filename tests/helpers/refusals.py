"""A scenario's job that all ranks refuse."""

from contextlib import contextmanager

import pytest
import torch.distributed as dist

from pipeline.errors import UserError


@contextmanager
def refused(pattern):
    """Expect this refusal, and end the process group that a failed job leaves for the process's exit."""
    with pytest.raises(UserError, match=pattern):
        yield
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
